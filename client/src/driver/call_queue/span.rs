//! The `tracing` span of a call. It never holds a key or a value, and so no error text either, which may quote keys.

use super::Reply;
use crate::client::results;
use crate::driver::lock;
use ringkv_session::{Advice, CallKind, Command, Completion, Error, KeyspaceId, Outcome};
use ringkv_wire::ids::ClusterId;
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::{Arc, Mutex};
use tracing::Span;
use tracing::field::{Empty, display};

/// The newest map that a call has returned, which names the keyspaces of spans. Every handle comes from such a map.
#[derive(Default)]
pub(crate) struct KeyspaceNames(Mutex<Option<Arc<ClusterMap>>>);

impl KeyspaceNames {
    #[inline]
    pub fn learn(&self, reply: &Reply) {
        if let Ok(Completion::Map(Ok(map))) = reply {
            let mut known = lock(&self.0);
            if known.as_ref().is_none_or(|known| known.epoch < map.epoch) {
                *known = Some(map.clone());
            }
        }
    }

    pub fn cluster(&self) -> Option<ClusterId> {
        lock(&self.0).as_ref().map(|map| map.cluster)
    }

    /// Returns whether the map is from after the creation of the keyspace `id`.
    pub fn covers(&self, id: KeyspaceId) -> bool {
        lock(&self.0).as_ref().is_some_and(|map| id < map.next_keyspace)
    }

    /// Returns the keyspace's name, or its ID if the map lacks it.
    fn name(&self, id: KeyspaceId) -> String {
        let known = lock(&self.0);
        let info = known.iter().flat_map(|map| &map.keyspaces).find(|info| info.id == id);
        info.map_or_else(|| format!("#{}", id.0), |info| info.name.clone())
    }
}

/// The span of a pending call. It is boxed, so that it adds only a pointer to the call's future.
pub(crate) struct CallSpan {
    span: Span,
    kind: CallKind,
}

impl CallSpan {
    /// Opens a child of the current span, if a subscriber is interested.
    #[inline(never)]
    pub fn open(kind: CallKind, command: &Command, names: &KeyspaceNames) -> Option<Box<CallSpan>> {
        // The macro evaluates the fields only if the span is enabled.
        let span = tracing::debug_span!(
            target: "ringkv::call",
            "ringkv",
            operation = kind.name(),
            keyspace = keyspace_of(command).map(|id| names.name(id)),
            keys = command.key_count(),
            outcome = Empty,
            error = Empty,
            shard = Empty,
            store = Empty,
            attempts = Empty,
        );
        (!span.is_disabled()).then(|| Box::new(CallSpan { span, kind }))
    }

    /// Records the end of the call.
    #[cold]
    pub fn finish(&self, reply: &Reply) {
        let error = match reply {
            Ok(completion) => self.kind.error_of(completion),
            Err(interrupted) => Some(results::error(Err(*interrupted), self.kind.is_write())),
        };
        let outcome = error.as_ref().map_or("ok", |error| match error.outcome() {
            Outcome::Applied => "applied",
            Outcome::NotApplied => "not_applied",
            Outcome::Unknown => "unknown",
        });
        self.span.record("outcome", outcome);
        let Some(error) = error else { return };
        self.span.record("error", error_class(&error));
        if let Some(failure) = error.failure() {
            self.span.record("shard", failure.shard.map(display));
            self.span.record("store", failure.store.map(display));
            self.span.record("attempts", failure.attempts);
        }
    }

    /// Records that the caller has dropped the call.
    #[cold]
    pub fn cancel(&self) {
        self.span.record("outcome", "cancelled");
    }
}

fn keyspace_of(command: &Command) -> Option<KeyspaceId> {
    match command {
        Command::Get { keyspace, .. }
        | Command::GetMany { keyspace, .. }
        | Command::Put { keyspace, .. }
        | Command::PutMany { keyspace, .. }
        | Command::Delete { keyspace, .. }
        | Command::Atomic { keyspace, .. } => Some(*keyspace),
        Command::Transaction(transaction) => Some(transaction.home_keyspace()),
        Command::Eventual(call) => Some(call.keyspace),
        Command::StoreQuery(call) => Some(call.query.keyspace),
        Command::Query(query) => Some(query.keyspace),
        Command::Map | Command::RefreshMap { .. } | Command::Sleep | Command::Stats | Command::Status { .. } => None,
    }
}

fn error_class(error: &Error) -> &'static str {
    match error {
        Error::Deadline(_) => "deadline",
        Error::Rejected(_) => "rejected",
        Error::Aborted(_) => "aborted",
        Error::Overloaded { .. } | Error::Congested { .. } => "overloaded",
        Error::Underreplicated { .. } => "underreplicated",
        Error::Closed { .. } | Error::Forked { .. } | Error::Runtime(_) => "closed",
        _ if error.advice() == Advice::FixRequest => "invalid",
        _ => "other",
    }
}
