//! What tells keys apart: eight bytes behind what all keys of their keyspace share. Sorts compare these numbers, and look at whole keys
//! only where they are the same.

use crate::key::TreeKey;
use crate::sst::index;
use crate::util::short_bytes;
use ringkv_wire::ids::KeyspaceId;

/// What keys begin with, for each keyspace by itself: each shard of a cluster, and each database, has a few records of its own in
/// another one than its users, and those share nothing with theirs.
#[derive(Default)]
pub(super) struct SortPrefixes<'m> {
    /// By keyspace: one of its keys, and how many leading bytes of that all others have.
    common: Vec<(KeyspaceId, &'m [u8], usize)>,
    /// Where the last one was found: mostly the next one is there too.
    last: usize,
}

impl<'m> SortPrefixes<'m> {
    /// Learns of a key.
    #[inline]
    pub fn add(&mut self, (keyspace, key): TreeKey<'m>) {
        self.last = self.find(keyspace).unwrap_or_else(|at| {
            self.common.insert(at, (keyspace, key, key.len()));
            at
        });
        let (_, first, common_len) = &mut self.common[self.last];
        if !key.get(..*common_len).is_some_and(|front| short_bytes::equal(front, &first[..*common_len])) {
            *common_len = first.iter().zip(key).take_while(|(a, b)| a == b).count();
        }
    }

    /// Of a key that it has learnt of: a number that compares as the keys of its keyspace do, up to equality.
    #[inline]
    pub fn sort_prefix(&mut self, (keyspace, key): TreeKey<'_>) -> u64 {
        self.last = self.find(keyspace).unwrap_or_else(|at| at);
        index::prefix(key, self.common.get(self.last).map_or(0, |(_, _, common_len)| *common_len))
    }

    #[inline]
    fn find(&self, keyspace: KeyspaceId) -> Result<usize, usize> {
        match self.common.get(self.last) {
            Some((last, _, _)) if *last == keyspace => Ok(self.last),
            _ => self.common.binary_search_by_key(&keyspace, |(keyspace, _, _)| *keyspace),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Were a few records of another keyspace to count, numbers would say next to nothing of keys that begin alike.
        #[test]
        fn sort_prefixes_are_independent_of_other_keyspaces(
            keys in prop::collection::vec((0..3_u32, prop::collection::vec(any::<u8>(), 0..9)), 1..60),
        ) {
            let whole = |(keyspace, rest): &(u32, Vec<u8>)| (KeyspaceId(*keyspace), [b"what-all-keys-share-", &rest[..]].concat());
            let keys: Vec<_> = keys.iter().map(whole).collect();
            let mut prefixes = SortPrefixes::default();
            keys.iter().for_each(|(keyspace, key)| prefixes.add((*keyspace, key)));
            for (a, b) in keys.iter().flat_map(|a| keys.iter().map(move |b| (a, b))).filter(|(a, b)| a.0 == b.0) {
                let order = prefixes.sort_prefix((a.0, &a.1)).cmp(&prefixes.sort_prefix((b.0, &b.1)));
                // Zeros stand for what a shorter one does not have.
                let alike = a.1.iter().zip(&b.1).take(28).all(|(a, b)| a == b);
                prop_assert!(order == a.1.cmp(&b.1) || (order.is_eq() && alike), "{:?} {:?}: {:?}", a, b, order);
            }
        }
    }
}
