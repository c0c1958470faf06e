//! The membership configuration of a Raft group (PROTOCOL.md §5; Raft §6).

use crate::codec::{Put, Reader, WireError};
use crate::entry::check_limit;
use crate::ids::{Incarnation, NodeId, StoreId};
use bytes::Bytes;

/// Maximum total length of a configuration's three lists. It keeps an encoded configuration within 4,096 bytes.
pub const MEMBERS_MAX: usize = 255;

/// One member of a Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Replica {
    /// The store that hosts the replica.
    pub store: StoreId,
    /// The store's incarnation; 0 if not yet known.
    pub incarnation: Incarnation,
}

/// The voters and learners of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    /// The revision of the cluster map's target toward which this configuration is a step; 0 for a group's initial
    /// configuration. It never decreases along a log.
    pub revision: u64,
    /// The voters. In a joint configuration, the new voter set.
    pub voters: Vec<Replica>,
    /// Non-voting members, which receive entries but do not count toward a quorum.
    pub learners: Vec<Replica>,
    /// The old voter set of a joint configuration; otherwise empty.
    pub outgoing: Vec<Replica>,
}

impl Configuration {
    /// Returns a configuration with `stores` as its voters, and unknown incarnations.
    pub fn from_voters(stores: &[StoreId]) -> Configuration {
        let voters = stores.iter().map(|&store| Replica { store, incarnation: Incarnation(0) }).collect();
        Configuration { voters, ..Configuration::default() }
    }

    /// Appends the encoded configuration to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for list in [&self.voters, &self.learners, &self.outgoing] {
            out.put_u16(list.len() as u16);
        }
        out.put_u16(0);
        for replica in self.voters.iter().chain(&self.learners).chain(&self.outgoing) {
            out.put_u32(replica.store.node.0);
            out.put_u16(replica.store.store);
            out.put_u16(0);
            out.put_u64(replica.incarnation.0);
        }
        if self.revision > 0 {
            out.put_u64(self.revision);
        }
    }

    /// Decodes a configuration, which must take up all of `bytes` and list at most [`MEMBERS_MAX`] members.
    pub fn decode(bytes: Bytes) -> Result<Configuration, WireError> {
        let mut r = Reader::new(bytes);
        let counts = [r.u16()?, r.u16()?, r.u16()?];
        r.expect_zeros(2)?;
        check_limit("configuration members", counts.iter().map(|&count| usize::from(count)).sum(), MEMBERS_MAX)?;
        let mut lists = [Vec::new(), Vec::new(), Vec::new()];
        for (list, count) in lists.iter_mut().zip(counts) {
            for _ in 0..count {
                let store = StoreId { node: NodeId(r.u32()?), store: r.u16()? };
                r.expect_zeros(2)?;
                list.push(Replica { store, incarnation: Incarnation(r.u64()?) });
            }
        }
        let has_revision = r.remaining() > 0;
        let revision = if has_revision { r.u64()? } else { 0 };
        if has_revision && revision == 0 {
            return Err(WireError::InvalidValue { what: "configuration revision", got: 0 });
        }
        r.finish()?;
        let [voters, learners, outgoing] = lists;
        Ok(Configuration { revision, voters, learners, outgoing })
    }
}
