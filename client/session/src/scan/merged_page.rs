//! Merges the pages that several owners of an eventual shard have returned, for a scan or a backup.

use bytes::Bytes;
use ringkv_wire::eventual::object::{Item, Object, ObjectKey};
use ringkv_wire::eventual::page::ObjectPage;
use ringkv_wire::eventual::peer::Objects;
use std::collections::BTreeMap;

/// The merge of pages that start at the same place, up to the first of their ends.
#[derive(Clone, Debug)]
pub struct MergedPage {
    /// The objects in ascending order and without markers, including tombstones and expired values.
    pub objects: Objects,
    /// The start of the next page, or `None` if the shard has no further objects.
    pub next: Option<Bytes>,
    /// The earliest of the owners' times in Unix ms, so that a clock that is ahead hides no value.
    pub now_ms: u64,
}

impl MergedPage {
    /// Merges `pages`. An item survives unless an owner reflects its write and does not hold it.
    pub fn new(pages: &[ObjectPage]) -> MergedPage {
        let next = pages.iter().filter_map(|page| page.next.as_ref()).min();
        let mut keys = BTreeMap::<&ObjectKey, Vec<Option<&Object>>>::new();
        for (at, page) in pages.iter().enumerate() {
            for (key, object) in page.objects.iter().filter(|(key, _)| next.is_none_or(|next| key.as_bytes() < next)) {
                keys.entry(key).or_insert_with(|| vec![None; pages.len()])[at] = Some(object);
            }
        }
        let merge = |(key, objects): (&ObjectKey, Vec<Option<&Object>>)| {
            let survives = |item: &&Item| {
                pages.iter().zip(&objects).all(|(page, object)| {
                    let holds = object.is_some_and(|it| it.items.binary_search_by_key(&item.dot, |it| it.dot).is_ok());
                    let drops = |it: &Object| it.clock.covers(item.dot) || it.cancels(item.attempt);
                    holds || !(page.seen.covers(item.dot) || object.is_some_and(drops))
                })
            };
            let mut merged = Object::new(objects.iter().flatten().next()?.resolve);
            for object in objects.iter().flatten() {
                merged.clock.merge(&object.clock);
                merged.items.extend(object.items.iter().filter(survives).cloned());
            }
            merged.items.sort();
            merged.items.dedup_by_key(|item| item.dot);
            Some((key.clone(), merged))
        };
        let now_ms = pages.iter().map(|page| page.now_ms).min().unwrap_or(0);
        MergedPage { objects: keys.into_iter().filter_map(merge).collect(), next: next.cloned(), now_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Actor, Dot, KeyspaceId, Resolve};

    type Dots<'a> = &'a [(u64, u64)];

    /// Returns an owner's page with the given `seen`, and with a set whose elements are named after their dots.
    fn page(seen: Dots, object: Option<(Dots, Dots)>) -> ObjectPage {
        let dot = |&(actor, counter): &(u64, u64)| Dot { actor: Actor(actor), counter };
        let item = |it: &(u64, u64)| Item {
            dot: dot(it),
            timestamp: 0,
            value: Some(format!("{it:?}").into()),
            attempt: 0,
            expiry_ms: None,
        };
        let objects = object.map(|(clock, items)| {
            let clock = clock.iter().map(dot).collect();
            let items = items.iter().map(item).collect();
            (ObjectKey::new(KeyspaceId(1), b"key"), Object { resolve: Resolve::Set, clock, items, markers: Vec::new() })
        });
        ObjectPage { seen: seen.iter().map(dot).collect(), objects: Vec::from_iter(objects), ..ObjectPage::default() }
    }

    fn merged(pages: &[ObjectPage]) -> Vec<Bytes> {
        MergedPage::new(pages).objects.iter().flat_map(|(_, object)| object.values()).collect()
    }

    #[test]
    fn merge_keeps_concurrent_writes_and_drops_replaced_ones() {
        let old = page(&[], Some((&[(1, 1)], &[(1, 1)])));
        assert_eq!(merged(&[old.clone(), page(&[], None), old.clone()]), ["(1, 1)"]);
        assert_eq!(merged(&[old.clone(), page(&[], Some((&[(2, 1)], &[(2, 1)])))]), ["(1, 1)", "(2, 1)"]);
        assert_eq!(merged(&[old.clone(), page(&[], Some((&[(1, 1), (2, 1)], &[(2, 1)])))]), ["(2, 1)"]);
        assert!(merged(&[old.clone(), page(&[], Some((&[(1, 2)], &[])))]).is_empty());
        assert!(merged(&[old.clone(), page(&[(1, 2)], None)]).is_empty(), "the second owner has purged the tombstone");
        let short = ObjectPage { next: Some(old.objects[0].0.as_bytes().clone()), ..ObjectPage::default() };
        assert!(merged(&[old, short]).is_empty(), "the key is on the next page");
    }
}
