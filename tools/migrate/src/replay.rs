//! Applies log entries under the rules of session table 1.
//!
//! A log also holds the retries of writes. Without the session table, a retry would undo a later write to its key.

use crate::tables::Key;
use crate::wal::Entry;
use anyhow::{Context, ensure};
use bytes::Bytes;
use ringkv_wire::codec::Reader;
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;

/// The kind of an entry with operations. No other kind changes a key.
const OPERATIONS: u8 = 2;
/// The code of a put. The only other operation is a delete.
const PUT: u8 = 1;
/// How far the expiry of an operation may be ahead of log time.
const EXPIRY_WINDOW_MS: u64 = 120_000;

/// The sessions of a shard, by client ID.
#[derive(Default)]
pub struct Sessions(BTreeMap<[u8; 16], Session>);

#[derive(Default)]
struct Session {
    first_open_sequence: u64,
    highest_expiry_ms: u64,
    /// The expiry of each applied operation, by sequence.
    applied: BTreeMap<u64, u64>,
}

impl Sessions {
    /// Decodes the table from the rows of a tree's internal keyspace. A tree that was never flushed has none.
    pub fn decode(rows: &BTreeMap<Vec<u8>, Bytes>) -> anyhow::Result<Sessions> {
        let mut sessions = Sessions::default();
        let Some(count) = rows.get(&b"sessions"[..]) else { return Ok(sessions) };
        let mut table = Vec::new();
        for number in 0..Reader::new(count.clone()).u32()? {
            let chunk = rows.get(format!("sessions/{number:08}").as_bytes());
            table.extend_from_slice(chunk.context("the session table is incomplete")?);
        }
        let mut r = Reader::new(table.into());
        ensure!(r.u32()? == 1, "the session table does not have version 1");
        let _log_time_ms = r.u64()?;
        for _ in 0..r.u32()? {
            let session = sessions.0.entry(r.layout()?).or_default();
            session.first_open_sequence = r.u64()?;
            session.highest_expiry_ms = r.u64()?;
            for _ in 0..r.u32()? {
                session.applied.insert(r.u64()?, r.u64()?);
                let _version_and_status = r.take(9)?;
            }
        }
        r.finish()?;
        Ok(sessions)
    }

    /// Returns the last write of each key in `entries`, which is `None` for a delete.
    pub fn replay(mut self, entries: &[Entry]) -> anyhow::Result<BTreeMap<Key, Option<Bytes>>> {
        let mut writes = BTreeMap::new();
        for entry in entries.iter().filter(|entry| entry.kind == OPERATIONS) {
            let mut r = Reader::new(entry.body.clone());
            let session = self.0.entry(r.layout()?).or_default();
            if session.highest_expiry_ms <= entry.log_time_ms {
                *session = Session::default();
            }
            session.first_open_sequence = session.first_open_sequence.max(r.u64()?);
            let operations = r.u32()?;
            r.expect_zeros(4)?;
            for _ in 0..operations {
                let sequence = r.u64()?;
                let expiry_ms = r.u64()?;
                let keyspace = KeyspaceId(r.u32()?);
                let is_put = r.u8()? == PUT;
                r.expect_zeros(1)?;
                let key_bytes = r.u16()?;
                let value_bytes = r.u32()?;
                r.expect_zeros(4)?;
                let key = r.take(key_bytes.into())?;
                let value = r.take(value_bytes as usize)?;
                if session.admit(sequence, expiry_ms, entry.log_time_ms) {
                    writes.insert((keyspace, key.to_vec()), is_put.then_some(value));
                }
            }
            r.finish()?;
        }
        Ok(writes)
    }
}

impl Session {
    /// Returns whether an operation takes effect at the log time `now_ms`, and records it if so.
    fn admit(&mut self, sequence: u64, expiry_ms: u64, now_ms: u64) -> bool {
        let is_retry = self.applied.get(&sequence).is_some_and(|&known_ms| known_ms > now_ms);
        let is_timely = expiry_ms > now_ms && expiry_ms - now_ms <= EXPIRY_WINDOW_MS;
        if sequence < self.first_open_sequence || is_retry || !is_timely {
            return false;
        }
        self.applied.insert(sequence, expiry_ms);
        self.highest_expiry_ms = self.highest_expiry_ms.max(expiry_ms);
        true
    }
}
