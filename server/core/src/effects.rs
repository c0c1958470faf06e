//! Output of a Raft step: the I/O and state-machine work that the caller must perform (like `Ready` in raft-rs).
//!
//! The data structure enforces persist-before-send. Votes and append acknowledgments are listed in
//! [`Effects::after_persist`], apart from the messages that may be sent immediately.

use ringkv_wire::entry::Entry;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::peer::PeerBody;

/// A record that the caller must write to stable storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Persist {
    /// A log entry. If its index is at or below the last stored index, it replaces the stored log from that index on.
    Entry(Entry),
    /// The current term and this replica's vote in that term.
    HardState {
        /// Current term.
        term: u64,
        /// The candidate that received the vote, if any.
        vote: Option<MemberId>,
    },
}

/// A committed entry, ready to be applied to the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The entry.
    pub entry: Entry,
    /// The proposal's token if this replica proposed the entry in its current term as leader; otherwise 0.
    pub token: u64,
}

/// The result of an [`Input::Read`](crate::raft::Input::Read).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// The token that was passed with the read.
    pub token: u64,
    /// The index at which the read may be served, or the reason for its rejection.
    pub index: Result<ReadAt, Rejection>,
}

/// Permission to serve a linearizable read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadAt {
    /// The read index. The caller serves the read once it has applied the log at least up to this index.
    pub index: u64,
    /// `true` if the leader lease confirmed the read, `false` if a ReadIndex heartbeat round did.
    pub lease: bool,
}

/// The reason why a proposal or read was rejected. A rejected request had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// This replica is not the leader, or is transferring its leadership.
    NotLeader {
        /// The member to try next: the known leader of this term, or the target of the leadership transfer.
        hint: Option<MemberId>,
    },
    /// The leader cannot accept the request: too many uncommitted bytes or pending reads, or a stalled disk.
    ///
    /// An oversized entry and an invalid or concurrent configuration change are also rejected this way.
    Busy,
}

/// A request to read entries from disk, because a follower needs them and they are no longer in memory.
///
/// The caller returns the entries in [`Input::Fetched`](crate::raft::Input::Fetched).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// The follower that needs the entries.
    pub to: MemberId,
    /// Index of the first entry to read.
    pub from: u64,
    /// Maximum total size of the entries, in encoded bytes.
    pub max_bytes: usize,
}

/// The accumulated output of one or more steps of a single replica. A step never removes items from the lists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// Records to write to the WAL, in this order.
    pub persist: Vec<Persist>,
    /// Sequence number of the latest write that the replica has requested, or 0 if it has not requested any.
    ///
    /// The caller passes it to [`Input::Persisted`](crate::raft::Input::Persisted) once that write and all earlier ones
    /// are durable.
    pub persist_seq: u64,
    /// Messages that may be sent immediately, because they make no promise of durability.
    pub send: Vec<(MemberId, Outgoing)>,
    /// Messages that may be sent only after all writes up to `persist_seq` are durable.
    pub after_persist: Vec<(MemberId, Outgoing)>,
    /// Committed entries to apply, in index order. Each entry is reported exactly once.
    pub apply: Vec<Committed>,
    /// Reads that were confirmed or rejected.
    pub reads: Vec<ReadState>,
    /// Tokens of proposals abandoned when the leader stepped down. They may or may not commit later.
    pub dropped: Vec<u64>,
    /// Tokens of rejected proposals, with the reason. These proposals were not appended to the log.
    pub rejected: Vec<(u64, Rejection)>,
    /// Requests to read entries from disk for lagging followers.
    pub fetch: Vec<Fetch>,
    /// Followers that need a snapshot, because the log no longer has the entries that they lack.
    pub snapshot: Vec<MemberId>,
}

/// An outgoing Raft message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outgoing {
    /// The sender's term. A pre-vote request, and a reply that grants it, carry the term of the proposed election.
    pub term: u64,
    /// The message type and its fields.
    pub body: PeerBody,
    /// The link that should carry the message. Any choice is safe, but a reordered append is sent again.
    pub link: Link,
}

impl Outgoing {
    /// Returns a message for the control link.
    pub(crate) fn control(term: u64, body: PeerBody) -> Outgoing {
        Outgoing { term, body, link: Link::Control }
    }
}
