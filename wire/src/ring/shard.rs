//! A shard's entry in the cluster map.
//!
//! The entry says which replicas should exist. Only the shard's own Raft configuration says which of them vote.

use crate::ids::{Generation, MemberId, Position, ReplicaId, ShardId, StoreId};

/// A shard. Its ID implies its hash range; see [`ShardId::hash_range`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardInfo {
    /// The shard ID.
    pub id: ShardId,
    /// The shard's generation.
    pub generation: Generation,
    /// First position of the hash range.
    pub start: Position,
    /// The epoch in which the wanted replicas last changed.
    pub revision: u64,
    /// Whether the shard's group has committed the wanted replicas as its voters.
    pub state: ShardState,
    /// The replicas. The first one is the preferred leader. A store may be listed twice while it replaces a lost
    /// replica.
    pub replicas: Vec<ReplicaInfo>,
}

/// Whether a shard's Raft group has reached the shard's revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum ShardState {
    /// The shard was just created. A store starts its replica with all listed replicas as voters.
    New = 1,
    /// The group is changing its voters. A store starts a replica empty, without a configuration.
    Moving = 2,
    /// The group has committed the listed replicas as its voters.
    Settled = 3,
    /// The shard's children own its range. The group seals its state for them, and runs until both have settled.
    Splitting = 4,
    /// A split is creating the shard. A store starts its replica empty, and fills it from the sealed parent.
    Forming = 5,
}

/// One replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// The store that hosts the replica.
    pub store: StoreId,
    /// The replica's ID: the epoch that placed it.
    pub id: ReplicaId,
    /// The replica's part in the move in progress.
    pub role: ReplicaRole,
}

/// A replica's part in a move. All replicas of a shard that is not moving are `Staying`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum ReplicaRole {
    /// The replica votes before and after the move.
    Staying = 1,
    /// The move adds the replica.
    Joining = 2,
    /// The move removes the replica. Its store keeps it until the shard has settled.
    Leaving = 3,
    /// A recovery from a lost majority has left only this replica. It continues alone, with whatever it holds.
    Survivor = 4,
}

impl ReplicaInfo {
    /// Returns the replica's identity in its Raft group.
    pub fn member(&self) -> MemberId {
        MemberId { store: self.store, replica: self.id }
    }
}

impl ShardInfo {
    /// Returns a shard in generation 1 that the map of `epoch` creates on `stores`.
    pub fn new(id: ShardId, start: Position, epoch: u64, stores: impl IntoIterator<Item = StoreId>) -> ShardInfo {
        let replica = |store| ReplicaInfo { store, id: ReplicaId(epoch), role: ReplicaRole::Staying };
        let replicas = stores.into_iter().map(replica).collect();
        ShardInfo { id, generation: Generation(1), start, revision: epoch, state: ShardState::New, replicas }
    }

    /// Returns the store of each listed replica, the preferred leader first.
    pub fn stores(&self) -> impl ExactSizeIterator<Item = StoreId> + Clone + '_ {
        self.replicas.iter().map(|replica| replica.store)
    }

    /// Returns the replicas that should vote once the shard has settled.
    pub fn wanted(&self) -> impl Iterator<Item = &ReplicaInfo> + Clone {
        self.replicas.iter().filter(|replica| replica.role != ReplicaRole::Leaving)
    }

    /// Returns the replicas that voted before the move in progress.
    pub fn previous(&self) -> impl Iterator<Item = &ReplicaInfo> + Clone {
        self.replicas.iter().filter(|replica| replica.role != ReplicaRole::Joining)
    }

    /// Returns whether `member` has left the shard. A replica's ID is the epoch that has placed it, so a newcomer of a
    /// later map has not.
    pub fn has_removed(&self, member: MemberId) -> bool {
        member.replica.0 <= self.revision && self.replicas.iter().all(|replica| replica.member() != member)
    }

    /// Returns the leaver of an eventual shard that shrinks from 2k owners to 2k - 1. It does not count toward R and W.
    ///
    /// Each earlier majority includes k of the staying owners, so any k of those overlap with it. The shard thus
    /// tolerates as many faults during the move as after it.
    pub fn uncounted_leaver(&self) -> Option<&ReplicaInfo> {
        let is_even = self.replicas.len().is_multiple_of(2);
        let has_newcomer = self.previous().count() < self.replicas.len();
        self.replicas.iter().find(|replica| is_even && !has_newcomer && replica.role == ReplicaRole::Leaving)
    }

    /// Returns the established owners of an eventual shard that count toward R and W.
    pub fn counted_owners(&self) -> impl Iterator<Item = &ReplicaInfo> {
        let leaver = self.uncounted_leaver();
        self.previous().filter(move |&replica| Some(replica) != leaver)
    }
}
