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

/// Maps the name of a caller to its type.
#[rustfmt::skip]
macro_rules! caller {
    (Session) => { Session };
    ($handler:ident) => { $handler<'_> };
}

/// Declares each handler, and gives each of its `callers` a method that creates it.
macro_rules! handlers {
    ($(#[$doc:meta] $method:ident() -> $handler:ident $parts:tt callers [$($caller:ident),*])*) => {
        /// The position of each handler in the table.
        enum Rank { $($handler,)* Session }
        $(
            handlers!(@struct #[$doc] $handler $parts);
            $(
                handlers!(@method $caller $method $handler $parts);
                const _: () = assert!(Rank::$caller as u8 > Rank::$handler as u8, "a caller must follow its callee");
            )*
        )*
    };
    (@struct #[$doc:meta] $handler:ident { reads $($read:ident),*; changes $($changed:ident),*; }) => {
        #[$doc]
        pub(super) struct $handler<'a> {
            $(pub(super) $read: &'a part!($read),)*
            $(pub(super) $changed: &'a mut part!($changed),)*
        }
    };
    (@method $caller:ident $method:ident $handler:ident { reads $($read:ident),*; changes $($changed:ident),*; }) => {
        impl caller!($caller) {
            #[inline]
            pub(super) fn $method(&mut self) -> $handler<'_> {
                $handler { $($read: &self.$read,)* $($changed: &mut self.$changed,)* }
            }
        }
    };
}

handlers! {
    /// Opens connections, and adds further ones to a saturated store.
    pool() -> PoolHandler {
        reads config;
        changes calls, map, conns, stats;
    } callers [
        TargetHandler, ReplyHandler, QueryHandler, EventualBatchHandler, EventualReplyHandler, StatusHandler,
        RefreshHandler, Session
    ]

    /// Queues new and retried keys at their shards.
    routes() -> RouteHandler {
        reads;
        changes calls, map, shards, queries;
    } callers [RetryHandler, IdentityHandler, AdmissionHandler, SubmitHandler, MapHandler, Session]

    /// Chooses the replica and the connection for a shard's next request.
    targets() -> TargetHandler {
        reads config;
        changes calls, map, conns, shards, retry_budget, rng, stats;
    } callers [BatchHandler, QueryHandler]

    /// Turns the queued keys of strong shards into requests.
    batches() -> BatchHandler {
        reads config;
        changes calls, map, conns, requests, shards, retry_budget, rng, stats;
    } callers [Session]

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
    } callers [Session]

    /// Sends queries and transactions, and retries the lost ones.
    queries() -> QueryHandler {
        reads config;
        changes calls, map, conns, requests, shards, queries, retry_budget, rng, stats;
    } callers [FailureHandler, Session]

    /// Completes, fails or retries the queries and transactions that have a reply.
    query_replies() -> QueryReplyHandler {
        reads;
        changes config, calls, map, conns, requests, shards, queries, retry_budget, rng, stats;
    } callers [Session]

    /// Checks eventual operations against the map, and queues them.
    eventual_routes() -> EventualRouteHandler {
        reads shards;
        changes calls, map, eventual;
    } callers [EventualBatchHandler, EventualReplyHandler, AdmissionHandler, SubmitHandler, MapHandler]

    /// Chooses coordinators, and sends eventual requests and probes.
    eventual_batches() -> EventualBatchHandler {
        reads config, shards;
        changes calls, map, conns, requests, eventual, rng, stats;
    } callers [Session]

    /// Completes, fails or retries the operations of eventual requests.
    eventual_replies() -> EventualReplyHandler {
        reads config, shards;
        changes calls, map, conns, requests, eventual, retry_budget, rng, stats;
    } callers [FailureHandler, Session]

    /// Sends and completes status calls.
    status() -> StatusHandler {
        reads config;
        changes calls, map, conns, requests, status_calls, stats;
    } callers [Session]

    /// Lets large writes enter the queues of their shards.
    admission() -> AdmissionHandler {
        reads config;
        changes calls, map, shards, queries, eventual, large_writes;
    } callers [SubmitHandler, Session]

    /// Opens new calls, and checks the memory limit.
    submissions() -> SubmitHandler {
        reads config, member;
        changes calls, map, shards, queries, eventual, large_writes;
    } callers [Session]

    /// Closes failed connections, and returns each lost request to its sender.
    failures() -> FailureHandler {
        reads config;
        changes calls, map, conns, requests, shards, queries, eventual, status_calls, retry_budget, rng, stats;
    } callers [MapHandler, Session]

    /// Dials seeds, and requests the cluster map.
    refresh() -> RefreshHandler {
        reads config;
        changes calls, map, conns, requests, rng, stats;
    } callers [MapHandler, Session]

    /// Checks and installs a new map, which may close connections and reroute all that waits.
    maps() -> MapHandler {
        reads config, member;
        changes calls, map, conns, requests, shards, queries, eventual, status_calls, retry_budget, rng, stats;
    } callers [Session]
}
