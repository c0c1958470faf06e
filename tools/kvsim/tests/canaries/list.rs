//! All canaries: what is wrong with them, and where each is caught soonest.

use crate::clients::{OmitsSnapshotTable, TreatsRetryAsNew};
use crate::data_at_rest;
use crate::elections::{
    CommitsUnmatched, DuplicatesMessages, ForgesAcks, ReceivedMessages, ReplaysOldMessages, SwapsAdjacentEntries,
    VotesForAnyLog, VotesTwice,
};
use crate::flaw::{Flaw, FlawFactory, NoFlaw, StoreContext, SyncMode, always};
use crate::time::{ClientsFirst, EndlessLease, LateReplies, LeaseStart, SlowClock};
use std::rc::Rc;

/// A store that is wrong on purpose.
pub struct Canary {
    /// What is wrong with it.
    pub name: &'static str,
    /// A seed that catches it, and after how many seconds of load: where the test begins. Found by `scan_quick`.
    pub known_seed: (u64, u64),
    /// What it breaks: the finding has one of these words; any other finding is not this canary's.
    pub expected: &'static [&'static str],
    /// Begins a run of such stores.
    pub factory: fn() -> FlawFactory,
}

struct SyncFlaw(SyncMode);
impl Flaw for SyncFlaw {
    fn sync_mode(&self) -> SyncMode {
        self.0
    }
}

/// A flaw that edits the disk before each life.
fn edit_on_restart(edit: fn(&StoreContext)) -> FlawFactory {
    Box::new(move |ctx| {
        edit(ctx);
        Rc::new(NoFlaw)
    })
}

/// A flaw that knows its life.
fn with_context<F: Flaw + 'static>(flaw: impl Fn(StoreContext) -> F + 'static) -> FlawFactory {
    Box::new(move |ctx| Rc::new(flaw(StoreContext { host: ctx.host.clone(), config: ctx.config.clone() })))
}

/// A flaw of one node; the others are right.
fn on_node_1<F: Flaw + Copy + 'static>(flaw: F) -> FlawFactory {
    Box::new(move |ctx| if ctx.config.id.node.0 == 1 { Rc::new(flaw) as Rc<dyn Flaw> } else { Rc::new(NoFlaw) })
}

/// How long after an acknowledgement the log is synced, ns.
const SYNC_DELAY_NS: u64 = 100_000_000;

/// Not wrong, or only as the protocol survives it: these must pass where the canaries are caught.
pub const BENIGN: &[Canary] = &[
    benign("no flaw", || always(|| NoFlaw)),
    benign("peers' messages twice", || always(|| DuplicatesMessages)),
    benign("messages from before the restart", || {
        let heard = ReceivedMessages::default();
        Box::new(move |life| Rc::new(ReplaysOldMessages::new(life, &heard)))
    }),
    benign("late answers to heartbeats", || with_context(|life| LateReplies::new(life, LeaseStart::AtSend))),
    benign("clients before peers after a pause", || always(|| ClientsFirst::new(false))),
];

const fn benign(name: &'static str, factory: fn() -> FlawFactory) -> Canary {
    Canary { name, known_seed: (0, 0), expected: &[], factory }
}

/// A promise left a store before the disk held it.
const NOT_PERSISTED: &str = "Durable before answered";
/// A read did not show what had been acknowledged before it began.
const STALE_READ: &[&str] = &["acknowledged and lost", "not linearizable"];

