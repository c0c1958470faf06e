//! The groups that run only when they are named. Each starts its own servers, and reports figures instead of rows.

use super::Suite;
use super::plan::{Dataset, Group};

mod alternating;
mod budgets;
pub mod callgrind;
mod costs;
mod disk_usage;
mod kernel;
pub mod memory;
pub mod overload;
mod stalls;
pub mod stores;
pub mod targets;

impl Suite<'_> {
    /// Runs `group` if it is an experiment. The figures that precede a failure stay in the results.
    pub(super) async fn run_experiment(&mut self, group: Group) -> anyhow::Result<()> {
        let Some(dataset) = group.experiment_dataset(self.results.quick) else { return Ok(()) };
        self.begin_step(format!("{}: {dataset}", group.title()));
        match group {
            Group::Targets => self.measure_targets().await,
            Group::Stalls => self.check_stalls(dataset).await,
            Group::Costs => self.count_costs(dataset).await,
            Group::Cpu => self.compare_programs(dataset).await,
            Group::Stores => self.compare_stores(dataset).await,
            Group::Tls => self.compare_tls(dataset).await,
            Group::Commands => self.compare_commands(dataset).await,
            Group::Transactions => self.compare_transfers(dataset).await,
            Group::Eventual => self.compare_modes(dataset).await,
            Group::Pipelines => self.compare_proxies(dataset).await,
            Group::Overload => self.measure_overload(dataset).await,
            Group::Memory => self.measure_disk().await,
            _ => Ok(()),
        }
    }
}

fn title(group: Group, dataset: Dataset) -> String {
    format!("{}, {dataset}", group.title())
}
