//! The first message in each direction of a link between two stores (PROTOCOL.md §6.14). It lets both check that the
//! other is no copy of a data directory.

use crate::codec::{Put, Reader, WireError};
use crate::ids::{ReplicaId, ShardId, StoreId};
use crate::ring::encoding::decode_list;
use crate::transaction::encode_list;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The most boots in a [`History`].
pub const BOOTS_MAX: usize = 16;

/// One opening of a store's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Boot {
    /// Random bits, never 0.
    pub id: u32,
    /// The first WAL batch number after those that the boot has recovered.
    pub start: u64,
}

/// The boots that have written the end of a store's WAL. Two copies of a directory differ from their next boot on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The epoch of the reset that has created the directory, or 0.
    pub reset_epoch: u64,
    /// The last 1 to [`BOOTS_MAX`] boots, oldest first.
    pub boots: Vec<Boot>,
    /// The *durable position*: the number of a WAL batch that the last boot has synced.
    pub position: u64,
}

/// A store's admission that it has served from an older copy of its directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// The first position that the copy lacked.
    pub position: u64,
    /// The store's Raft replicas that have been part of a working majority since then.
    pub continued: Vec<(ShardId, ReplicaId)>,
}

/// The body of a [`Kind::Greeting`](crate::frame::Kind::Greeting) message. Addresses appear as their
/// [fingerprints](crate::address::Address::fingerprint).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Greeting {
    /// The epoch of the sender's map.
    pub epoch: u64,
    /// The address that the sender advertises.
    pub address: u32,
    /// The receiver's address in the sender's map, or 0 if that map lacks the receiver.
    pub receiver_address: u32,
    /// The boot of the receiver's store that answers the sender now, or 0.
    pub running_boot: u32,
    /// The last boot of the receiver's store that the sender has accepted since its own start, or 0.
    pub accepted_boot: u32,
    /// Whether the sender's map has the address that the sender advertises.
    pub is_listed: bool,
    /// Whether the sender is starting, and still waits for an answer from `receiver_address`.
    pub is_waiting: bool,
    /// Whether the sender runs no replica, because it awaits its reset.
    pub awaits_reset: bool,
    /// The sender's own history.
    pub history: History,
    /// The histories that the sender has seen: of the receiver, and of the stores that share a shard with both.
    pub seen: Vec<(StoreId, History)>,
    /// The sender's last rollback, if it has gone on serving.
    pub rollback: Option<Rollback>,
}

impl History {
    /// Returns the ID of the last boot.
    pub fn boot(&self) -> u32 {
        self.boots.last().map_or(0, |boot| boot.id)
    }

    /// Returns the first position that the two histories assign to different boots.
    ///
    /// ```
    /// use ringkv_wire::msg::greeting::{Boot, History};
    /// let seen = History { reset_epoch: 0, boots: vec![Boot { id: 7, start: 1 }], position: 50 };
    /// let after = |start| History { boots: vec![seen.boots[0], Boot { id: 9, start }], position: 90, reset_epoch: 0 };
    /// assert_eq!((after(51).fork(&seen), after(40).fork(&seen)), (None, Some(40)));
    /// ```
    pub fn fork(&self, other: &History) -> Option<u64> {
        let boot_at = |history: &History, at: u64| {
            history.boots.iter().rfind(|boot| (boot.start..=history.position).contains(&at)).map(|boot| boot.id)
        };
        let differs = |at: &u64| boot_at(self, *at).zip(boot_at(other, *at)).is_some_and(|(a, b)| a != b);
        let starts = self.boots.iter().chain(&other.boots).map(|boot| boot.start);
        starts.filter(differs).min().filter(|_| self.reset_epoch == other.reset_epoch)
    }

    /// Returns whether this history ends before `other`.
    pub fn is_behind(&self, other: &History) -> bool {
        (self.reset_epoch, self.position) < (other.reset_epoch, other.position)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.reset_epoch);
        out.put_u64(self.position);
        encode_list(&self.boots, out, |boot, out| {
            out.put_u32(boot.id);
            out.put_u64(boot.start);
        });
    }

    fn decode(r: &mut Reader) -> Result<History, WireError> {
        let reset_epoch = r.u64()?;
        let position = r.u64()?;
        let boots = decode_list(r, "boots", 12, |r| Ok(Boot { id: r.u32()?, start: r.u64()? }))?;
        crate::entry::check_limit("boots", boots.len(), BOOTS_MAX)?;
        Ok(History { reset_epoch, boots, position })
    }
}

impl Greeting {
    /// Appends the encoded greeting to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.epoch);
        [self.address, self.receiver_address, self.running_boot, self.accepted_boot]
            .into_iter()
            .for_each(|field| out.put_u32(field));
        out.put(&[self.is_listed, self.is_waiting, self.awaits_reset, self.rollback.is_some()].map(u8::from));
        self.history.encode(out);
        encode_list(&self.seen, out, |(store, history), out| {
            store.encode(out);
            history.encode(out);
        });
        if let Some(Rollback { position, continued }) = &self.rollback {
            out.put_u64(*position);
            encode_list(continued, out, |(shard, replica), out| {
                out.put_u32(shard.0);
                out.put_u64(replica.0);
            });
        }
    }

    /// Decodes a greeting, which must take up all of `body`.
    ///
    /// # Errors
    /// Fails on a wrong length, a flag above 1, or a history with more than [`BOOTS_MAX`] boots.
    pub fn decode(body: Bytes) -> Result<Greeting, WireError> {
        let mut r = Reader::new(body);
        let epoch = r.u64()?;
        let address = r.u32()?;
        let receiver_address = r.u32()?;
        let running_boot = r.u32()?;
        let accepted_boot = r.u32()?;
        let mut flag = || r.variant::<bool>("greeting flag");
        let is_listed = flag()?;
        let is_waiting = flag()?;
        let awaits_reset = flag()?;
        let has_rollback = flag()?;
        let history = History::decode(&mut r)?;
        let seen = decode_list(&mut r, "histories", 26, |r| Ok((StoreId::decode(r)?, History::decode(r)?)))?;
        let replica = |r: &mut Reader| Ok((ShardId(r.u32()?), ReplicaId(r.u64()?)));
        let rollback = match has_rollback {
            true => Some(Rollback { position: r.u64()?, continued: decode_list(&mut r, "replicas", 12, replica)? }),
            false => None,
        };
        r.finish()?;
        Ok(Greeting {
            epoch,
            address,
            receiver_address,
            running_boot,
            accepted_boot,
            is_listed,
            is_waiting,
            awaits_reset,
            history,
            seen,
            rollback,
        })
    }
}
