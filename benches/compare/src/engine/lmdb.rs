//! LMDB, by heed. It has no log: a put that is not synced is a transaction of its own with `MDB_NOSYNC` and
//! `MDB_WRITEMAP`, which leaves it in pages that the kernel owns, as a log's write call does: the process may be killed,
//! the machine may not (and where it dies, LMDB may lose all, a log only its end). A batch of the synced row is a
//! transaction with LMDB's own settings, flushed when it is committed.

use super::{KvEngine, WriteCounters};
use crate::data::Key;
use crate::error::EngineError;
use crate::trial::Trial;
use crate::workload::Workload;
use heed::types::Bytes;
use heed::{CommitOrAbort, Database, Env, EnvFlags, EnvOpenOptions, RoTxn, WithoutTls};
use std::ops::Bound;

struct Lmdb {
    env: Env<WithoutTls>,
    entries: Database<'static, Bytes, Bytes>,
    /// What reads see: begun by the first after a write, so that each sees what was written before it.
    read_txn: Option<RoTxn<'static, WithoutTls>>,
}

/// Opens it; its cache is the page cache, and cannot be bounded.
pub fn open(trial: &Trial) -> Result<Box<dyn KvEngine>, EngineError> {
    let mut options = EnvOpenOptions::new().read_txn_without_tls();
    options.map_size(map_bytes(trial.live_bytes()));
    let flags = match trial.row {
        Workload::Synced => EnvFlags::empty(),
        // What its manual says of random reads of more than there is memory for.
        Workload::GetDisk => EnvFlags::NO_READ_AHEAD,
        _ => EnvFlags::NO_SYNC | EnvFlags::WRITE_MAP,
    };
    // SAFETY: the flags give up durability and what protects the file from stray writes of this process; the file is
    // made, used and deleted by this program alone, and nobody else opens it while it is mapped.
    let env = unsafe { options.flags(flags).open(&trial.dir) }?;
    let entries = env.create_databases_and_commit(env.write_txn()?, |creator, txn| {
        creator.create_database(txn, None).map(CommitOrAbort::<_, ()>::Commit)
    })?;
    let entries = entries.unwrap_commit();
    Ok(Box::new(Lmdb { env, entries, read_txn: None }))
}

/// Room enough, in whole pages: pages half full, old ones beside new ones.
fn map_bytes(live_bytes: u64) -> usize {
    ((live_bytes * 6 + (1 << 30)) as usize).next_multiple_of(1 << 20)
}

fn reading<'a>(
    env: &Env<WithoutTls>,
    slot: &'a mut Option<RoTxn<'static, WithoutTls>>,
) -> Result<&'a RoTxn<'static, WithoutTls>, EngineError> {
    let txn = match slot.take() {
        Some(txn) => txn,
        None => env.clone().static_read_txn()?,
    };
    Ok(slot.insert(txn))
}

impl KvEngine for Lmdb {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        self.read_txn = None;
        let mut txn = self.env.write_txn()?;
        self.entries.put(&mut txn, key, value)?;
        Ok(txn.commit()?)
    }

    fn put_synced(&mut self, entries: &[(Key, &[u8])]) -> Result<(), EngineError> {
        self.read_txn = None;
        let mut txn = self.env.write_txn()?;
        for (key, value) in entries {
            self.entries.put(&mut txn, key, value)?;
        }
        Ok(txn.commit()?)
    }

    fn get(&mut self, key: &[u8], on_value: &mut dyn FnMut(&[u8])) -> Result<(), EngineError> {
        let reading = reading(&self.env, &mut self.read_txn)?;
        if let Some(value) = self.entries.get(reading, key)? {
            on_value(value);
        }
        Ok(())
    }

    fn scan(&mut self, from: &[u8], limit: usize, on_entry: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), EngineError> {
        let reading = reading(&self.env, &mut self.read_txn)?;
        let range = (Bound::Included(from), Bound::Unbounded);
        for entry in self.entries.range(reading, &range)?.take(limit) {
            let (key, value) = entry?;
            on_entry(key, value);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), EngineError> {
        Ok(self.env.force_sync()?)
    }

    fn close(self: Box<Self>) -> Result<WriteCounters, EngineError> {
        let Lmdb { env, entries: _, read_txn } = *self;
        drop(read_txn);
        env.prepare_for_closing().wait();
        Ok(WriteCounters::default())
    }
}
