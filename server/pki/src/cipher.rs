//! Authenticated encryption of gossip datagrams, with protection against replay (`wire/PROTOCOL.md` §9.1).
//!
//! A process draws a random sender ID, and derives its AES-256-GCM key from that and the cluster's gossip key. The
//! nonce is a timestamp that rises with each datagram, so no nonce repeats under one key. A receiver accepts only
//! recent timestamps, and from each sender only rising ones.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hmac;
use std::collections::BTreeMap;

/// The size of the sender ID and the timestamp, which precede the ciphertext.
const HEADER_BYTES: usize = 16;
/// The header and the authentication tag. The largest datagram then just fits the minimum IPv6 MTU.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + 16;
/// The largest accepted difference between a timestamp and the receiver's wall clock.
const SKEW_MAX_US: u64 = 600_000_000;
/// How far a sender's timestamp may be ahead of its own clock, which was set back, before it takes a new ID.
const AHEAD_MAX_US: u64 = 1_000_000;
/// Maximum number of senders that are remembered. Only a holder of the key can add one.
const SENDERS_MAX: usize = 1 << 16;

/// The reason why a datagram is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// No current key of the cluster has produced it.
    Forged,
    /// It is authentic, but its timestamp is more than 10 minutes away.
    Stale,
    /// It is authentic, but not newer than an earlier datagram of its sender. The network may have reordered the two.
    Replayed,
}

/// One node's state as a sender and as a receiver. Time and randomness are arguments.
#[derive(Default)]
pub struct Cipher {
    /// This process's ID and last timestamp, once it has sent a datagram.
    own: Option<(u64, u64)>,
    /// The last accepted timestamp of each sender.
    newest_us: BTreeMap<u64, u64>,
}

impl Cipher {
    /// Returns the datagram that carries `plaintext`, or `None` if that is too long for AES-GCM.
    pub fn encrypt(&mut self, key: &[u8; 32], wall_us: u64, random: u64, plaintext: &[u8]) -> Option<Vec<u8>> {
        let (sender, time_us) = *self.own.insert(match self.own {
            Some((sender, last_us)) if last_us.saturating_sub(wall_us) < AHEAD_MAX_US => {
                (sender, wall_us.max(last_us.checked_add(1)?))
            }
            _ => (random, wall_us),
        });
        let mut body = plaintext.to_vec();
        sender_key(key, sender)?.seal_in_place_append_tag(nonce(time_us), Aad::empty(), &mut body).ok()?;
        Some([&sender.to_le_bytes()[..], &time_us.to_le_bytes(), &body].concat())
    }

    /// Returns the plaintext of `datagram`, if one of `keys` has produced it and it is new.
    pub fn decrypt(&mut self, keys: &[[u8; 32]], wall_us: u64, datagram: &[u8]) -> Result<Vec<u8>, Rejection> {
        let (sender, rest) = datagram.split_first_chunk().ok_or(Rejection::Forged)?;
        let (time_us, body) = rest.split_first_chunk().ok_or(Rejection::Forged)?;
        let sender = u64::from_le_bytes(*sender);
        let time_us = u64::from_le_bytes(*time_us);
        let open = |key| {
            let mut body = body.to_vec();
            Some(sender_key(key, sender)?.open_in_place(nonce(time_us), Aad::empty(), &mut body).ok()?.to_vec())
        };
        let plaintext = keys.iter().find_map(open).ok_or(Rejection::Forged)?;
        let is_recent = |time_us: u64| time_us.abs_diff(wall_us) <= SKEW_MAX_US;
        match self.newest_us.get(&sender) {
            _ if !is_recent(time_us) => return Err(Rejection::Stale),
            Some(&newest_us) if time_us <= newest_us => return Err(Rejection::Replayed),
            Some(_) => {}
            None => self.newest_us.retain(|_, &mut newest_us| is_recent(newest_us)),
        }
        if self.newest_us.len() >= SENDERS_MAX {
            self.newest_us.pop_first();
        }
        self.newest_us.insert(sender, time_us);
        Ok(plaintext)
    }
}

fn sender_key(key: &[u8; 32], sender: u64) -> Option<LessSafeKey> {
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &sender.to_le_bytes());
    UnboundKey::new(&AES_256_GCM, derived.as_ref()).ok().map(LessSafeKey::new)
}

fn nonce(time_us: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&time_us.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_US: u64 = 1 << 50;
    const KEYS: [[u8; 32]; 2] = [[1; 32], [2; 32]];

    #[test]
    fn changed_truncated_and_foreign_datagrams_are_forged() {
        let datagram = Cipher::default().encrypt(&KEYS[1], NOW_US, 7, b"heartbeat").unwrap();
        assert!(datagram.len() == 9 + OVERHEAD_BYTES && !datagram.windows(5).any(|bytes| bytes == b"heart"));
        let mut receiver = Cipher::default();
        for at in 0..datagram.len() {
            let mut changed = datagram.clone();
            changed[at] ^= 1;
            assert_eq!(receiver.decrypt(&KEYS, NOW_US, &changed), Err(Rejection::Forged));
            assert_eq!(receiver.decrypt(&KEYS, NOW_US, &datagram[..at]), Err(Rejection::Forged));
        }
        assert_eq!(receiver.decrypt(&KEYS[..1], NOW_US, &datagram), Err(Rejection::Forged));
        assert_eq!(receiver.decrypt(&KEYS, NOW_US, &datagram).unwrap(), b"heartbeat");
    }

    #[test]
    fn replay_is_rejected_also_after_a_restart_of_the_receiver() {
        let mut sender = Cipher::default();
        let mut receiver = Cipher::default();
        let datagrams = [(); 2].map(|()| sender.encrypt(&KEYS[0], NOW_US, 7, b"same").unwrap());
        assert_ne!(datagrams[0][HEADER_BYTES..], datagrams[1][HEADER_BYTES..], "a nonce must not repeat");
        let outcomes = [0, 1, 1, 0].map(|at| receiver.decrypt(&KEYS, NOW_US, &datagrams[at]).err());
        assert_eq!(outcomes, [None, None, Some(Rejection::Replayed), Some(Rejection::Replayed)]);
        assert_eq!(Cipher::default().decrypt(&KEYS, NOW_US + SKEW_MAX_US + 1, &datagrams[0]), Err(Rejection::Stale));
    }

    #[test]
    fn sender_is_heard_after_its_clock_was_set_back() {
        let mut sender = Cipher::default();
        let mut receiver = Cipher::default();
        for (random, wall_us) in [(1, NOW_US + SKEW_MAX_US), (2, NOW_US), (3, NOW_US - 5)] {
            let datagram = sender.encrypt(&KEYS[0], wall_us, random, b"").unwrap();
            assert!(receiver.decrypt(&KEYS, NOW_US, &datagram).is_ok());
        }
        assert_eq!(sender.own, Some((2, NOW_US + 1)));
    }
}
