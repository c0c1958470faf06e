//! The table of all handlers: the parts of the session that each may read or change, and who may call it.
//!
//! A *handler* is a short-lived struct of references to parts. Its methods are in the module that it serves. A caller
//! creates it from its own references, as in `self.pool().dial(..)`, so it must borrow all that the handler borrows.
//!
//! Calls go only to earlier handlers of this table, so no two handlers call each other.

use super::Session;
use super::discovery::MapState;
use super::eventual::Eventual;
use super::queries::Queries;
use super::requests::Requests;
use super::retry::RetryBudget;
use super::status::StatusCalls;
use super::strong::Shards;
use super::writes::large::LargeWrites;
use crate::call::table::CallTable;
use crate::config::SessionConfig;
use crate::conns::Conns;
use crate::group::Member;
use crate::stats::SessionStats;
use ringkv_wire::splitmix::SplitMix64;

/// Maps the name of a field of [`Session`] to its type.
#[rustfmt::skip]
macro_rules! part {
    (config) => { SessionConfig };
    (member) => { Member };
    (calls) => { CallTable };
    (map) => { MapState };
    (conns) => { Conns };
    (requests) => { Requests };
    (shards) => { Shards };
    (queries) => { Queries };
    (eventual) => { Eventual };
    (large_writes) => { LargeWrites };
    (status_calls) => { StatusCalls };
    (retry_budget) => { RetryBudget };
    (rng) => { SplitMix64 };
    (stats) => { SessionStats };
}

ringkv_wire::handlers! {
    Session;

    /// Opens connections, and adds further ones to a saturated store.
    pool() -> PoolHandler {
        reads config;
        changes calls, map, conns, stats;
    } callers [
        TargetHandler, ReplyHandler, QueryHandler, EventualBatchHandler, EventualReplyHandler, StatusHandler,
        RefreshHandler
    ]

    /// Queues new and retried keys at their shards.
    routes() -> RouteHandler {
        reads;
        changes calls, map, shards, queries;
    } callers [RetryHandler, IdentityHandler, AdmissionHandler, SubmitHandler, MapHandler]

    /// Chooses the replica and the connection for a shard's next request.
    targets() -> TargetHandler {
        reads config;
        changes calls, map, conns, shards, retry_budget, rng, stats;
    } callers [BatchHandler, QueryHandler]

    /// Turns the queued keys of strong shards into requests.
    batches() -> BatchHandler {
        reads config;
        changes calls, map, conns, requests, shards, retry_budget, rng, stats;
    } callers []

    /// Requeues rejected and lost keys, and sets the target and the backoff of their shard.
    retries() -> RetryHandler {
        reads conns;
        changes calls, map, shards, queries, retry_budget, rng;
    } callers [ReplyHandler, QueryReplyHandler, FailureHandler]

    /// Replaces the client ID, which is the only setting that changes.
    identity() -> IdentityHandler {
        reads;
        changes config, calls, map, shards, queries, rng, stats;
    } callers [ReplyHandler, QueryReplyHandler]

    /// Completes or fails the keys of read and write replies.
    replies() -> ReplyHandler {
        reads;
        changes config, calls, map, conns, requests, shards, queries, retry_budget, rng, stats;
    } callers []

    /// Sends queries and transactions, and retries the lost ones.
    queries() -> QueryHandler {
        reads config;
        changes calls, map, conns, requests, shards, queries, retry_budget, rng, stats;
    } callers [FailureHandler]

    /// Completes, fails or retries the queries and transactions that have a reply.
    query_replies() -> QueryReplyHandler {
        reads;
        changes config, calls, map, conns, requests, shards, queries, retry_budget, rng, stats;
    } callers []

    /// Checks eventual operations against the map, and queues them.
    eventual_routes() -> EventualRouteHandler {
        reads shards;
        changes calls, map, eventual;
    } callers [EventualBatchHandler, EventualReplyHandler, AdmissionHandler, SubmitHandler, MapHandler]

    /// Chooses coordinators, and sends eventual requests and probes.
    eventual_batches() -> EventualBatchHandler {
        reads config, shards;
        changes calls, map, conns, requests, eventual, rng, stats;
    } callers []

    /// Completes, fails or retries the operations of eventual requests.
    eventual_replies() -> EventualReplyHandler {
        reads config, shards;
        changes calls, map, conns, requests, eventual, retry_budget, rng, stats;
    } callers [FailureHandler]

    /// Sends and completes status calls.
    status() -> StatusHandler {
        reads config;
        changes calls, map, conns, requests, status_calls, stats;
    } callers []

    /// Lets large writes enter the queues of their shards.
    admission() -> AdmissionHandler {
        reads config;
        changes calls, map, shards, queries, eventual, large_writes;
    } callers [SubmitHandler]

    /// Opens new calls, and checks the memory limit.
    submissions() -> SubmitHandler {
        reads config, member;
        changes calls, map, shards, queries, eventual, large_writes;
    } callers []

    /// Closes failed connections, and returns each lost request to its sender.
    failures() -> FailureHandler {
        reads config;
        changes calls, map, conns, requests, shards, queries, eventual, status_calls, retry_budget, rng, stats;
    } callers [MapHandler]

    /// Dials seeds, and requests the cluster map.
    refresh() -> RefreshHandler {
        reads config;
        changes calls, map, conns, requests, rng, stats;
    } callers [MapHandler]

    /// Checks and installs a new map, which may close connections and reroute all that waits.
    maps() -> MapHandler {
        reads config, member;
        changes calls, map, conns, requests, shards, queries, eventual, status_calls, retry_budget, rng, stats;
    } callers []
}
