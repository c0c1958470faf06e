//! The membership configuration of a Raft group (PROTOCOL.md §5; Raft §6).

use crate::codec::{Put, Reader, WireError};
use crate::entry::check_limit;
use crate::ids::{MemberId, ReplicaId, StoreId};
use bytes::Bytes;

/// Maximum total length of a configuration's three lists. It keeps an encoded configuration within 4,096 bytes.
pub const MEMBERS_MAX: usize = 255;

/// The voters and learners of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    /// The revision of the cluster map's target toward which this configuration is a step; 0 for a group's initial
    /// configuration. It never decreases along a log.
    pub revision: u64,
    /// The voters. In a joint configuration, the new voter set.
    pub voters: Vec<MemberId>,
    /// Non-voting members, which receive entries but do not count toward a quorum.
    pub learners: Vec<MemberId>,
    /// The old voter set of a joint configuration; otherwise empty.
    pub outgoing: Vec<MemberId>,
}

impl Configuration {
    /// Returns a configuration with these voters, no learners and revision 0.
    pub fn from_voters(voters: &[MemberId]) -> Configuration {
        Configuration { voters: voters.to_vec(), ..Configuration::default() }
    }

    /// Appends the encoded configuration to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for list in [&self.voters, &self.learners, &self.outgoing] {
            out.put_u16(list.len() as u16);
        }
        out.put_u16(0);
        out.put_u64(self.revision);
        for member in self.voters.iter().chain(&self.learners).chain(&self.outgoing) {
            member.store.encode(out);
            out.put_u16(0);
            out.put_u64(member.replica.0);
        }
    }

    /// Decodes a configuration, which must take up all of `bytes` and list at most [`MEMBERS_MAX`] members.
    pub fn decode(bytes: Bytes) -> Result<Configuration, WireError> {
        let mut r = Reader::new(bytes);
        let counts = [r.u16()?, r.u16()?, r.u16()?];
        r.expect_zeros(2)?;
        let revision = r.u64()?;
        check_limit("configuration members", counts.iter().map(|&count| usize::from(count)).sum(), MEMBERS_MAX)?;
        let mut lists = [Vec::new(), Vec::new(), Vec::new()];
        for (list, count) in lists.iter_mut().zip(counts) {
            for _ in 0..count {
                let store = StoreId::decode(&mut r)?;
                r.expect_zeros(2)?;
                list.push(MemberId { store, replica: ReplicaId(r.u64()?) });
            }
        }
        r.finish()?;
        let [voters, learners, outgoing] = lists;
        Ok(Configuration { revision, voters, learners, outgoing })
    }
}
