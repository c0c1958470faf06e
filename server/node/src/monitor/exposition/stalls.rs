//! The metrics of the stretches for which the cores did not poll their sockets.

use super::page::Page;
use crate::monitor::Snapshot;
use ringkv_shard::metrics::Histogram;
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_wire::store_status::Stalls;
use std::fmt::Result;

pub(super) fn write(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let mut histogram = Histogram::default();
    for core in &node.stalls {
        histogram.counts.iter_mut().zip(&core.histogram.counts).for_each(|(sum, count)| *sum += count);
        histogram.sum_us += core.histogram.sum_us;
    }
    page.histogram(
        "ringkv_stretch_duration_seconds",
        "CPU time of a core thread between two polls of its sockets.",
        &histogram,
    )?;
    let seconds = |ns: fn(&Stalls) -> u64| node.stalls.iter().map(ns).sum::<u64>() as f64 / 1e9;
    page.family(
        "ringkv_stretch_late_seconds_total",
        "Time beyond 1 ms between two polls, by whether the thread was running.",
        "state",
        [("running", seconds(|core| core.late_ns)), ("off_cpu", seconds(|core| core.off_cpu_ns))],
    )?;
    let longest_seconds = |cause: &str| {
        let cores = node.stalls.iter().filter(|core| core.recent.longest_cause == cause);
        cores.map(|core| core.recent.longest_ns).fold(0, u64::max) as f64 / 1e9
    };
    page.family(
        "ringkv_stretch_longest_seconds",
        "The longest stretch of a core in the last 1 to 2 minutes, if over 0.5 ms, under its cause.",
        "cause",
        Activity::NAMES.iter().map(|&cause| (cause, longest_seconds(cause))),
    )
}
