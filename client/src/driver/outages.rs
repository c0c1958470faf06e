//! The log of lost nodes and locks, with one line for each loss and one for each return.

use super::lock;
use bytes::Bytes;
use ringkv_wire::ids::{KeyspaceId, NodeId};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Mutex;

/// The number of losses that a client remembers. A node that has left, or a lock of one job, never returns.
const SUBJECTS_MAX: usize = 1_024;

/// A node or a lock that a client can lose. Locks sort first, so they are forgotten first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Lock(KeyspaceId, Bytes),
    Node(NodeId),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Lock(_, key) => write!(f, "the lock \"{}\"", crate::error::shown(key)),
            Subject::Node(node) => write!(f, "node {node}"),
        }
    }
}

/// The nodes and locks that a client has lost. Its drivers share the set, because each connects to every node itself.
#[derive(Default)]
pub(crate) struct Outages(Mutex<BTreeSet<Subject>>);

impl Outages {
    /// Warns of the loss of `subject`, unless that is known.
    pub fn begin(&self, subject: Subject, cause: impl fmt::Display) {
        let name = subject.to_string();
        let mut lost = lock(&self.0);
        let is_new = lost.insert(subject);
        if lost.len() > SUBJECTS_MAX {
            lost.pop_first();
        }
        drop(lost);
        if is_new {
            tracing::warn!("lost {name}: {cause}");
        }
    }

    /// Logs the return of `subject`, if it was lost.
    pub fn end(&self, subject: &Subject) {
        let was_lost = lock(&self.0).remove(subject);
        if was_lost {
            tracing::info!("{subject} is back");
        }
    }
}
