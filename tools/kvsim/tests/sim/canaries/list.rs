//! The list of canaries, each with its flaw and the violations that it must cause.

use crate::canaries::api::clients::{OmitsSnapshotTable, TreatsRetryAsNew};
use crate::canaries::api::commands::{self, SharesVersions, StripsConditions};
use crate::canaries::api::queries::{self, Edit, EditsQueries, IgnoresExpiredHolds};
use crate::canaries::raft::data_at_rest;
use crate::canaries::raft::elections::{
    CommitsUnmatched, DuplicatesMessages, ForgesAcks, ReceivedMessages, ReplaysOldMessages, SwapsAdjacentEntries,
    VotesForAnyLog, VotesTwice,
};
use crate::canaries::raft::membership::{self, AltersMaps, NeverSettles, OffersOldConfig, SettlesEarly};
use crate::canaries::raft::stale_reads::ForgesReadIndex;
use crate::canaries::raft::time::{ClientsFirst, EndlessLease, LateReplies, LeaseStart, SlowClock};
use crate::canaries::transactions::DiscardsCommittedParts;
use kvsim::plan::{Feature, Options};
use kvsim::world::flaw::{Flaw, FlawFactory, NoFlaw, StoreContext, SyncMode, always};
use std::rc::Rc;

/// The workload and the checkers with which a canary runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Only the plain registers, without the model.
    Registers,
    /// All workloads except read snapshots, without the model. The canary tests a workload's own check.
    Workloads,
    /// The same workloads, and all checkers.
    Model,
    /// All workloads except transactions, and all checkers.
    Snapshots,
    /// All workloads. Of the checks of transactions, only that of the lists' history reports.
    Lists,
}

/// A store with a deliberately planted bug.
pub struct Canary {
    /// A short description of the bug.
    pub name: &'static str,
    /// The workload and the checkers.
    pub scope: Scope,
    /// The duration of the random faults in each run of the search, in virtual seconds.
    pub seconds: u64,
    /// Substrings of the violations that count as catching this canary. Other violations do not count.
    pub expected: &'static [&'static str],
    /// Creates the flaw factory for one run.
    pub factory: fn() -> FlawFactory,
}

impl Canary {
    /// Returns the options of a run of `seconds` virtual seconds, in which all checkers report.
    pub fn options(&self, seconds: u64) -> Options {
        let workloads: &[Feature] = match self.scope {
            Scope::Registers => &[],
            Scope::Workloads | Scope::Model => &[Feature::Commands],
            Scope::Snapshots => &[Feature::Snapshots],
            Scope::Lists => &[Feature::Snapshots, Feature::Transactions],
        };
        let features = workloads.iter().copied().chain([Feature::Membership, Feature::Accident]);
        Options { seconds: Some(seconds), ..Options::only(features) }
    }
}

struct SyncFlaw(SyncMode);
impl Flaw for SyncFlaw {
    fn sync_mode(&self) -> SyncMode {
        self.0
    }
}

/// Returns a factory that applies `edit` to a store's disk before each start.
fn edit_on_restart(edit: fn(&StoreContext)) -> FlawFactory {
    Box::new(move |ctx| {
        edit(ctx);
        Rc::new(NoFlaw)
    })
}

/// Returns a factory for a flaw that needs the [`StoreContext`].
fn with_context<F: Flaw + 'static>(flaw: impl Fn(StoreContext) -> F + 'static) -> FlawFactory {
    Box::new(move |ctx| Rc::new(flaw(StoreContext { host: ctx.host.clone(), config: ctx.config.clone() })))
}

/// Returns a factory that applies `flaw` to node 1 only.
fn on_node_1<F: Flaw + Copy + 'static>(flaw: F) -> FlawFactory {
    Box::new(move |ctx| if ctx.config.id.node.0 == 1 { Rc::new(flaw) as Rc<dyn Flaw> } else { Rc::new(NoFlaw) })
}

/// Returns a factory that applies `edit` to the replies of every store.
fn edit_queries(edit: Edit) -> FlawFactory {
    always(move || EditsQueries::new(edit))
}

