//! The checks for unfinished restores, and of the last backup's age, by the nodes' clocks.

use super::finding::{Reporter, Severity};
use crate::admin::clock::{median_ms, steady_ms};
use crate::{Survey, restores};

/// The age from which a daily backup counts as missed. The alert `RingkvBackupOverdue` has the same limit.
const OVERDUE_HOURS: u64 = 36;

pub fn check(survey: &Survey, mut out: Reporter<'_>) {
    for target in restores::unfinished(&survey.map) {
        let remedy = "If `kvctl backup restore` has stopped, run it again with the same arguments.";
        out.add(Severity::Warning, "A restore is unfinished.", remedy).on(target, "keys are missing");
    }
    let Some(last_ms) = survey.map.last_backup_ms else {
        let problem = "The cluster has no backup, or only degraded ones, so a wrong delete may be final.";
        return out.add(Severity::Note, problem, "Schedule `kvctl backup create`.").on("cluster", "none is recorded");
    };
    let now_ms = median_ms(survey.replies.values().flatten().filter_map(steady_ms)).unwrap_or(last_ms);
    let hours = now_ms.saturating_sub(last_ms) / 3_600_000;
    if hours >= OVERDUE_HOURS {
        let problem = "The last complete backup is old, so a restore would lose many writes.";
        let remedy = "Read the log of the scheduled `kvctl backup create`, and run it again.";
        out.add(Severity::Warning, problem, remedy).on("cluster", format!("it ended {hours} hours ago"));
    }
}
