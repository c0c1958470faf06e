//! Renders the results as Markdown.

use kvbench::report::figures::median;
use kvbench::report::format::{ABSENT, count, distinct, table, time};

use super::plan::{self, Group, Quantity, Ratio, Row, System};
use super::results::{Cost, Results, Sample};

/// The project's goals: reads per second, their p99 in microseconds, and the same for writes.
const GOALS: [f64; 4] = [1e6, 1e3, 1e5, 1e4];
const FAILED: &str = "**failed**";

/// Returns the conditions, the goals, one table per group, the failures and the ratios.
pub fn render(results: &Results) -> String {
    let mut sections = vec![conditions(results)];
    sections.extend(goals(results, "Goals", Group::Goals, &[System::Ringkv]));
    sections.extend(goals(results, "Goals at fixed rates", Group::Rates, &results.measured_systems()));
    sections.extend(results.groups().filter_map(|rows| group(results, rows)));
    sections.extend(kvbench::report::figures::tables(&results.figures));
    sections.extend(costs(results));
    let failures = results.failures().map(|(failed, cause)| {
        let cause = cause.replace('\n', " ");
        format!("- {}, {}, {}: {cause}\n", failed.system, failed.case.dataset, failed.case.load)
    });
    let experiments = results.failed_experiments.iter();
    let experiments = experiments.map(|(title, cause)| format!("- {title}: {}\n", cause.replace('\n', " ")));
    let failures: String = failures.chain(experiments).collect();
    sections.extend((!failures.is_empty()).then(|| format!("### Failed rows\n\n{failures}")));
    let header = ["Ratio", "Quantity", "ringkv", "Baseline", "Result", "Target", "Met"].map(String::from);
    sections.extend(table("Ratios", &header, plan::ratios().iter().filter_map(|ratio| ratio_row(results, ratio))));
    sections.join("\n")
}

fn conditions(results: &Results) -> String {
    let Results { machine, seconds, runs, elapsed_s, .. } = results;
    let mut lines = vec![machine.clone()];
    lines.push(format!("The suite took {:.1} min. Data is keys x value size.", elapsed_s / 60.0));
    if !results.rows.is_empty() {
        lines.push(format!("Each figure is the median of {runs} x {seconds} s, and the systems alternate."));
        lines.push("\"Per CPU s\" is keys per second of CPU time, summed over all servers.".into());
        lines.push("Latencies are per call. A peer's cell has keys/s, keys per CPU second, and p99.".into());
    }
    let has_stores = results.figures.iter().any(|figure| figure.table.starts_with(Group::Stores.title()));
    let warnings = [
        (has_stores, "A row that names its stores per node has as many Valkey groups, instead of the defaults below."),
        (!results.figures.is_empty(), "A cell with a range is the median of alternating runs."),
        (results.costs.iter().any(Cost::is_imprecise), "**The machine was too busy for precise counts.**"),
        (results.quick, "**Quick mode: these figures only check the set-up.**"),
        (!ringkv_process::build::SUITS_MEASUREMENTS, "**kvbench is a debug build.**"),
        (results.interrupted, "**The run was interrupted, so rows are missing.**"),
    ];
    lines.extend(warnings.iter().filter(|(applies, _)| *applies).map(|(_, text)| (*text).to_owned()));
    lines.push(String::new());
    for (system, version) in &results.systems {
        let setup = match system {
            System::Ringkv if results.is_external => "the cluster of `--url`, whose CPU time is not measured",
            System::Ringkv => "3 nodes with 3 replicas and default settings; a majority syncs each write",
            System::Valkey | System::Kvrocks => {
                "a primary and 2 replicas; each syncs every write, but the primary does not wait for the replicas"
            }
            System::ValkeyGroups => {
                "3 groups of a primary and 2 replicas; each syncs every write, and only WAITAOF waits for a replica"
            }
            System::Etcd => "3 members with default settings; a majority syncs each write",
        };
        lines.push(format!("- {system} {version}: {setup}."));
    }
    lines.extend(results.skipped.iter().map(|(system, reason)| format!("- {system} was skipped: {reason}.")));
    lines.join("\n") + "\n"
}

/// Returns the reads and writes of `group` beside the goals. A figure that misses its goal is in italics.
fn goals(results: &Results, title: &str, group: Group, systems: &[System]) -> Option<String> {
    let formats: [fn(f64) -> String; 4] = [count, time, count, time];
    let cells = |sample: &Sample| {
        let rate = |share: f64| (share > 0.0).then_some(sample.keys_per_s * share);
        let figures =
            [rate(1.0 - sample.write_share), sample.read_p99_us, rate(sample.write_share), sample.write_p99_us];
        let cell = |at: usize| match figures[at] {
            Some(figure) if (figure >= GOALS[at]) == at.is_multiple_of(2) => formats[at](figure),
            Some(figure) => format!("*{}*", formats[at](figure)),
            None => ABSENT.to_owned(),
        };
        (0..GOALS.len()).map(cell).chain([sample.disk_p99_us.map_or(ABSENT.to_owned(), time)]).collect()
    };
    let mut lines = Vec::new();
    let mut dataset = None;
    for Row { case, .. } in results.rows.iter().filter(|row| row.group == group && row.case.load.callers > 1) {
        for &system in systems {
            let Some(outcome) = results.outcome(system, case) else { continue };
            let figures = outcome.as_ref().map_or_else(|_| vec![FAILED.into()], cells);
            lines.push([vec![format!("{system}: {}", case.load)], figures].concat());
            dataset = Some(case.dataset);
        }
    }
    let goals = GOALS.iter().zip(formats).map(|(goal, format)| format!("**{}**", format(*goal)));
    lines.insert(0, std::iter::once("**Goal**".to_owned()).chain(goals).collect());
    let header =
        [&dataset?.to_string(), "Reads/s", "Read p99", "Writes/s", "Write p99", "The disk's own p99"].map(String::from);
    Some(
        table(title, &header, lines.into_iter())?
            + "\nA figure in italics misses its goal, also if no higher rate was offered.\n",
    )
}

