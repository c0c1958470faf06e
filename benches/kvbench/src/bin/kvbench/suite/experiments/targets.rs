//! The project's targets for speed. Each is a ratio between two sides that alternate.

use std::path::PathBuf;

use anyhow::Context;
use clap::ValueEnum;
use kvbench::Ycsb;
use kvbench::report::figures::{Figure, Goal};

use super::stalls;
use crate::suite::load::{self, IDLE_WAIT};
use crate::suite::plan::{self, Access, BASE, Case, Dataset, GET, Group, Load, MIX, PUT, System};
use crate::suite::servers::{Servers, Setup};
use crate::suite::{Suite, or_all};

const ONE_NODE: Setup = Setup::OneNode { on_tmpfs: false };
const CLUSTER: Setup = Setup::Usual(System::Ringkv);
const SCAN_INSTRUCTIONS_MAX: f64 = 230_000.0;
/// A run of the read p99 is this many times as long as the others, because it yields one sample per second.
const TAIL_RUN_FACTOR: f64 = 3.0;
const COLUMNS: [&str; 2] = ["measured", "baseline"];
const VALKEY_TABLE: &str = "Server CPU per call, beside each set-up of Valkey";

/// A row of the table of targets. Neighbors share their servers, and reads come before the writes to the same data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TargetRow {
    ClientCpu,
    SingleCalls,
    ReadTail,
    GetClients,
    PutClients,
    PutCallers,
    YcsbB,
    LargeGet,
    LargePut,
    Eventual,
    Scan,
}

/// The quantity that a trial measures.
#[derive(Clone, PartialEq)]
enum Meter {
    Rate,
    ServerCpu,
    ReadP99,
    /// The CPU time of this kvbench program.
    ClientCpu(PathBuf),
}

struct Side {
    setup: Setup,
    load: Load,
    meter: Meter,
}

/// The goal applies to the first side divided by the second. Any further sides are other set-ups of Valkey.
struct Comparison {
    name: &'static str,
    baseline: &'static str,
    dataset: Dataset,
    sides: Vec<Side>,
    goal: Goal,
}

/// Loaded servers, which the next row may use again.
struct Loaded {
    setup: Setup,
    dataset: Dataset,
    servers: Servers,
}

fn two_loads(setup: Setup, meter: &Meter, loads: [Load; 2]) -> Vec<Side> {
    loads.map(|load| Side { setup, load, meter: meter.clone() }).into()
}

fn server_cpu(system: System, load: Load) -> Side {
    Side { setup: Setup::Usual(system), load, meter: Meter::ServerCpu }
}

fn against_one_group(name: &'static str, dataset: Dataset, load: Load, max: f64) -> Comparison {
    let sides = vec![server_cpu(System::Ringkv, load), server_cpu(System::Valkey, load)];
    Comparison { name, baseline: "1 Valkey group", dataset, sides, goal: Goal::AtMost(max) }
}

fn against_three_groups(name: &'static str, load: Load) -> Comparison {
    let systems = [System::Ringkv, System::ValkeyGroups, System::Valkey];
    let mut sides = Vec::from(systems.map(|system| server_cpu(system, load)));
    if load.kind.writes() {
        // WAITAOF blocks its connection, so callers cannot share one.
        sides.push(server_cpu(System::ValkeyGroups, Load { access: Access::WaitAof, clients: load.callers, ..load }));
    }
    Comparison { name, baseline: "3 Valkey groups", dataset: BASE, sides, goal: Goal::AtMost(0.8) }
}

/// Returns the comparison of `row`, or `None` if it is a count. `clients` has this kvbench, and any earlier one.
fn comparison(row: TargetRow, clients: &[PathBuf]) -> Option<Comparison> {
    let separate = |load| Load { callers: 128, clients: 128, ..load };
    let client_cpu = |program: &PathBuf| Side { setup: ONE_NODE, load: GET, meter: Meter::ClientCpu(program.clone()) };
    let large_put = Load { kind: PUT.kind, ..plan::GET_LARGE };
    Some(match row {
        TargetRow::ClientCpu => Comparison {
            name: "Client CPU per get of 512 callers",
            baseline: "the earlier build",
            dataset: BASE,
            sides: clients.iter().map(client_cpu).collect(),
            goal: Goal::AtMost(0.5),
        },
        TargetRow::SingleCalls => Comparison {
            name: "10:1 mix on one node, in single calls of 1,024 callers",
            baseline: "batches of 64 of 64 callers",
            dataset: BASE,
            sides: two_loads(ONE_NODE, &Meter::Rate, [MIX, Load { batch: 64, callers: 64, ..MIX }]),
            goal: Goal::AtLeast(0.8),
        },
        TargetRow::ReadTail => Comparison {
            name: "Read p99 beside writes, on one node on a tmpfs",
            baseline: "reads alone",
            dataset: BASE,
            sides: two_loads(Setup::OneNode { on_tmpfs: true }, &Meter::ReadP99, [stalls::MIX, stalls::READS]),
            goal: Goal::AtMost(2.5),
        },
        TargetRow::GetClients => against_three_groups("CPU per get of 128 clients", separate(GET)),
        TargetRow::PutClients => against_three_groups("CPU per put of 128 clients", separate(PUT)),
        TargetRow::PutCallers => against_three_groups("CPU per put of 16 callers", Load { callers: 16, ..PUT }),
        TargetRow::YcsbB => against_one_group("CPU per YCSB B call", BASE, plan::ycsb(Ycsb::B), 0.5),
        TargetRow::LargeGet => against_one_group("CPU per get of 16 KiB", plan::MEDIUM_VALUES, plan::GET_MEDIUM, 1.5),
        TargetRow::LargePut => against_one_group("CPU per put of 1 MiB", plan::LARGE_VALUES, large_put, 1.5),
        TargetRow::Eventual => Comparison {
            name: "Gets at R = 1",
            baseline: "strong gets",
            dataset: plan::BOTH_MODES,
            sides: two_loads(CLUSTER, &Meter::Rate, [Load { access: Access::Eventual, ..GET }, GET]),
            goal: Goal::AtLeast(0.9),
        },
        TargetRow::Scan => return None,
    })
}

