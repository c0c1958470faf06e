//! Atomic write batches.

use crate::error::Error;
use crate::journal::{BATCH_BYTES_MAX, Op, batch_bytes};
use crate::tree::{check_size, check_write, expiry_ms};
use crate::{Db, Tree};
use ringkv_storage::key::NEVER_MS;
use ringkv_wire::ids::KeyspaceId;
use std::time::Duration;

/// A set of writes to any trees of one database, which [`Db::write`] applies atomically.
///
/// If a key is written twice, the later write wins. An invalid key or value size is reported by [`Db::write`].
#[derive(Debug)]
pub struct Batch {
    db: Db,
    /// All keys and values, concatenated.
    bytes: Vec<u8>,
    entries: Vec<BatchOp>,
    /// The first size error, which is returned when the batch is written.
    first_error: Option<Error>,
}

#[derive(Clone, Copy, Debug)]
struct BatchOp {
    keyspace: KeyspaceId,
    /// Offsets in `Batch::bytes`: key start, key end (which is the value start), and value end.
    offsets: [usize; 3],
    is_delete: bool,
    expiry_ms: u64,
}

impl Batch {
    pub(crate) fn new(db: Db) -> Batch {
        Batch { db, bytes: Vec::new(), entries: Vec::new(), first_error: None }
    }

    /// Adds a write that sets `key` to `value`.
    ///
    /// # Panics
    /// If `tree` belongs to another database.
    pub fn put(&mut self, tree: &Tree, key: &[u8], value: &[u8]) {
        self.add(tree, key, Some(value), NEVER_MS);
    }

    /// Adds a write whose value expires `ttl` after this call. See [`Tree::put_with_ttl`].
    ///
    /// # Panics
    /// If `tree` belongs to another database.
    pub fn put_with_ttl(&mut self, tree: &Tree, key: &[u8], value: &[u8], ttl: Duration) {
        self.add(tree, key, Some(value), expiry_ms(ttl));
    }

    /// Adds a deletion of `key`.
    ///
    /// # Panics
    /// If `tree` belongs to another database.
    pub fn delete(&mut self, tree: &Tree, key: &[u8]) {
        self.add(tree, key, None, NEVER_MS);
    }

    /// Returns the number of writes in the batch.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the batch has no writes.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn add(&mut self, tree: &Tree, key: &[u8], value: Option<&[u8]>, expiry_ms: u64) {
        assert!(tree.belongs_to(&self.db), "a batch can only write to trees of its own database");
        let error = check_write(key, value).err();
        self.first_error = self.first_error.take().or(error);
        let from = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value.unwrap_or(&[]));
        let offsets = [from, from + key.len(), self.bytes.len()];
        self.entries.push(BatchOp { keyspace: tree.keyspace(), offsets, is_delete: value.is_none(), expiry_ms });
    }

    /// Checks the size limits and returns the writes as journal operations.
    pub(crate) fn ops(&self, db: &Db) -> Result<Vec<Op<'_>>, Error> {
        assert!(std::sync::Arc::ptr_eq(&self.db.0, &db.0), "a batch can only be written to its own database");
        if let Some(error) = &self.first_error {
            return Err(error.clone());
        }
        let op = |entry: &BatchOp| {
            let [from, middle, end] = entry.offsets;
            let value = (!entry.is_delete).then(|| &self.bytes[middle..end]);
            Op { keyspace: entry.keyspace, key: &self.bytes[from..middle], value, expiry_ms: entry.expiry_ms }
        };
        let ops: Vec<Op<'_>> = self.entries.iter().map(op).collect();
        check_size("batch", batch_bytes(&ops) as usize, 0, BATCH_BYTES_MAX as usize)?;
        Ok(ops)
    }
}
