//! `kvsim gossip`: runs the gossip scenarios for several cluster sizes and reports detection times and traffic.

use super::print_line;
use clap::{Args, ValueEnum};
use comfy_table::{Table, TableStyle};
use indicatif::{ProgressBar, ProgressStyle};
use kvsim::gossip::{Options, Report, Scenario, Simulation};
use ringkv_core::gossip::Settings;
use serde_json::json;
use std::process::ExitCode;

/// Arguments of `kvsim gossip`.
#[derive(Debug, Args)]
pub struct GossipArgs {
    /// Comma-separated cluster sizes, each from 2 to 1000.
    #[arg(long, value_delimiter = ',', default_value = "10,100")]
    nodes: Vec<usize>,
    /// Comma-separated scenarios, which run in this order after `start` [default: all].
    #[arg(long, value_delimiter = ',')]
    scenarios: Vec<Scenario>,
    /// Seed of the run.
    #[arg(long, default_value_t = Options::default().seed)]
    seed: u64,
    /// Share of the datagrams that the network loses, from 0 to 100.
    #[arg(long, default_value_t = Options::default().loss_percent)]
    loss_percent: u32,
    /// Duration of the `steady` scenario, in virtual seconds.
    #[arg(long, default_value_t = Options::default().steady_seconds)]
    steady_seconds: u32,
    /// Time between gossip rounds, from 50 to 10000 ms.
    #[arg(long, default_value_t = Settings::default().interval_ms)]
    interval_ms: u64,
    /// Number of nodes to which each round pushes changes, from 1 to 16.
    #[arg(long, default_value_t = Settings::default().fanout)]
    fanout: usize,
    /// Print one JSON object per cluster size and scenario instead of the table.
    #[arg(long)]
    json: bool,
}

/// One scenario's outcome at one cluster size.
struct Row {
    nodes: usize,
    scenario: String,
    report: Report,
}

/// Runs the scenarios and prints the results. Returns exit code 1 if a check fails, and 2 for an invalid option.
pub fn gossip(args: &GossipArgs) -> ExitCode {
    let rows = match simulate(args) {
        Ok(rows) => rows,
        Err(message) => {
            eprintln!("error: {message}");
            return ExitCode::from(2);
        }
    };
    if args.json {
        rows.iter().for_each(|row| print_line(row_json(args.seed, row)));
    } else {
        print_line(table(&rows));
        for Row { nodes, scenario, report } in &rows {
            report.violations.iter().for_each(|text| print_line(format_args!("{nodes} nodes, {scenario}: {text}")));
        }
    }
    ExitCode::from(u8::from(rows.iter().any(|row| !row.report.violations.is_empty())))
}

fn simulate(args: &GossipArgs) -> Result<Vec<Row>, String> {
    let GossipArgs { seed, loss_percent, steady_seconds, interval_ms, fanout, .. } = *args;
    let options = Options {
        seed,
        loss_percent,
        steady_seconds,
        settings: Settings { interval_ms, fanout },
        ..Options::default()
    };
    let simulations = args.nodes.iter().map(|&nodes| Ok((nodes, Simulation::new(Options { nodes, ..options })?)));
    let simulations = simulations.collect::<Result<Vec<_>, String>>()?;
    let chosen = if args.scenarios.is_empty() { Scenario::value_variants() } else { &args.scenarios };
    let mut scenarios = vec![Scenario::Start];
    scenarios.extend(chosen.iter().filter(|&&scenario| scenario != Scenario::Start));

    // The cost of a scenario grows with the number of nodes.
    let bar = ProgressBar::new((args.nodes.iter().sum::<usize>() * scenarios.len()) as u64);
    bar.set_style(ProgressStyle::with_template("{bar:30} {wide_msg}").unwrap_or_else(|_| ProgressStyle::default_bar()));
    let mut rows = Vec::new();
    for (nodes, mut simulation) in simulations {
        for &scenario in &scenarios {
            let name = scenario.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
            let mut progress = |ms: u64| bar.set_message(format!("{nodes} nodes, {name}: {} virtual s", ms / 1000));
            let report = simulation.run(scenario, &mut progress);
            rows.push(Row { nodes, scenario: name, report });
            bar.inc(nodes as u64);
        }
    }
    bar.finish_and_clear();
    Ok(rows)
}

fn row_json(seed: u64, Row { nodes, scenario, report }: &Row) -> serde_json::Value {
    let Report { converged_ms, false_deaths, bytes_per_node_s, violations } = report;
    json!({
        "seed": seed, "nodes": nodes, "scenario": scenario, "converged_ms": converged_ms,
        "false_deaths": false_deaths, "bytes_per_node_s": bytes_per_node_s, "violations": violations,
    })
}

fn table(rows: &[Row]) -> Table {
    let mut table = Table::new();
    table.load_style(TableStyle::new()).set_header([
        "nodes",
        "scenario",
        "known everywhere",
        "false deaths",
        "bytes/node/s",
        "result",
    ]);
    for Row { nodes, scenario, report } in rows {
        table.add_row([
            nodes.to_string(),
            scenario.clone(),
            report.converged_ms.map_or("-".to_owned(), |ms| format!("{:.1} s", ms as f64 / 1e3)),
            report.false_deaths.to_string(),
            report.bytes_per_node_s.to_string(),
            if report.violations.is_empty() { "ok" } else { "FAILED" }.to_owned(),
        ]);
    }
    table
}
