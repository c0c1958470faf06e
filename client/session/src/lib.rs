//! The sans-I/O state machine of the ringkv client: routing, batching, flow control, retries and exactly-once writes.
//!
//! Applications should use the `ringkv` crate, which runs this state machine on tokio.
//!
//! A [`Session`] does no I/O, reads no clock and has no source of randomness. A *driver* (the tokio task or the
//! simulator) supplies all of these, in two steps:
//!
//! 1. It reports any number of inputs with [`Session::submit`], [`Session::opened`], [`Session::received`] and
//!    [`Session::closed`].
//! 2. It calls [`Session::poll`] and carries out the resulting [`Actions`]. It also polls when the time returned by
//!    [`Session::next_deadline_ns`] has passed.
//!
//! # Batching
//! Calls submitted before the same poll are sent together: each store gets one request for its writes and one for its
//! reads. Keys also accumulate while a request window is full and, under load, until the newest request gets its
//! reply. Requests therefore grow with the load, and a light load is never delayed.
//!
//! # Exactly-once writes
//! A write gets a *token*, consisting of a sequence number and an expiry time, when it is first sent. Retries carry the
//! same token, so the stores can detect duplicates (`wire/PROTOCOL.md` §8; Raft dissertation §6.3). A write that the
//! session gives up is never sent again, so the stores may discard its recorded result.
//!
//! A store reports a sequence number that another write has used, as happens when a virtual machine is cloned. The
//! session then takes a new client ID. It sends the writes that were definitely refused again, and reports the other
//! unanswered ones as unknown.
//!
//! # Eventual keyspaces
//! A [`Command::Eventual`] goes to any replica of its shard, and has no token. Each attempt of an update is a write of
//! its own, so the session repeats an increment only after a definite refusal.

mod call;
mod config;
mod conns;
mod error;
mod group;
pub mod lock;
mod overload;
mod part;
pub mod scan;
mod scope;
mod session;
mod slab;
pub mod snapshot;
mod stats;
pub mod transaction;
pub mod watch;

pub use call::arena::Arena;
pub use call::eventual::{EventualCall, EventualOp, EventualReply, PageRead};
pub use call::get::{GetCall, GetMode, ReadKey};
pub use call::keys::Keys;
pub use call::multi_get::{Iter, MultiGetResults, ValueRef};
pub use call::{Admission, QueryReply, ReadSource, StoreQuery, WriteAck};
pub use call::{CALL_BYTES_MAX, Call, CallId, Command, Commit, Completion, KEY_OVERHEAD_BYTES};
pub use config::SessionConfig;
pub use conns::ConnKey;
pub use error::{Advice, Cause, ConnectionError, Error, Failure};
pub use group::SessionGroup;
pub use part::Part;
pub use session::{Actions, Session};
pub use stats::calls::{CallCounts, CallKind, CallStats, ErrorCounts, LatencyHistogram};
pub use stats::queue_depths::QueueDepths;
pub use stats::{LatencyBreakdown, SessionStats};

pub use ringkv_wire::address::Address;
pub use ringkv_wire::command::{Abort, AbortReason, Action, Check, Condition, Step, StepResult, TtlChange};
pub use ringkv_wire::eventual::Resolve;
pub use ringkv_wire::eventual::clock::{Actor, Dot, VersionVector};
pub use ringkv_wire::eventual::context::{Context, ParseContextError};
pub use ringkv_wire::eventual::object::{Item, Object};
pub use ringkv_wire::eventual::request::Update;
pub use ringkv_wire::hello::HandshakeStatus;
pub use ringkv_wire::ids::{ClientId, KeyspaceId, NodeId, Now, ShardId, StoreId};
pub use ringkv_wire::msg::client::ReadLevel;
pub use ringkv_wire::range::KeyRange;
pub use ringkv_wire::status::{Outcome, Status};
pub use ringkv_wire::transaction::{RangeCondition, RowDigest, Transaction};
pub use ringkv_wire::value::Value;
