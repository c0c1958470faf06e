//! Adapter for LMDB, through the `heed` crate.
//!
//! LMDB has no WAL. An unsynced put is its own transaction with `MDB_NOSYNC` and `MDB_WRITEMAP`. This leaves the data
//! in the page cache, like an unsynced WAL write, so it survives a process crash. After a power failure LMDB may lose
//! the whole database, whereas a WAL loses only its tail. A synced batch is one transaction with the default flags, so
//! LMDB syncs it before returning.

#![expect(unsafe_code, reason = "LMDB maps its file")]

use super::{KvEngine, WriteCounters};
use crate::compare::trial::Trial;
use crate::compare::workload::Workload;
use crate::data::Key;
use anyhow::Result;
use heed::types::Bytes;
use heed::{CommitOrAbort, Database, Env, EnvFlags, EnvOpenOptions, RoTxn, WithoutTls};
use std::ops::Bound;

struct Lmdb {
    env: Env<WithoutTls>,
    entries: Database<'static, Bytes, Bytes>,
    /// The cached read transaction. A write drops it and the next read starts a new one, so reads see all earlier
    /// writes.
    read_txn: Option<RoTxn<'static, WithoutTls>>,
}

/// Opens LMDB. The trial's cache size does not apply, because LMDB uses the page cache and cannot limit it.
pub fn open(trial: &Trial) -> Result<Box<dyn KvEngine>> {
    let mut options = EnvOpenOptions::new().read_txn_without_tls();
    options.map_size(map_bytes(trial.live_bytes()));
    let flags = match trial.workload {
        Workload::Synced => EnvFlags::empty(),
        // The LMDB manual recommends this flag for random reads of a database that is larger than memory.
        Workload::GetDisk => EnvFlags::NO_READ_AHEAD,
        _ => EnvFlags::NO_SYNC | EnvFlags::WRITE_MAP,
    };
    // SAFETY: The flags only give up durability and the protection of the file from stray writes by this process. This
    // program alone creates, uses and deletes the file, and no other process opens it while it is mapped.
    let env = unsafe { options.flags(flags).open(&trial.dir) }?;
    let entries = env.create_databases_and_commit(env.write_txn()?, |creator, txn| {
        creator.create_database(txn, None).map(CommitOrAbort::<_, ()>::Commit)
    })?;
    let entries = entries.unwrap_commit();
    Ok(Box::new(Lmdb { env, entries, read_txn: None }))
}

/// Returns a page-aligned map size that allows for half-full pages and for old copy-on-write versions.
fn map_bytes(live_bytes: u64) -> usize {
    ((live_bytes * 6 + (1 << 30)) as usize).next_multiple_of(1 << 20)
}

/// Returns the read transaction cached in `slot`, starting one if there is none.
fn cached_read_txn<'a>(
    env: &Env<WithoutTls>,
    slot: &'a mut Option<RoTxn<'static, WithoutTls>>,
) -> Result<&'a RoTxn<'static, WithoutTls>> {
    let txn = match slot.take() {
        Some(txn) => txn,
        None => env.clone().static_read_txn()?,
    };
    Ok(slot.insert(txn))
}

impl KvEngine for Lmdb {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.read_txn = None;
        let mut txn = self.env.write_txn()?;
        self.entries.put(&mut txn, key, value)?;
        Ok(txn.commit()?)
    }

    fn put_synced(&mut self, entries: &[(Key, &[u8])]) -> Result<()> {
        self.read_txn = None;
        let mut txn = self.env.write_txn()?;
        for (key, value) in entries {
            self.entries.put(&mut txn, key, value)?;
        }
        Ok(txn.commit()?)
    }

    fn get(&mut self, key: &[u8], on_value: &mut dyn FnMut(&[u8])) -> Result<()> {
        let txn = cached_read_txn(&self.env, &mut self.read_txn)?;
        if let Some(value) = self.entries.get(txn, key)? {
            on_value(value);
        }
        Ok(())
    }

    fn scan(&mut self, from: &[u8], limit: usize, on_entry: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        let txn = cached_read_txn(&self.env, &mut self.read_txn)?;
        let range = (Bound::Included(from), Bound::Unbounded);
        for entry in self.entries.range(txn, &range)?.take(limit) {
            let (key, value) = entry?;
            on_entry(key, value);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        Ok(self.env.force_sync()?)
    }

    fn close(self: Box<Self>) -> Result<WriteCounters> {
        let Lmdb { env, entries: _, read_txn } = *self;
        drop(read_txn);
        env.prepare_for_closing().wait();
        Ok(WriteCounters::default())
    }
}