macro_rules! canaries {
    ($($(#[$attribute:meta])* $name:ident, $text:literal, $at:expr, $words:expr, $make:expr;)*) => {
        /// Each must be caught.
        pub const CANARIES: &[Canary] = &[$(Canary { name: $text, known_seed: $at, expected: $words, factory: $make }),*];
        /// One test for each.
        mod caught {
            $(#[test]
            $(#[$attribute])*
            fn $name() {
                let canary = super::CANARIES.iter().find(|canary| canary.name == $text);
                crate::scan::assert_caught(canary.expect("it is in the list"));
            })*
        }
    };
}

canaries! {
    vote_not_persisted, "vote not persisted", (0, 8), &["Promises survive"],
        || edit_on_restart(data_at_rest::erase_votes);
    two_votes, "two votes in a term", (1, 105), &[NOT_PERSISTED], || always(VotesTwice::default);
    vote_for_a_shorter_log, "vote for a shorter log", (0, 6), &["Leader Completeness"],
        || always(|| VotesForAnyLog);
    acknowledged_before_fsync, "acknowledged before fsync", (0, 2), &[NOT_PERSISTED],
        || always(|| SyncFlaw(SyncMode::Delayed(SYNC_DELAY_NS)));
    failed_fsync, "failed fsync ignored", (0, 17), &[NOT_PERSISTED, "durable on less than a majority", "Promises survive"],
        || always(|| SyncFlaw(SyncMode::IgnoreErrors));
    names_not_synced, "names never synced", (0, 9), &["Promises survive", "a store stopped"],
        || always(|| SyncFlaw(SyncMode::SkipDirSync));
    minority, "commit counted from a minority", (0, 2), &["durable on less than a majority"],
        || with_context(ForgesAcks::new);
    #[cfg_attr(debug_assertions, ignore = "whole minutes of a cluster: in release builds only")]
    commit_not_matched, "commit beyond what matched", (2, 46), &["it commits entry"],
        || always(CommitsUnmatched::default);
    #[cfg_attr(debug_assertions, ignore = "whole minutes of a cluster: in release builds only")]
    lease_from_the_answer, "lease counted from the answer", (2, 120), STALE_READ,
        || with_context(|life| LateReplies::new(life, LeaseStart::AtReply));
    #[cfg_attr(debug_assertions, ignore = "whole minutes of a cluster: in release builds only")]
    endless_lease, "lease without end", (0, 120), STALE_READ, || with_context(EndlessLease::new);
    #[cfg_attr(debug_assertions, ignore = "whole minutes of a cluster: in release builds only")]
    stale_after_a_pause, "stale read after a pause", (10, 120), STALE_READ, || always(|| ClientsFirst::new(true));
    #[cfg_attr(debug_assertions, ignore = "whole minutes of a cluster: in release builds only")]
    slow_clock, "clock beyond its bound", (2, 120), STALE_READ, || with_context(|life| SlowClock::new(&life, 4));
    #[cfg_attr(debug_assertions, ignore = "whole minutes of a cluster: in release builds only")]
    retry_taken_for_new, "retry taken for new", (0, 120), &["applied twice", "Exactly-once"],
        || with_context(|life| TreatsRetryAsNew::new(&life));
    #[cfg_attr(debug_assertions, ignore = "whole minutes of a cluster: in release builds only")]
    session_table, "session table forgotten", (0, 30), &["replicas differ", "Exactly-once"],
        || edit_on_restart(data_at_rest::scramble_session_ids);
    log_cut, "log cut below commit", (0, 9), &["Promises survive"], || edit_on_restart(data_at_rest::truncate_tail);
    batch_chain, "batch chain ignored", (0, 9), &["Promises survive"], || edit_on_restart(data_at_rest::drop_middle_entry);
    floor_lost, "floor lost at reuse", (0, 26), &["a store stopped"], || edit_on_restart(data_at_rest::erase_compacted_index);
    #[cfg_attr(debug_assertions, ignore = "whole minutes of a cluster: in release builds only")]
    snapshot_lacks, "snapshot lacks a table", (2, 30), &["replicas differ", "State Machine Safety"],
        || always(|| OmitsSnapshotTable);
    #[cfg_attr(debug_assertions, ignore = "whole minutes of a cluster: in release builds only")]
    value_altered, "value altered at rest", (0, 30), &["replicas differ", "was never written"],
        || edit_on_restart(data_at_rest::corrupt_values);
    order_changed, "order of entries changed", (0, 3), &["Log Matching"], || on_node_1(SwapsAdjacentEntries);
}
