//! The heartbeat between two stores that share a shard (PROTOCOL.md §6.13). Raft's safety needs none of it.

use crate::codec::{Put, Reader, WireError};
use crate::entry::check_limit;
use crate::ids::ShardId;
use crate::ring::encoding::decode_list;
use crate::transaction::encode_list;
use bytes::Bytes;

/// The size of a padded link probe. It exceeds a jumbo frame, so it fails on every path with a wrong MTU.
pub const PADDED_PROBE_BYTES: usize = 10 << 10;
/// The most shards in [`StoreState::unable`], and in [`StoreState::remote`].
pub const UNABLE_SHARDS_MAX: usize = 1024;

/// How well a replica would lead its shard. The best priority comes first, and so is the smallest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, zerocopy::TryFromBytes)]
#[repr(u8)]
pub enum Priority {
    /// The replica has no problem.
    #[default]
    Fit,
    /// The store is much slower than its peers.
    Slow,
    /// The operator has turned off the leaders of the node.
    Evicted,
    /// The store lacks disk space.
    LowSpace,
    /// The replica cannot write, read or replicate, or its store is stopping.
    Unable,
}

/// The part of a heartbeat that is the same for all peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreState {
    /// The recent duration of the store's WAL writes, including one that has not ended.
    pub sync_ns: u64,
    /// The time that the store's disk, CPU and network would add to a write that it leads.
    pub delay_ns: u64,
    /// The priority of all replicas but those in `unable`.
    pub priority: Priority,
    /// The store was slow or stalled recently, so leaders do not return to it yet.
    pub is_demoted: bool,
    /// The store has no space for writes that add data.
    pub is_low_on_space: bool,
    /// A follower of the store lacks entries. The peers keep their logs, because they may lead next.
    pub retains_log: bool,
    /// The shards whose replicas on the store have [`Priority::Unable`].
    pub unable: Vec<ShardId>,
    /// The shards whose replicas on the store would yield as leaders, because their majority needs a very slow link or
    /// a faulty disk. The list is sent only with [`StoreHeartbeat::machine_ns`].
    pub remote: Vec<ShardId>,
}

impl StoreState {
    /// Returns the priority of the store's replica of `shard`.
    pub fn priority_of(&self, shard: ShardId) -> Priority {
        if self.unable.contains(&shard) { Priority::Unable } else { self.priority }
    }

    /// Returns whether `shard` is in [`StoreState::remote`]. A full list counts for all shards.
    pub fn is_remote(&self, shard: ShardId) -> bool {
        self.remote.len() == UNABLE_SHARDS_MAX || self.remote.contains(&shard)
    }
}

/// The body of a [`Kind::Heartbeat`](crate::frame::Kind::Heartbeat) message on a control link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreHeartbeat {
    /// The sender's boot clock.
    pub sent_ns: u64,
    /// The receiver's last `sent_ns` plus the time for which the sender has held it, or 0 without a recent one.
    pub echo_ns: u64,
    /// The sender's steady clock, in ms since the Unix epoch.
    pub wall_ms: u64,
    /// The sender's [durable position](super::greeting::History::position), or 0 until its boot has served.
    pub position: u64,
    /// A link from the receiver to the sender has stalled. The receiver must pad its probes.
    pub is_link_stalled: bool,
    /// A voter on the receiver is not current in a shard that the sender leads.
    pub is_behind: bool,
    /// The sender's state.
    pub state: StoreState,
    /// The commit time that the sender has measured with its peers. A store of release 0.3 omits it until its own map
    /// has version 12.
    pub commit_ns: Option<u64>,
    /// The part of the sender's delay that its disk and CPU cause. It follows `commit_ns`, from version 13 on.
    pub machine_ns: Option<u64>,
}

impl StoreHeartbeat {
    /// Appends the encoded heartbeat to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let state = &self.state;
        [self.sent_ns, self.echo_ns, state.sync_ns, state.delay_ns].into_iter().for_each(|ns| out.put_u64(ns));
        out.put_u8(state.priority as u8);
        let flags = [self.is_link_stalled, self.is_behind, state.is_demoted, state.is_low_on_space, state.retains_log];
        out.put(&flags.map(u8::from));
        encode_list(&state.unable, out, |shard, out| out.put_u32(shard.0));
        out.put_u64(self.wall_ms);
        out.put_u64(self.position);
        self.commit_ns.into_iter().chain(self.machine_ns).for_each(|ns| out.put_u64(ns));
        if self.machine_ns.is_some() {
            encode_list(&state.remote, out, |shard, out| out.put_u32(shard.0));
        }
    }

    /// Decodes a heartbeat, which must take up all of `body`.
    ///
    /// # Errors
    /// Fails on a wrong length, an unknown priority, a flag above 1, or more than [`UNABLE_SHARDS_MAX`] shards.
    pub fn decode(body: Bytes) -> Result<StoreHeartbeat, WireError> {
        let mut r = Reader::new(body);
        let sent_ns = r.u64()?;
        let echo_ns = r.u64()?;
        let sync_ns = r.u64()?;
        let delay_ns = r.u64()?;
        let priority = r.variant("priority")?;
        let mut flag = || r.variant::<bool>("heartbeat flag");
        let is_link_stalled = flag()?;
        let is_behind = flag()?;
        let is_demoted = flag()?;
        let is_low_on_space = flag()?;
        let retains_log = flag()?;
        let unable = decode_shards(&mut r)?;
        let wall_ms = r.u64()?;
        let position = r.u64()?;
        let commit_ns = (r.remaining() > 0).then(|| r.u64()).transpose()?;
        let machine_ns = (r.remaining() > 0).then(|| r.u64()).transpose()?;
        let remote = if machine_ns.is_some() { decode_shards(&mut r)? } else { Vec::new() };
        r.finish()?;
        let state =
            StoreState { sync_ns, delay_ns, priority, is_demoted, is_low_on_space, retains_log, unable, remote };
        Ok(StoreHeartbeat {
            sent_ns,
            echo_ns,
            wall_ms,
            position,
            is_link_stalled,
            is_behind,
            state,
            commit_ns,
            machine_ns,
        })
    }
}

fn decode_shards(r: &mut Reader) -> Result<Vec<ShardId>, WireError> {
    let shards = decode_list(r, "heartbeat shards", 4, |r| r.u32().map(ShardId))?;
    check_limit("heartbeat shards", shards.len(), UNABLE_SHARDS_MAX)?;
    Ok(shards)
}
