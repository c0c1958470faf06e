//! The size limit of multi-key calls, which is enforced while the caller's iterator is read. The iterator may be
//! endless.

use crate::bytes::IntoBytes;
use bytes::Bytes;
use ringkv_session::{CALL_BYTES_MAX, KEY_OVERHEAD_BYTES, Keys};

const KEYS_MAX: usize = CALL_BYTES_MAX / KEY_OVERHEAD_BYTES;

/// The contents of a call, or the number of errors to report for one that exceeds [`CALL_BYTES_MAX`]. That is the
/// larger of the items read and the items that the iterator announces, or 1 if it announces more than [`KEYS_MAX`].
pub(crate) type Batch<C> = Result<C, usize>;

pub(crate) fn keys<K: AsRef<[u8]>>(keys: impl IntoIterator<Item = K>) -> Batch<Keys> {
    collect(keys.into_iter(), |key| key.as_ref().len())
}

pub(crate) fn pairs<K: IntoBytes, V: IntoBytes>(pairs: impl IntoIterator<Item = (K, V)>) -> Batch<Vec<(Bytes, Bytes)>> {
    let pairs = pairs.into_iter().map(|(key, value)| (key.into_bytes(), value.into_bytes()));
    collect(pairs, |(key, value)| key.len() + value.len())
}

fn collect<T, C: FromIterator<T>>(items: impl Iterator<Item = T>, bytes_of: impl Fn(&T) -> usize) -> Batch<C> {
    let at_least = items.size_hint().0;
    if at_least > KEYS_MAX {
        return Err(1);
    }
    let mut limited = Limited { items, bytes_of, count: 0, bytes: 0 };
    let collected = limited.by_ref().collect();
    if limited.bytes <= CALL_BYTES_MAX { Ok(collected) } else { Err(limited.count.max(at_least)) }
}

/// Like `take_while`, but keeps the lower size hint, from which the collection reserves its memory.
struct Limited<I, F> {
    items: I,
    bytes_of: F,
    count: usize,
    bytes: usize,
}

impl<I: Iterator, F: Fn(&I::Item) -> usize> Iterator for Limited<I, F> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        let item = self.items.next()?;
        self.count += 1;
        self.bytes = self.bytes.saturating_add((self.bytes_of)(&item) + KEY_OVERHEAD_BYTES);
        (self.bytes <= CALL_BYTES_MAX).then_some(item)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.items.size_hint().0.min(KEYS_MAX), None)
    }
}
