//! `kvsim load`: runs loads on modelled cores, and reports how well the calls are batched.

use super::print_line;
use clap::builder::RangedU64ValueParser;
use clap::{Args, value_parser};
use comfy_table::{Table, TableStyle};
use indicatif::ProgressIterator;
use kvsim::load::{Arrivals, Latency, Load, Report};
use serde_json::json;
use std::process::ExitCode;

/// Arguments of `kvsim load`. Each combination of the comma-separated values is one run.
#[derive(Debug, Args)]
pub struct LoadArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = count_up_to(16))]
    nodes: usize,
    /// Comma-separated numbers of stores per node.
    #[arg(long, value_delimiter = ',', default_value = "1,4,16", value_parser = count_up_to(64))]
    stores: Vec<usize>,
    /// Run all stores of the cluster on one core, instead of one core each.
    #[arg(long)]
    shared_core: bool,
    /// Comma-separated round trips of the network, in microseconds.
    #[arg(long, value_delimiter = ',', default_value = "100,1000", value_parser = count_up_to(100_000))]
    round_trip_us: Vec<usize>,
    /// Number of clients, each with its own core.
    #[arg(long, default_value_t = 1, value_parser = count_up_to(1_024))]
    clients: usize,
    /// Comma-separated numbers of concurrent callers, of all clients together.
    #[arg(long, value_delimiter = ',', default_value = "1024", value_parser = count_up_to(1 << 20))]
    callers: Vec<usize>,
    /// Start this many calls per second at random times, instead of running callers.
    #[arg(long, conflicts_with = "callers", value_parser = count_up_to(100_000_000))]
    rate: Option<usize>,
    /// Comma-separated shares of gets. The other calls are puts.
    #[arg(long, value_delimiter = ',', default_value = "100,91,0", value_parser = value_parser!(u64).range(..=100))]
    reads_percent: Vec<u64>,
    /// Virtual milliseconds to measure, after a warm-up of the same length.
    #[arg(long, default_value_t = 200, value_parser = count_up_to(60_000))]
    duration_ms: usize,
    /// Print one JSON object per run instead of the table.
    #[arg(long)]
    json: bool,
}

fn count_up_to(max: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=max)
}

impl LoadArgs {
    fn loads(&self) -> Vec<Load> {
        let arrivals = match self.rate {
            Some(rate) => vec![Arrivals::Rate(rate as u64)],
            None => self.callers.iter().copied().map(Arrivals::Callers).collect(),
        };
        let mut loads = Vec::new();
        for &round_trip_us in &self.round_trip_us {
            for &arrivals in &arrivals {
                for &reads_percent in &self.reads_percent {
                    loads.extend(self.stores.iter().map(|&stores| Load {
                        nodes: self.nodes,
                        stores,
                        shares_core: self.shared_core,
                        round_trip_us: round_trip_us as u64,
                        clients: self.clients,
                        arrivals,
                        reads_percent,
                        duration_ms: self.duration_ms as u64,
                    }));
                }
            }
        }
        loads
    }
}

/// Runs the loads and prints the results. Returns exit code 1 if a call has failed.
pub fn load(args: &LoadArgs) -> ExitCode {
    let rows = Vec::from_iter(args.loads().into_iter().progress().map(|load| (load, load.run())));
    if args.json {
        rows.iter().for_each(|(load, report)| print_line(row_json(load, report)));
    } else {
        print_line(table(&rows));
    }
    let failed_calls: u64 = rows.iter().map(|(_, report)| report.failed_calls).sum();
    if failed_calls > 0 {
        eprintln!("error: {failed_calls} calls have failed, because the cluster is overloaded; lower the load");
    }
    ExitCode::from(u8::from(failed_calls > 0))
}

fn callers(load: &Load) -> Option<usize> {
    if let Arrivals::Callers(callers) = load.arrivals { Some(callers) } else { None }
}

fn row_json(load: &Load, report: &Report) -> serde_json::Value {
    let latency = |latency: Option<Latency>| latency.map(|it| json!({ "p50_ms": it.p50_ms, "p99_ms": it.p99_ms }));
    json!({
        "round_trip_us": load.round_trip_us,
        "callers": callers(load),
        "reads_percent": load.reads_percent,
        "stores": load.stores,
        "calls_per_s": report.calls_per_s,
        "failed_calls": report.failed_calls,
        "server_us_per_call": report.server_us_per_call,
        "client_us_per_call": report.client_us_per_call,
        "calls_per_message": report.calls_per_message,
        "puts_per_entry": report.puts_per_entry,
        "syncs_per_put": report.syncs_per_put,
        "gets": latency(report.gets),
        "puts": latency(report.puts),
    })
}

fn table(rows: &[(Load, Report)]) -> Table {
    let mut table = Table::new();
    table.load_style(TableStyle::new()).set_header([
        "RTT µs",
        "callers",
        "gets %",
        "stores",
        "calls/s",
        "server µs",
        "client µs",
        "calls/message",
        "puts/entry",
        "syncs/put",
        "get p50, p99 ms",
        "put p50, p99 ms",
    ]);
    let number = |value: f64| if value.is_finite() { format!("{value:.2}") } else { "-".to_owned() };
    let latency = |it: Option<Latency>| it.map_or("-".to_owned(), |it| format!("{:.2}, {:.2}", it.p50_ms, it.p99_ms));
    for (load, report) in rows {
        table.add_row([
            load.round_trip_us.to_string(),
            callers(load).map_or("-".to_owned(), |callers| callers.to_string()),
            load.reads_percent.to_string(),
            load.stores.to_string(),
            format!("{:.0}", report.calls_per_s),
            number(report.server_us_per_call),
            number(report.client_us_per_call),
            number(report.calls_per_message),
            number(report.puts_per_entry),
            number(report.syncs_per_put),
            latency(report.gets),
            latency(report.puts),
        ]);
    }
    table
}