fn group(results: &Results, rows: &[Row]) -> Option<String> {
    let mut systems = results.measured_systems();
    systems.retain(|system| rows.iter().any(|row| results.outcome(*system, &row.case).is_some()));
    let mut header = vec!["Data".to_owned(), "Load".to_owned()];
    for system in &systems {
        match system {
            System::Ringkv => header.extend(["ringkv, keys/s", "Per CPU s", "p50", "p99"].map(String::from)),
            peer => header.push(peer.to_string()),
        }
    }
    let line = |Row { case, .. }: &Row| {
        let mut cells = vec![case.dataset.to_string(), case.load.to_string()];
        for &system in &systems {
            let outcome = results.outcome(system, case);
            let is_own = system == System::Ringkv;
            match outcome.map(|outcome| outcome.as_ref().map(figures)) {
                Some(Ok(figures)) if is_own => cells.extend(figures),
                Some(Ok([rate, per_cpu, _, p99])) => cells.push(format!("{rate}, {per_cpu}, {p99}")),
                _ => {
                    let text = if outcome.is_some() { FAILED } else { ABSENT };
                    cells.extend(vec![text.to_owned(); if is_own { 4 } else { 1 }]);
                }
            }
        }
        cells
    };
    table(rows.first()?.group.title(), &header, rows.iter().filter(|_| !systems.is_empty()).map(line))
}

fn costs(results: &Results) -> Option<String> {
    let costs = || results.costs.iter();
    let quantities = distinct(costs().map(|cost| cost.quantity));
    let line = |load: &String| {
        let find = |quantity| costs().find(|cost| cost.load == *load && cost.quantity == quantity);
        let cells = quantities.iter().map(|quantity| find(*quantity).map_or(ABSENT.into(), |cost| count(cost.value)));
        std::iter::once(load.clone()).chain(cells).collect()
    };
    let header: Vec<_> = ["Per call, on all nodes"].iter().chain(&quantities).map(ToString::to_string).collect();
    table(Group::Costs.title(), &header, distinct(costs().map(|cost| &cost.load)).into_iter().map(line))
}

fn figures(sample: &Sample) -> [String; 4] {
    [count(sample.keys_per_s), count(sample.keys_per_cpu_s), time(sample.p50_us), time(sample.p99_us)]
}

/// Returns the cells of `ratio`, or `None` if one of its sides was not measured. The result is the median of the ratios
/// between corresponding runs.
fn ratio_row(results: &Results, ratio: &Ratio) -> Option<Vec<String>> {
    let own = results.measurement(System::Ringkv, &ratio.case.scaled(results.quick))?;
    let baseline = results.measurement(ratio.baseline.0, &ratio.baseline.1.scaled(results.quick))?;
    let (quantity, value): (_, fn(&Sample) -> f64) = match ratio.quantity {
        _ if results.is_external => return None,
        Quantity::Cpu => ("CPU per key", |run| 1e6 / run.keys_per_cpu_s),
        Quantity::FrontCpu => ("CPU per key", |run| 1e6 / run.keys_per_proxy_cpu_s.unwrap_or(run.keys_per_cpu_s)),
    };
    let mut cells = vec![ratio.name.to_owned(), quantity.to_owned()];
    let result = median(own.runs.iter().zip(&baseline.runs).map(|(own, baseline)| value(own) / value(baseline)));
    let (Ok(own), Ok(baseline)) = (&own.outcome, &baseline.outcome) else {
        return Some([cells, vec![FAILED.to_owned()]].concat());
    };
    let sides = [own, baseline].map(value);
    cells.extend(sides.map(time));
    cells.push(if result.is_finite() { format!("{result:.2}x") } else { ABSENT.to_owned() });
    if let Some(target) = ratio.target {
        cells.extend([format!("at most {target}x"), if result <= target { "yes" } else { "no" }.to_owned()]);
    }
    Some(cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_compare_medians_of_cpu_time_with_their_targets() {
        let mut results = Results::default();
        for ratio in plan::ratios() {
            let sides = [((System::Ringkv, ratio.case), 2e5), (ratio.baseline, 6e5)];
            for ((system, case), keys_per_cpu_s) in sides {
                let sample = Sample { keys_per_cpu_s, ..Sample::default() };
                let outlier = Sample { keys_per_s: 1.0, keys_per_cpu_s: 1.0, ..Sample::default() };
                for run in [sample.clone(), sample, outlier] {
                    results.add_run(system, case, Ok(run));
                }
            }
        }
        let text = render(&results);
        for line in [
            "| 95/5 mix against gets alone | CPU per key | 5.00 µs | 1.67 µs | 3.00x | at most 2x | no |",
            "| Puts at 256 shards against 16 | CPU per key | 5.00 µs | 1.67 µs | 3.00x | at most 3.5x | yes |",
        ] {
            assert!(text.contains(line), "{line}\n{text}");
        }
    }
}
