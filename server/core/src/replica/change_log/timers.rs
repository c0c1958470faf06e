//! The index of the TTLs in a watched keyspace, which is stored beside its change log (`storage/FORMAT.md` §5.1).
//!
//! A write with a TTL adds a *timer*, and timers sort by their expiry. It also sets its key's *current timer*, which
//! any other write removes. A timer that is still current when it is due stands for an expiry. No write has to read,
//! because a [sweep](super::sweep) deletes the timers that were replaced.

use super::ChangeLog;
use bytes::Bytes;
use ringkv_wire::msg::watch::{Timer, key_digest};

/// The first byte of the key of a current timer. That of a change record is the highest byte of an epoch.
pub(super) const CURRENT: u8 = 0xfe;
/// The first byte of the key of a timer.
const TIMER: u8 = 0xff;
/// The length of the value of a current timer.
pub const CURRENT_BYTES: usize = 16;

/// Returns the lower bound of the keys of the timers from `expiry_ms` on. No other rows follow the timers.
pub fn timers_from(expiry_ms: u64) -> Vec<u8> {
    [&[TIMER][..], &expiry_ms.to_be_bytes()].concat()
}

/// Returns the key of a timer. Its value is `key`.
pub fn timer_key(key: &[u8], expiry_ms: u64) -> Vec<u8> {
    [&[TIMER][..], &expiry_ms.to_be_bytes(), &key_digest(key)].concat()
}

/// Returns the expiry in a [`timer_key`].
pub fn expiry_of(timer_key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(*timer_key.strip_prefix(&[TIMER])?.first_chunk()?))
}

/// Returns the key of the current timer of `key`.
pub fn current_key(key: &[u8]) -> [u8; 17] {
    let mut current = [CURRENT; 17];
    current[1..].copy_from_slice(&key_digest(key));
    current
}

/// Returns the value of a current timer. It names the log, because no write removes it while the recording is off.
pub fn current_value(log: ChangeLog, expiry_ms: u64) -> Bytes {
    [expiry_ms.to_le_bytes(), log.setting.since_epoch.to_le_bytes()].concat().into()
}

/// Returns the expiry in a [`current_value`].
pub fn current_expiry(current_value: &[u8]) -> Option<u64> {
    current_value.first_chunk().copied().map(u64::from_le_bytes)
}

/// Returns whether a [`current_value`] refers to `timer`, and `log` has recorded the write that set it.
pub fn is_recorded(log: Option<ChangeLog>, timer: &Timer, value: &[u8]) -> bool {
    log.is_some_and(|log| current_value(log, timer.expiry_ms) == value)
}

/// Returns whether a [`current_value`] of any log refers to `timer`.
pub fn is_current(timer: &Timer, current_value: &[u8]) -> bool {
    current_expiry(current_value) == Some(timer.expiry_ms)
}
