//! Range scans.

use crate::Db;
use crate::background::unix_time_ms;
use crate::blocking_disk::block_on;
use crate::error::Error;
use crate::super_version::{DbIter, SuperVersion};
use bytes::{Bytes, BytesMut};
use ringkv_storage::internals::SkipMeter;
use ringkv_storage::key::{Direction, KeyRange, NEVER_MS};
use std::sync::Arc;

/// Minimum allocation size of the buffer that holds copied items.
const COPY_BUFFER_BYTES: usize = 4096;

/// A borrowed key and value.
pub type Entry<'r> = (&'r [u8], &'r [u8]);

/// An iterator over a tree's keys and values, in key order, as of its creation.
///
/// The [`Iterator`] implementation yields copies, so a retained item keeps little other memory alive.
/// [`Range::next_borrowed`] avoids the copy. The range ends after an error. While it lives, it keeps its memtables in
/// memory and its tables on disk.
pub struct Range {
    db: Db,
    view: Arc<SuperVersion>,
    version: u64,
    key_range: Arc<KeyRange>,
    direction: Direction,
    iter: Option<DbIter>,
    now_ms: u64,
    /// Consecutive items share this buffer, which avoids one allocation per item.
    copy_buffer: BytesMut,
    meter: SkipMeter,
    done: bool,
}

impl Range {
    pub(crate) fn new(db: Db, (view, version): (Arc<SuperVersion>, u64), key_range: KeyRange) -> Range {
        let now_ms = unix_time_ms();
        let key_range = Arc::new(key_range);
        Range {
            db,
            view,
            version,
            key_range,
            direction: Direction::Forward,
            iter: None,
            now_ms,
            copy_buffer: BytesMut::new(),
            meter: SkipMeter::default(),
            done: false,
        }
    }

    /// Reverses the direction, so that iteration goes from the last key to the first.
    ///
    /// # Panics
    /// If iteration has already started.
    pub fn reverse(mut self) -> Range {
        assert!(self.iter.is_none(), "cannot reverse a range after iteration has started");
        self.direction = Direction::Reverse;
        self
    }

    /// Returns the next key and value without copying them, or `None` at the end.
    ///
    /// # Errors
    /// [`Error::TreeRemoved`] if the tree was removed before the range was created. [`Error::Storage`] if a table is
    /// unreadable or corrupt. The range ends after an error.
    pub fn next_borrowed(&mut self) -> Result<Option<Entry<'_>>, Error> {
        if !self.advance_fused()? {
            return Ok(None);
        }
        let entry = self.iter.as_ref().and_then(|iter| iter.current());
        Ok(entry.and_then(|entry| Some((entry.key.1, entry.record.value?))))
    }

    /// Advances to the next key with a live value. Returns false at the end and on every call after an error.
    fn advance_fused(&mut self) -> Result<bool, Error> {
        if !self.done {
            self.done = true;
            self.done = !self.advance()?;
            if let Some(skipped) = self.meter.finish_step() {
                self.db.core().record_skips(&self.view.active, skipped);
            }
        }
        Ok(!self.done)
    }

    fn advance(&mut self) -> Result<bool, Error> {
        let iter = match &mut self.iter {
            Some(iter) => iter,
            none => {
                none.insert(self.view.iter(&self.db.core().cache, &self.key_range, self.direction, self.version)?)
            }
        };
        while match iter.try_next() {
            Some(any) => any,
            None => block_on(iter.next())?,
        } {
            let is_live = iter.has_value(self.now_ms);
            iter.meter_skips(&mut self.meter, is_live, NEVER_MS);
            if is_live {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn next_owned(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        let mut buffer = std::mem::take(&mut self.copy_buffer);
        let item = self.next_borrowed()?.map(|(key, value)| {
            let bytes = key.len() + value.len();
            if buffer.capacity() < bytes {
                buffer = BytesMut::with_capacity(COPY_BUFFER_BYTES.max(bytes));
            }
            [key, value].map(|part| {
                buffer.extend_from_slice(part);
                buffer.split().freeze()
            })
        });
        self.copy_buffer = buffer;
        Ok(item.map(|[key, value]| (key, value)))
    }
}

impl Iterator for Range {
    type Item = Result<(Bytes, Bytes), Error>;

    fn next(&mut self) -> Option<Result<(Bytes, Bytes), Error>> {
        self.next_owned().transpose()
    }
}

impl std::fmt::Debug for Range {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Range of {:?}", self.db)
    }
}