/// Delay between acknowledging a WAL write and syncing it.
const SYNC_DELAY_NS: u64 = 100_000_000;

/// Controls that must pass: first the wrapper with no flaw, then flaws that the protocol tolerates.
pub const BENIGN: &[Canary] = &[
    benign("no flaw", || always(|| NoFlaw)),
    benign("duplicated peer messages", || always(|| DuplicatesMessages)),
    benign("messages replayed after a restart", || {
        let received = ReceivedMessages::default();
        Box::new(move |ctx| Rc::new(ReplaysOldMessages::new(ctx, &received)))
    }),
    benign("late heartbeat replies", || with_context(|ctx| LateReplies::new(ctx, LeaseStart::AtSend))),
    benign("clients before peers after a pause", || always(ClientsFirst::default)),
];

const fn benign(name: &'static str, factory: fn() -> FlawFactory) -> Canary {
    Canary { name, scope: Scope::Snapshots, seconds: 8, expected: &[], factory }
}

/// The violation for a vote or acknowledgement sent before its state was durable.
const NOT_PERSISTED: &str = "Persist before send";
/// The violation for durable state that is missing after a restart.
const LOST_ON_RESTART: &str = "Durability after restart";
/// The violation for a committed entry that lacks a durable majority.
const NO_MAJORITY: &str = "durable on less than a majority";
/// The violation for a store that finds its files corrupt although no injected fault explains it.
const NEEDLESS_RESET: &str = "asks for a reset without a silent fault";
/// The violations for a read that misses a write acknowledged before the read began.
const STALE_READ: &[&str] = &["acknowledged write lost", "not linearizable"];

/// The violation for a reply whose version belongs to another write, or to the call's write after an edit.
const WRONG_VERSION: &[&str] = &["belongs to another operation"];
/// The violations for a replica whose results or contents differ from the model's.
const DIFFERS_FROM_MODEL: &[&str] = &["with another result", "has other contents"];

