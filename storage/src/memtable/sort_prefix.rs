//! Abbreviated keys for sorting a memtable.
//!
//! A key's sort prefix is the 8 bytes that follow the common prefix of its keyspace, read as an integer. A sort
//! compares these integers, and compares full keys only on a tie.

use crate::key::{TreeKey, common_prefix_len};
use crate::sst::index;
use ringkv_wire::ids::KeyspaceId;

/// Tracks the common key prefix of each keyspace.
///
/// Keyspaces are tracked separately because every shard and every embedded database has a few internal records in
/// another keyspace. Those keys share no prefix with user keys.
#[derive(Default)]
pub(super) struct SortPrefixes<'m> {
    /// Sorted by keyspace: one key of the keyspace, and the length of the prefix that all its keys share.
    common: Vec<(KeyspaceId, &'m [u8], usize)>,
    /// Position in `common` of the previous key's keyspace, which the next key usually shares.
    last: usize,
}

impl<'m> SortPrefixes<'m> {
    /// Updates the common prefix of the key's keyspace.
    #[inline]
    pub fn add(&mut self, (keyspace, key): TreeKey<'m>) {
        self.last = self.find(keyspace).unwrap_or_else(|at| {
            self.common.insert(at, (keyspace, key, key.len()));
            at
        });
        let (_, first, common_len) = &mut self.common[self.last];
        if !key.starts_with(&first[..*common_len]) {
            *common_len = common_prefix_len(first, key);
        }
    }

    /// Returns the sort prefix of a key that was added. Within a keyspace, unequal sort prefixes order like their keys.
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
        /// A common prefix across keyspaces could be empty, and similar keys would then all get the same sort prefix.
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
                // A short key is padded with zeros, so different keys can tie.
                let alike = a.1.iter().zip(&b.1).take(28).all(|(a, b)| a == b);
                prop_assert!(order == a.1.cmp(&b.1) || (order.is_eq() && alike), "{:?} {:?}: {:?}", a, b, order);
            }
        }
    }
}
