//! The log entries of an eventual replica, and of a store's hints (FORMAT.md §7).
//!
//! An entry holds resulting objects instead of operations, so replaying it reads nothing. Its term is always [`TERM`].

use super::clock::{Actor, VersionVector};
use super::varint;
use crate::codec::{Put, Reader, WireError, decode_exact};
use crate::ids::KeyspaceId;
use crate::limits::OPERATIONS_MAX;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The term of every entry.
pub const TERM: u64 = 1;
/// The keyspace in which a replica's tree holds all objects, each under its [`ObjectKey`](super::object::ObjectKey).
pub const OBJECTS: KeyspaceId = KeyspaceId(1);
/// The key, in keyspace 0 of the tree, of the [`Checkpoint`] that each flush writes.
pub const CHECKPOINT_KEY: &[u8] = b"checkpoint";

/// The stage of a replica's life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, zerocopy::TryFromBytes)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
pub enum Phase {
    /// The replica takes its first copy from one owner, and accepts nothing else.
    Copying = 1,
    /// The replica has a copy and merges writes, but does not serve yet.
    CatchingUp = 2,
    /// The replica coordinates requests, and counts toward R and W.
    #[default]
    Established = 3,
    /// The replica is leaving. It only lets other replicas pull from it.
    Stopped = 4,
}

/// The state of a replica, apart from its objects and its Merkle tree. Hints use only `objects` and `bytes`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaState {
    /// The author of the writes that the replica coordinates.
    pub actor: Actor,
    /// The stage of the replica's life.
    pub phase: Phase,
    /// The replica has lost objects or writes without an unreadable table to show for it. It must be rebuilt.
    pub has_lost_data: bool,
    /// The replica reflects every write that this vector covers, on any key.
    pub seen: VersionVector,
    /// The highest timestamp of any deletion that has won here, up to the present. An older retry may have missed it.
    pub timestamp: u64,
    /// The number of objects, including tombstones.
    pub objects: u64,
    /// The number of tombstones.
    pub tombstones: u64,
    /// The size of all keys and objects.
    pub bytes: u64,
    /// The keyspaces of which the tree may hold objects, in ascending order.
    pub keyspaces: Vec<KeyspaceId>,
}

/// One write to the tree. Its version is the entry's index with the change's position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key in the tree.
    pub key: Bytes,
    /// The new value, which is not empty. `None` removes the key from the tree.
    pub value: Option<Bytes>,
    /// The XOR of the old and the new hash of the key, which is also the change of its Merkle leaf.
    pub hash_change: u64,
    /// Whether the value is a tombstone, has markers or expires, so that the purge must visit it.
    pub is_tombstone: bool,
}

/// The body of an [`EntryKind::Objects`](crate::entry::EntryKind::Objects) entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The state after the changes.
    pub state: ReplicaState,
    /// 0 to 1,024 changes.
    pub changes: Vec<Change>,
}

/// The state of a replica at the index of a flush.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The state.
    pub state: ReplicaState,
    /// Each Merkle leaf that is not empty: its number, its hash, and whether the purge must visit it.
    pub leaves: Vec<(u16, u64, bool)>,
}

impl ReplicaState {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.actor.0);
        out.put(&[self.phase as u8, self.has_lost_data.into()]);
        self.seen.encode(out);
        [self.timestamp, self.objects, self.tombstones, self.bytes].into_iter().for_each(|n| varint::put(n, out));
        varint::put_list(&self.keyspaces, out, |keyspace, out| out.put_u32(keyspace.0));
    }

    fn decode(r: &mut Reader) -> Result<ReplicaState, WireError> {
        let actor = Actor(r.u64()?);
        Ok(ReplicaState {
            actor,
            phase: r.variant("phase")?,
            has_lost_data: r.variant("loss flag")?,
            seen: VersionVector::decode(r)?,
            timestamp: varint::get(r)?,
            objects: varint::get(r)?,
            tombstones: varint::get(r)?,
            bytes: varint::get(r)?,
            keyspaces: varint::get_list(r, ("keyspaces", usize::MAX), |r| Ok(KeyspaceId(r.u32()?)))?,
        })
    }
}

impl Changes {
    /// Appends the body to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.state.encode(out);
        varint::put_list(&self.changes, out, |change, out| {
            varint::put_bytes(&change.key, out);
            varint::put_bytes(change.value.as_deref().unwrap_or_default(), out);
            out.put_u64(change.hash_change);
            out.put_u8(change.is_tombstone.into());
        });
    }

    /// Decodes an entry's body.
    ///
    /// # Errors
    /// Fails on malformed input, or more than 1,024 changes.
    pub fn decode(body: Bytes) -> Result<Changes, WireError> {
        let change = |r: &mut Reader| {
            Ok(Change {
                key: varint::get_bytes(r)?,
                value: varint::get_optional_bytes(r)?,
                hash_change: r.u64()?,
                is_tombstone: r.variant("tombstone flag")?,
            })
        };
        decode_exact(body, |r| {
            Ok(Changes {
                state: ReplicaState::decode(r)?,
                changes: varint::get_list(r, ("changes", OPERATIONS_MAX), change)?,
            })
        })
    }
}

impl Checkpoint {
    /// Appends the checkpoint to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.state.encode(out);
        varint::put_list(&self.leaves, out, |&(leaf, hash, has_tombstone), out| {
            out.put_u16(leaf);
            out.put_u64(hash);
            out.put_u8(has_tombstone.into());
        });
    }

    /// Decodes a checkpoint.
    ///
    /// # Errors
    /// Fails on malformed input.
    pub fn decode(bytes: Bytes) -> Result<Checkpoint, WireError> {
        let leaf = |r: &mut Reader| Ok((r.u16()?, r.u64()?, r.variant("tombstone flag")?));
        decode_exact(bytes, |r| {
            Ok(Checkpoint {
                state: ReplicaState::decode(r)?,
                leaves: varint::get_list(r, ("leaves", crate::limits::MERKLE_LEAVES), leaf)?,
            })
        })
    }
}