impl Suite<'_> {
    /// Measures the rows of `--rows`. A row that fails does not stop the others.
    pub(super) async fn measure_targets(&mut self) -> anyhow::Result<()> {
        let mut clients = vec![std::env::current_exe().context("cannot locate kvbench")?];
        clients.extend(self.machine.baseline_kvnode.as_ref().map(|kvnode| kvnode.with_file_name("kvbench")));
        let mut loaded = Vec::new();
        let rows = or_all(&self.args.rows);
        self.bar.inc_length(rows.len() as u64);
        for row in rows {
            let name = row.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
            self.begin_step(name.clone());
            let outcome = match comparison(row, &clients) {
                Some(comparison) => self.compare_sides(&comparison, &mut loaded).await,
                None => self.compare_scan().await,
            };
            if let Err(error) = outcome {
                self.results.failed_experiments.push((Group::Targets.title(), format!("{name}: {error:#}")));
                loaded.clear();
            }
        }
        Ok(())
    }

    async fn compare_scan(&mut self) -> anyhow::Result<()> {
        let instructions = self.count_scan_instructions(plan::COUNTED).await?;
        let row = "Instructions per scan of 50 rows, against their target";
        for (column, value) in COLUMNS.into_iter().zip([instructions, SCAN_INSTRUCTIONS_MAX]) {
            let figure = Figure::new(Group::Targets.title(), row, column, value, "");
            self.results.figures.push(Figure { goal: Some(Goal::AtMost(1.0)), ..figure });
        }
        Ok(())
    }

    async fn compare_sides(&mut self, comparison: &Comparison, loaded: &mut Vec<Loaded>) -> anyhow::Result<()> {
        let Comparison { name, baseline, sides, .. } = comparison;
        let dataset = comparison.dataset.scaled(self.results.quick);
        let systems = self.results.measured_systems();
        let can_run = |side: &Side| !matches!(side.setup, Setup::Usual(system) if !systems.contains(&system));
        loaded.retain(|old| old.dataset == dataset && sides.iter().any(|side| side.setup == old.setup));
        for side in sides.iter().filter(|side| can_run(side)) {
            self.prepare_side(side, dataset, loaded).await?;
        }
        let mut figures = Vec::new();
        let row = format!("{name}, against {baseline}");
        let goal = sides.get(..2).filter(|both| both.iter().all(can_run)).map(|_| comparison.goal);
        for run in 0..self.results.runs {
            for (at, side) in sides.iter().enumerate() {
                let Some(Loaded { servers, .. }) = loaded.iter_mut().find(|own| own.setup == side.setup) else {
                    continue;
                };
                let measured = self.measure_side(side, servers, dataset, run.into()).await;
                let value = servers.check_running().and(measured)?;
                // The next trial must not share its CPU with the compactions that this one has caused.
                servers.wait_until_idle(IDLE_WAIT).await?;
                let unit = if side.meter == Meter::Rate { "keys/s" } else { "µs" };
                if let Some(column) = COLUMNS.get(at) {
                    figures.push(Figure { goal, ..Figure::new(Group::Targets.title(), &row, column, value, unit) });
                }
                if sides.len() > COLUMNS.len() {
                    let suffix = if side.load.access == Access::WaitAof { " with WAITAOF" } else { "" };
                    figures.push(Figure::new(VALKEY_TABLE, name, &format!("{}{suffix}", servers.system), value, unit));
                }
            }
        }
        self.results.figures.extend(figures);
        Ok(())
    }

    async fn prepare_side(&self, side: &Side, dataset: Dataset, loaded: &mut Vec<Loaded>) -> anyhow::Result<()> {
        if loaded.iter().all(|old| old.setup != side.setup) {
            let servers = self.start_and_load(side.setup, dataset).await?;
            if side.load.access == Access::Eventual {
                load::fill_eventual(self.machine, &servers, dataset).await?;
            }
            servers.wait_until_idle(IDLE_WAIT).await?;
            loaded.push(Loaded { setup: side.setup, dataset, servers });
        }
        Ok(())
    }

    async fn measure_side(&self, side: &Side, servers: &Servers, dataset: Dataset, seed: u64) -> anyhow::Result<f64> {
        let case = Case { dataset, load: side.load };
        let seconds = self.results.seconds;
        let sample = || load::measure(self.machine, servers, &case, seconds, seed);
        match &side.meter {
            Meter::Rate => Ok(sample().await?.keys_per_s),
            Meter::ServerCpu => Ok(1e6 / sample().await?.keys_per_cpu_s),
            Meter::ReadP99 => {
                let report = self.offer(servers, case, seconds * TAIL_RUN_FACTOR, seed).await?;
                Ok(stalls::median_read_p99_us(&[report]))
            }
            Meter::ClientCpu(program) => {
                let report = load::run_program(self.machine, program, servers, &case, seconds, seed).await?;
                report.client_cpu_us.context("kvbench has reported no CPU time")
            }
        }
    }
}
