//! Walking keys in their order.

use crate::db::Db;
use crate::db::blocking_disk::block_on;
use crate::db::error::Error;
use crate::db::super_version::{DbIter, SuperVersion};
use crate::key::{Direction, KeyRange};
use bytes::{Bytes, BytesMut};
use std::sync::Arc;

/// Memory for items that is made at once, bytes.
const COPY_BUFFER_BYTES: usize = 4096;

/// A key and its value, where they stand.
pub type Entry<'r> = (&'r [u8], &'r [u8]);

/// Keys and values of a tree, in order, as they were when it was made.
///
/// It is an iterator of copies: a few that are kept for long keep little else in memory. After an error it ends. [`Range::step`] shows the
/// same without copying it. It keeps what it looks at in memory and on the disk as long as it lives.
pub struct Range {
    db: Db,
    view: Arc<SuperVersion>,
    version: u64,
    key_range: Arc<KeyRange>,
    direction: Direction,
    iter: Option<DbIter>,
    now_ms: u64,
    /// Items are copied one behind the other: each by itself would be an allocation.
    copy_buffer: BytesMut,
    done: bool,
}

impl Range {
    pub(super) fn new(db: Db, (view, version): (Arc<SuperVersion>, u64), key_range: KeyRange) -> Range {
        let (now_ms, key_range) = (db.core().options.now_ms(), Arc::new(key_range));
        Range {
            db,
            view,
            version,
            key_range,
            direction: Direction::Forward,
            iter: None,
            now_ms,
            copy_buffer: BytesMut::new(),
            done: false,
        }
    }

    /// The same from the last key to the first, to be said before the first step.
    ///
    /// # Panics
    /// When it has begun.
    pub fn reverse(mut self) -> Range {
        assert!(self.iter.is_none(), "a walk does not turn around");
        self.direction = Direction::Reverse;
        self
    }

    /// Goes to the next key and shows it with its value where they stand, which costs less than the iterator's own bytes. None at
    /// the end.
    ///
    /// # Errors
    /// A table that cannot be read, or is damaged; the walk has ended then.
    pub fn next_borrowed(&mut self) -> Result<Option<Entry<'_>>, Error> {
        if !self.advance_fused()? {
            return Ok(None);
        }
        let entry = self.iter.as_ref().and_then(|iter| iter.current());
        Ok(entry.and_then(|entry| Some((entry.key.1, entry.record.value?))))
    }

    /// Goes to the next key that has a value; false at the end, and behind an error.
    fn advance_fused(&mut self) -> Result<bool, Error> {
        if !self.done {
            self.done = true;
            self.done = !self.advance()?;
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
            if iter.has_value(self.now_ms) {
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
