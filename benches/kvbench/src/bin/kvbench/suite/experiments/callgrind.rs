//! Runs nodes under callgrind, and reads their instructions, allocations and system calls from its profiles.
//!
//! The parser follows "Callgrind Format Specification" in the Valgrind manual.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::ensure;
use futures_util::future::try_join_all;
use ringkv_testbed::{Cluster, Node};

use super::costs::Counts;
use crate::suite::process::run_to_end;

pub const INSTRUCTIONS: &str = "Instructions";
pub const ALLOCATIONS: &str = "Allocations";
/// The prefixes of mimalloc's entry points that allocate.
const ALLOCATORS: [&str; 5] = ["mi_malloc", "mi_wmalloc", "mi_zalloc", "mi_wzalloc", "mi_realloc"];
const PROFILE_PREFIX: &str = "callgrind.";

/// Makes the nodes of `cluster` start under callgrind.
pub fn wrap(cluster: &mut Cluster) {
    // Older versions of valgrind stop all threads of a process while one of them waits in io_uring.
    cluster.set_flag("--io-backend", "epoll");
    let command = "valgrind --tool=callgrind --collect-systime=yes --compress-strings=no";
    let output = format!("--callgrind-out-file={}/{PROFILE_PREFIX}%p", cluster.dir().display());
    cluster.wrapper = command.split(' ').map(String::from).chain([output, vgdb_prefix(cluster)]).collect();
}

fn vgdb_prefix(cluster: &Cluster) -> String {
    format!("--vgdb-prefix={}/vgdb", cluster.dir().display())
}

/// Fails unless the profiles show the allocations of the nodes' start. Without symbols, any budget would be met.
pub async fn check_symbols(cluster: &Cluster) -> anyhow::Result<()> {
    send(cluster, "dump").await?;
    ensure!(take_profiles(cluster)?.allocations > 0, "callgrind sees no calls of mimalloc; is kvnode stripped?");
    Ok(())
}

/// Returns the counts of all nodes during `work`, and the seconds that they cover.
pub async fn count(cluster: &Cluster, work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<(Counts, f64)> {
    send(cluster, "zero").await?;
    let started = Instant::now();
    work.await?;
    // A node stands still while its profile is written, so that time has no idle work.
    let seconds = started.elapsed().as_secs_f64();
    send(cluster, "dump").await?;
    let Totals { instructions, allocations, system_calls } = take_profiles(cluster)?;
    ensure!(instructions > 0, "callgrind has written no profile to {}", cluster.dir().display());
    let counts = [(INSTRUCTIONS, instructions), (ALLOCATIONS, allocations), ("System calls", system_calls)];
    Ok((counts.map(|(name, count)| (name, count as f64)).into(), seconds))
}

/// Sends a monitor command to each node, and waits until all have executed it.
async fn send(cluster: &Cluster, command: &str) -> anyhow::Result<()> {
    let send_to = async |pid| {
        // A node executes the command when it next wakes. To interrupt it would need the permission to trace it.
        let args = [&vgdb_prefix(cluster), "--max-invoke-ms=0", &format!("--pid={pid}"), command];
        run_to_end(Path::new("vgdb"), &args).await
    };
    try_join_all(cluster.running().filter_map(Node::pid).map(send_to)).await.map(drop)
}

/// Adds up the dumped profiles, and deletes them.
fn take_profiles(cluster: &Cluster) -> anyhow::Result<Totals> {
    let mut totals = Totals::default();
    for file in fs::read_dir(cluster.dir())?.flatten() {
        if file.file_name().to_string_lossy().starts_with(PROFILE_PREFIX) {
            totals.add(&fs::read_to_string(file.path())?);
            fs::remove_file(file.path())?;
        }
    }
    Ok(totals)
}

#[derive(Debug, Default, PartialEq)]
struct Totals {
    instructions: u64,
    allocations: u64,
    system_calls: u64,
}

impl Totals {
    /// Adds a profile whose events begin with `Ir sysCount`.
    fn add(&mut self, profile: &str) {
        let number = |text: &str, at| text.split(' ').nth(at).and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
        let mut lines = profile.lines();
        let mut function = "";
        let mut callee = "";
        while let Some(line) = lines.next() {
            match line.split_once('=') {
                Some(("fn", name)) => function = name,
                Some(("cfn", name)) => callee = name,
                Some(("calls", calls)) => {
                    let is_internal = function.trim_start_matches('_').starts_with("mi_");
                    if !is_internal && ALLOCATORS.iter().any(|prefix| callee.starts_with(prefix)) {
                        self.allocations += number(calls, 0);
                    }
                    let _inclusive_cost = lines.next();
                }
                None if line.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first)) => {
                    self.instructions += number(line, 1);
                    // Reading the clock is a system call only under valgrind, which hides the vDSO.
                    self.system_calls += if function.contains("clock_gettime") { 0 } else { number(line, 2) };
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_costs_and_clock_reads_are_not_counted() {
        let mut totals = Totals::default();
        totals.add(
            "events: Ir sysCount sysTime\nfn=serve\n7 100 2 9\ncfn=mi_realloc_aligned\ncalls=3 0\n* 999 9\n+1 20\n\
             fn=mi_realloc_aligned\n0 3\ncfn=mi_malloc\ncalls=3 0\n0 999\nfn=clock_gettime\n-2 4000 5\n",
        );
        assert_eq!(totals, Totals { instructions: 4123, allocations: 3, system_calls: 2 });
    }
}
