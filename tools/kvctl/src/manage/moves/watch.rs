//! Polls the meta leader until a goal is reached, and shows the moves meanwhile on standard error.
//!
//! A terminal gets progress bars. Any other destination gets a line when the totals change.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use ringkv::NodeId;
use ringkv_wire::msg::admin::PlanReport;
use ringkv_wire::ring::topology::NodeState;
use tokio::time::sleep;

use super::{all, bytes_left, hindrances, is_at_rest, totals};
use crate::admin::Admin;
use crate::manage::node::replica_count;
use crate::output::or_dash;
use crate::{EXIT_INTERRUPTED, EXIT_REFUSED, EXIT_UNFINISHED};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest time between two progress lines, without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// The time without progress after which the moves are reported as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(20);
/// The most running moves that get a bar of their own.
const BARS_MAX: usize = 12;

/// The condition that ends a wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// No move is running or pending.
    AtRest,
    /// The node has no replicas.
    Drained(NodeId),
    /// Only Ctrl-C ends the wait.
    Never,
}

/// Waits for `goal` and returns the last report. If the wait ends earlier, prints why and returns the exit code.
///
/// A failed poll is shown and repeated, because the meta group may be electing a leader.
pub async fn watch(admin: &mut Admin, goal: Goal, timeout: Option<Duration>) -> Result<PlanReport, ExitCode> {
    let mut display = Display::new();
    let (code, message) = tokio::select! {
        report = poll(admin, goal, &mut display) => match report {
            Some(report) => return Ok(report),
            None => (EXIT_REFUSED, "the node is no longer draining; see `kvctl node list`".to_owned()),
        },
        () = sleep(timeout.unwrap_or_default()), if timeout.is_some() => {
            (EXIT_UNFINISHED, format!("the wait timed out, and the moves go on. {}", display.last_totals))
        }
        _ = tokio::signal::ctrl_c() => match goal {
            Goal::Never => return Err(ExitCode::SUCCESS),
            _ => (EXIT_INTERRUPTED, "stopped waiting; the moves go on, and `kvctl moves` shows them".to_owned()),
        },
    };
    drop(display);
    ringkv_process::errln!("kvctl: {}", message.trim_end());
    Err(ExitCode::from(code))
}

/// Returns the report in which `goal` is reached, or `None` if a drain was cancelled.
async fn poll(admin: &mut Admin, goal: Goal, display: &mut Display) -> Option<PlanReport> {
    loop {
        match (admin.plan(Vec::new()).await, goal) {
            (Err(error), _) => display.remark(vec![format!("Still trying: {error:#}")]),
            (Ok(report), Goal::AtRest) if is_at_rest(&report) => return Some(report),
            (Ok(report), Goal::Drained(node)) if replica_count(&admin.map, node) == 0 => return Some(report),
            (Ok(_), Goal::Drained(node)) if admin.map.node(node)?.state == NodeState::Active => return None,
            (Ok(report), _) => display.update(&report, goal != Goal::Never || !is_at_rest(&report)),
        }
        sleep(POLL_INTERVAL).await;
    }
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

fn bar(area: &MultiProgress, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    area.add(ProgressBar::no_length().with_style(style).with_finish(indicatif::ProgressFinish::AndClear))
}

impl Display {
    fn new() -> Display {
        let area = MultiProgress::new();
        Display {
            total: bar(&area, "{bar:16} {wide_msg}"),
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
        let left = (all(report).count(), bytes_left(report));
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
            (self.last_totals, self.last_line) = (totals, Some(Instant::now()));
        }

        let template = "{bar:16} {msg:30} {binary_bytes} of {binary_total_bytes}";
        self.bars.resize_with(report.running.len().min(BARS_MAX), || bar(&self.area, template));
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