/// Defines `CANARIES` and one test per canary. The rows are grouped by [`Scope`]. Each has the test name, the
/// description, the duration of a run, the expected violations, and the flaw factory.
macro_rules! canaries {
    ($([$scope:ident] $(
        $(#[$attribute:meta])* $name:ident, $label:literal, $seconds:expr, $expected:expr, $factory:expr;
    )*)*) => {
        /// The canaries that the checkers must catch.
        pub const CANARIES: &[Canary] = &[$($(
            Canary {
                name: $label, scope: Scope::$scope, seconds: $seconds, expected: $expected, factory: $factory
            },
        )*)*];
        /// One test per canary.
        mod caught {
            $($(#[test]
            $(#[$attribute])*
            fn $name() {
                let canary = super::CANARIES.iter().find(|canary| canary.name == $label);
                crate::canaries::scan::assert_caught(canary.expect("the canary must be in CANARIES"));
            })*)*
        }
    };
}

canaries! {
    [Registers]
    vote_not_persisted, "vote not persisted", 8, &[LOST_ON_RESTART],
        || edit_on_restart(data_at_rest::erase_votes);
    #[ignore = "run by .ci/long canaries"]
    two_votes_in_one_term, "two votes in one term", 120, &[NOT_PERSISTED],
        || always(VotesTwice::default);
    vote_for_an_outdated_log, "vote for an outdated log", 10, &["Leader Completeness"],
        || always(|| VotesForAnyLog);
    acknowledged_before_fsync, "acknowledged before fsync", 2, &[NOT_PERSISTED],
        || always(|| SyncFlaw(SyncMode::Delayed(SYNC_DELAY_NS)));
    #[ignore = "run by .ci/slow"]
    failed_fsync_ignored, "failed fsync ignored", 17, &[NOT_PERSISTED, NO_MAJORITY, LOST_ON_RESTART],
        || always(|| SyncFlaw(SyncMode::IgnoreErrors));
    #[ignore = "run by .ci/long canaries"]
    directory_never_synced, "directory never synced", 120, &[LOST_ON_RESTART, NEEDLESS_RESET],
        || always(|| SyncFlaw(SyncMode::SkipDirSync));
    commit_without_a_majority, "commit without a majority", 2, &[NO_MAJORITY],
        || with_context(ForgesAcks::new);
    #[ignore = "run by .ci/long canaries"]
    commit_beyond_match_index, "commit beyond match index", 120, &["commits conflicting entry"],
        || always(CommitsUnmatched::default);
    #[ignore = "run by .ci/long canaries"]
    lease_measured_from_the_reply, "lease measured from the reply", 120, STALE_READ,
        || with_context(|ctx| LateReplies::new(ctx, LeaseStart::AtReply));
    #[ignore = "run by .ci/long canaries"]
    lease_never_expires, "lease never expires", 120, STALE_READ,
        || with_context(EndlessLease::new);
    #[ignore = "run by .ci/long canaries"]
    clock_drift_beyond_the_bound, "clock drift beyond the bound", 120, STALE_READ,
        || with_context(|ctx| SlowClock::new(&ctx, 4));
    #[ignore = "run by .ci/long canaries"]
    retry_not_deduplicated, "retry not deduplicated", 120, &["applied twice", "Exactly-once"],
        || with_context(|ctx| TreatsRetryAsNew::new(&ctx));
    #[ignore = "run by .ci/long canaries"]
    session_table_lost, "session table lost", 30, &["replicas differ", "Exactly-once"],
        || edit_on_restart(data_at_rest::scramble_session_ids);
    wal_tail_lost, "WAL tail lost", 9, &[LOST_ON_RESTART],
        || edit_on_restart(data_at_rest::truncate_tail);
    wal_gap_undetected, "WAL gap undetected", 9, &[LOST_ON_RESTART],
        || edit_on_restart(data_at_rest::drop_middle_entry);
    #[ignore = "run by .ci/slow"]
    compacted_index_lost, "compacted index lost", 26, &[NEEDLESS_RESET],
        || edit_on_restart(data_at_rest::erase_compacted_index);
    #[ignore = "run by .ci/long canaries"]
    snapshot_omits_a_table, "snapshot omits a table", 120, &["replicas differ", "State Machine Safety"],
        || always(|| OmitsSnapshotTable);
    #[ignore = "run by .ci/long canaries"]
    stored_values_corrupted, "stored values corrupted", 30, &["replicas differ", "was never written"],
        || edit_on_restart(data_at_rest::corrupt_values);
    #[ignore = "run by .ci/slow"]
    entries_reordered, "entries reordered", 5, &["Log Matching"],
        || on_node_1(SwapsAdjacentEntries);
    #[ignore = "run by .ci/slow"]
    map_not_persisted, "map not persisted", 20, &["fell from"],
        membership::restores_old_map_files;
    #[ignore = "run by .ci/slow"]
    two_maps_in_one_epoch, "two maps in one epoch", 10, &["second map"],
        || always(|| AltersMaps);
    #[ignore = "run by .ci/slow"]
    move_settled_early, "move settled early", 25, &["Premature deletion"],
        || with_context(SettlesEarly);
    #[ignore = "run by .ci/slow"]
    old_configuration_recovered, "old configuration recovered", 20, &["Stale configuration"],
        || edit_on_restart(membership::prefer_first_config);
    #[ignore = "run by .ci/slow"]
    snapshot_with_an_old_configuration, "snapshot with an old configuration", 60, &["Stale configuration"],
        || always(|| OffersOldConfig);
    #[ignore = "run by .ci/slow"]
    move_never_settles, "move never settles", 40, &["did not settle"],
        || always(|| NeverSettles);
    #[ignore = "run by .ci/slow"]
    tables_never_deleted, "tables never deleted", 20, &["stray file"],
        || always(|| SyncFlaw(SyncMode::KeepTables));

    [Workloads]
    #[ignore = "run by .ci/long canaries"]
    renewal_without_its_condition, "renewal without its condition", 120, &["Fencing"],
        || always(|| StripsConditions(commands::is_renewal));
    #[ignore = "run by .ci/long canaries"]
    transfer_without_its_conditions, "transfer without its conditions", 120, &["Exact sum"],
        || always(|| StripsConditions(|_| true));
    #[ignore = "run by .ci/long canaries"]
    new_lock_waiter_served_first, "new lock waiter served first", 120, &["Lock order"],
        || edit_queries(Edit::Lock(|request, reply| reply.may_proceed |= request.place == 0));
    resume_key_moved_on, "resume key moved on", 5, &["which existed throughout"],
        || edit_queries(Edit::Page(queries::move_resume_key));
    change_record_dropped, "change record dropped", 5, &["skipped the write"],
        || edit_queries(Edit::Poll(queries::drop_record));
    expiry_dropped, "expiry dropped", 5, &["skipped the expiry", "lacks the expiry"],
        || edit_queries(Edit::Poll(queries::drop_expiries));
    ended_ttl_restarted, "ended TTL restarted", 5, &["ms were left"],
        || edit_queries(Edit::Poll(queries::restart_ended_ttls));
    ttl_halved, "TTL halved", 5, &["ms were left"],
        || edit_queries(Edit::Poll(queries::halve_ttls));
    #[ignore = "run by .ci/slow"]
    compacted_turned_into_an_empty_reply, "compacted turned into an empty reply", 10, &["skipped the write"],
        || edit_queries(Edit::Poll(queries::hide_compacted::<1>));
    #[ignore = "run by .ci/long canaries"]
    watch_stuck_at_a_compacted_record, "watch stuck at a compacted record", 10, &["lacks the write"],
        || edit_queries(Edit::Poll(queries::hide_compacted::<0>));
    compacted_within_the_retention, "compacted within the retention", 5, &["without a cause"],
        || edit_queries(Edit::Poll(queries::lose_record));

    [Model]
    row_dropped_from_a_page, "row dropped from a page", 5, &["lacks the key"],
        || edit_queries(Edit::Page(queries::drop_row));
    #[ignore = "run by .ci/long canaries"]
    descending_page_started_too_low, "descending page started too low", 120, &["lacks the key"],
        || edit_queries(Edit::Page(queries::drop_highest_row));
    version_of_another_write, "version of another write", 2, WRONG_VERSION,
        || always(|| SharesVersions);
    condition_stripped, "condition stripped", 2, WRONG_VERSION,
        || always(|| StripsConditions(|_| true));
    #[ignore = "run by .ci/slow"]
    retry_under_a_new_client_id, "retry under a new client ID", 20, &["repeats a call"],
        || with_context(|ctx| TreatsRetryAsNew::new(&ctx));
    #[ignore = "run by .ci/slow"]
    key_removed_from_a_table, "key removed from a table", 5, DIFFERS_FROM_MODEL,
        || edit_on_restart(commands::remove_keys);
    #[ignore = "run by .ci/slow"]
    expiry_altered_in_a_table, "expiry altered in a table", 5, DIFFERS_FROM_MODEL,
        || edit_on_restart(commands::alter_expiries);
    #[ignore = "run by .ci/long canaries"]
    read_index_forged, "read index forged", 120, &["had at no index"],
        || always(|| ForgesReadIndex);
    #[ignore = "run by .ci/long canaries"]
    stale_read_against_the_model, "stale read against the model", 120, &["had at no index"],
        || with_context(EndlessLease::new);

    [Snapshots]
    #[ignore = "run by .ci/long canaries"]
    expired_hold_ignored, "expired hold ignored", 120, &["of no single instant"],
        || always(|| IgnoresExpiredHolds);
    #[ignore = "run by .ci/slow"]
    snapshot_reads_live_data, "snapshot reads live data", 15, &["has the row"],
        || always(|| queries::ReadsLiveData);

    [Lists]
    #[ignore = "run by .ci/slow"]
    committed_part_discarded, "committed part discarded", 10, &["the acknowledged append of"],
        || always(|| DiscardsCommittedParts);
}
