//! Shows the moves during a wait, on standard error.
//!
//! A terminal gets progress bars. Any other destination gets a line when the totals change.

use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar};
use ringkv_admin::Admin;
use ringkv_admin::wait::{Moves, Until, Wait, WaitError};
use ringkv_wire::msg::admin::PlanReport;

use super::{hindrances, totals};
use crate::output::{or_dash, progress_bar};

/// The shortest time between two progress lines, without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// The time without progress after which the moves are reported as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(20);
/// The most running moves that get a bar of their own.
const BARS_MAX: usize = 12;

/// Waits until the condition holds, and returns the last report.
pub async fn watch(admin: &mut Admin, until: Until, wait: &mut Wait) -> Result<PlanReport, WaitError> {
    let mut display = Display::new();
    let show = |moves: &Moves, state: &str| match &moves.plan {
        Some(report) => display.update(report, until != Until::Cancelled || !report.is_at_rest()),
        None => display.remark(vec![format!("Still trying: {state}")]),
    };
    wait.observe(&mut Moves::new(admin, until), show).await
}

/// Converts an error of [`watch`].
pub fn explain(error: WaitError) -> anyhow::Error {
    crate::manage::wait::explain(error, "the moves go on, and `kvctl moves` shows them")
}

/// The progress bars or lines. Dropping the value removes the bars.
struct Display {
    area: MultiProgress,
    total: ProgressBar,
    bars: Vec<ProgressBar>,
    /// The remarks that are printed and still hold.
    remarks: Vec<String>,
    last_totals: String,
    last_line: Option<Instant>,
    /// The moves and bytes that are left, and the time at which they last changed.
    left: ((usize, u64), Instant),
    /// The epoch of the last report. Splits change neither the moves nor the bytes, so a new map is progress too.
    epoch: u64,
}

impl Display {
    fn new() -> Display {
        let area = MultiProgress::new();
        Display {
            total: area.add(progress_bar(None, "{bar:16} {wide_msg}")),
            area,
            bars: Vec::new(),
            remarks: Vec::new(),
            last_totals: String::new(),
            last_line: None,
            left: ((0, 0), Instant::now()),
            epoch: 0,
        }
    }

    /// Shows `report`. `expects_progress` is false if nothing needs to move.
    fn update(&mut self, report: &PlanReport, expects_progress: bool) {
        let left = (report.moves().count(), report.bytes_left());
        // The planner may add moves at any time, so the bar counts the moves that have disappeared.
        self.total.inc(self.left.0.0.saturating_sub(left.0) as u64);
        self.total.set_length(self.total.position() + left.0 as u64);
        let is_new_map = std::mem::replace(&mut self.epoch, report.epoch) != report.epoch;
        if left != self.left.0 || is_new_map || report.paused || !expects_progress {
            self.left = (left, Instant::now());
        }
        let totals = totals(report);
        self.total.set_message(totals.clone());
        let is_due = self.last_line.is_none_or(|last| last.elapsed() >= LINE_INTERVAL);
        if is_due && totals != self.last_totals {
            if self.area.is_hidden() {
                ringkv_process::errln!("{totals}");
            }
            self.last_totals = totals;
            self.last_line = Some(Instant::now());
        }

        let template = "{bar:16} {msg:30} {binary_bytes} of {binary_total_bytes}";
        self.bars.resize_with(report.running.len().min(BARS_MAX), || self.area.add(progress_bar(None, template)));
        for (bar, step) in self.bars.iter().zip(&report.running) {
            bar.set_message(format!("{} {} -> {} ({})", step.shard, or_dash(step.from), or_dash(step.to), step.reason));
            bar.set_length(step.bytes);
            bar.set_position(step.copied_bytes);
        }

        let mut remarks = hindrances(report);
        if self.left.1.elapsed() >= STUCK_AFTER {
            remarks.push(format!(
                "No progress for {STUCK_AFTER:?}. A move needs a destination with free space, and a majority of its \
                 shard's replicas; an eventual shard waits for a replica that is down until its node is dead or \
                 drained. A split needs a majority too, and waits until its stores have rewritten the tables of the \
                 last one. `kvctl status` shows what is missing."
            ));
        }
        self.remark(remarks);
    }

    /// Prints those of `remarks` that did not hold at the last poll.
    fn remark(&mut self, remarks: Vec<String>) {
        for remark in remarks.iter().filter(|remark| !self.remarks.contains(remark)) {
            self.area.suspend(|| ringkv_process::errln!("{remark}"));
        }
        self.remarks = remarks;
    }
}
