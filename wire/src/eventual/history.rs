//! The earlier owners of eventual shards, with which quorums must still overlap (PROTOCOL.md §11.4).

use crate::codec::{Put, Reader, WireError};
use crate::ids::{MemberId, ReplicaId, ShardId, StoreId};
use crate::ring::encoding::decode_list;
use crate::transaction::encode_list;
use serde::{Deserialize, Serialize};

/// The changes of one shard's owners. A hand-over is none, because the successor has all writes of the leaver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerHistory {
    /// The shard's last revision before the newest change. A quorum of that revision may miss the present ones.
    pub stale_revision: u64,
    /// The earlier sets of owners that still matter, the oldest first.
    pub past: Vec<PastOwners>,
}

/// An earlier set of owners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastOwners {
    /// The shard's last revision with these owners. A pull under a later one gets all that its source has acknowledged.
    pub revision: u64,
    /// The replica count on which their quorums were based.
    pub size: u8,
    /// Those of them from which some present owner has not pulled yet.
    pub members: Vec<MemberId>,
    /// Unless 0, each member is a present owner or has ceased to exist before the shard got a later revision.
    pub gone_revision: u64,
}

/// What one replica tells the meta leader about a shard with [`PastOwners`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullReport {
    /// The shard.
    pub shard: ShardId,
    /// The replica, which the map need not list.
    pub replica: ReplicaId,
    /// Each replica whose writes this one durably has, with the revision under which it has pulled them.
    pub sources: Vec<(MemberId, u64)>,
}

impl OwnerHistory {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.stale_revision);
        encode_list(&self.past, out, |past, out| {
            out.put_u64(past.revision);
            out.put_u8(past.size);
            encode_list(&past.members, out, |member, out| {
                member.store.encode(out);
                out.put_u64(member.replica.0);
            });
            out.put_u64(past.gone_revision);
        });
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<OwnerHistory, WireError> {
        let member = |r: &mut Reader| Ok(MemberId { store: StoreId::decode(r)?, replica: ReplicaId(r.u64()?) });
        let past = |r: &mut Reader| {
            Ok(PastOwners {
                revision: r.u64()?,
                size: r.u8()?,
                members: decode_list(r, "past owners", 14, member)?,
                gone_revision: r.u64()?,
            })
        };
        Ok(OwnerHistory { stale_revision: r.u64()?, past: decode_list(r, "sets of owners", 21, past)? })
    }
}
