//! Answers a client before its own timeout does. redis-py waits 5 s for the next byte of a reply, and then sends its
//! commands again on a new connection, which would apply them twice. It does not repeat a command after an error reply.
//!
//! The timeout of a call is not enough: a command can take several calls, and can wait for memory or for a thread.

use super::{Caller, Queued, Stage};
use std::time::Duration;
use tokio::time::Instant;

/// The time beyond the timeout in which a call can still fail with its own error, which says more.
const GRACE: Duration = Duration::from_millis(300);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const UNFINISHED: &str = "UNKNOWN the command did not end within --timeout-ms, and may be applied; read its keys";
const UNANSWERED: &str = "NOTAPPLIED the command did not end within --timeout-ms; retry later";

/// Returns once the client has had no reply to read for the timeout.
pub async fn expiry(caller: Caller<'_>) {
    let mut pending = caller.outbox.pending();
    let mut since = Instant::now();
    while since.elapsed() < caller.cluster.settings.timeout + GRACE {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if caller.outbox.pending() != pending || caller.outbox.has_unwritten_replies() {
            pending = caller.outbox.pending();
            since = Instant::now();
        }
    }
}

/// Fails those of `jobs` that were running when their calls were dropped, and keeps the others from starting.
pub fn give_up(caller: Caller<'_>, jobs: &[Queued]) {
    caller.outage.record_total();
    for (at, next) in jobs.iter().enumerate() {
        let was_running = next.stage.get() == Stage::Batched || (at == 0 && next.stage.get() == Stage::Waiting);
        if was_running {
            let text = if next.job.may_write() { UNFINISHED } else { UNANSWERED };
            caller.reply(next, Err(&text.into()));
        }
    }
}
