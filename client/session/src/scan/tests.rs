use super::*;
use proptest::prelude::*;
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::msg::scan::{ScanNext, ScanRow};
use ringkv_wire::ring::hash::{Routing, key_hash, position};
use ringkv_wire::ring::topology::{KeyspaceInfo, NodeInfo, PoolInfo, ShardInfo};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// Shards that answer like stores. A key without a value is a tombstone.
struct Shards {
    map: ClusterMap,
    data: BTreeMap<ShardId, BTreeMap<Bytes, Option<Bytes>>>,
    /// The most keys that one reply examines.
    records: usize,
    fetched_rows: usize,
    queries: usize,
    rounds: usize,
}

impl Shards {
    fn new(shard_bits: u8, data: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) -> Shards {
        let node = NodeInfo::new(NodeId(1), "db1:7000".parse().unwrap(), 1);
        let keyspace = |id| KeyspaceInfo {
            id,
            name: format!("k{}", id.0),
            pool: 1,
            routing: Routing::HashTag,
            watch: None,
            eventual: None,
        };
        let keyspaces = [KEYSPACE, KeyspaceId(2)].map(keyspace);
        let pool = PoolInfo { id: 1, replicas: 1, shard_bits, eventual: None };
        let map = ClusterMap::from_members(ClusterId([1; 16]), &[node], &keyspaces, &[pool]);
        let mut shards: BTreeMap<_, _> = map.shards.iter().map(|shard| (shard.id, BTreeMap::new())).collect();
        for (key, value) in data {
            shards.get_mut(&map.shard_of(KEYSPACE, &key).unwrap().id).unwrap().insert(key, value);
        }
        Shards { map, data: shards, records: usize::MAX, fetched_rows: 0, queries: 0, rounds: 0 }
    }

    fn numbered(shard_bits: u8, prefix: &str, keys: usize, value: &Bytes) -> Shards {
        Shards::new(shard_bits, (0..keys).map(|n| (format!("{prefix}{n:06}").into(), Some(value.clone()))))
    }

    fn start(&self, spec: ScanSpec) -> Result<ScanMerge, Error> {
        ScanMerge::new(&self.map, KEYSPACE, spec)
    }

    fn split(&mut self, parent: ShardId) {
        for child in self.map.children_of(parent).unwrap() {
            self.map.shards.push(ShardInfo::new(child, *self.map.hash_range(child).start(), 1, []));
            self.data.insert(child, BTreeMap::new());
        }
        self.map.shards.retain(|shard| shard.id != parent);
        self.map.shards.sort_by_key(|shard| shard.id);
        for (key, value) in self.data.remove(&parent).unwrap() {
            self.data.get_mut(&self.map.shard_of(KEYSPACE, &key).unwrap().id).unwrap().insert(key, value);
        }
    }

    fn answer(&mut self, fetch: &Fetch) -> Bytes {
        if self.map.has_split(fetch.shard) {
            return Bytes::new();
        }
        let request = ScanRequest::decode(fetch.request.encode()).unwrap();
        let mut reply = ScanReply::default();
        let mut bytes = 0;
        let KeyRange { start, end } = request.range.clone();
        let mut records = self.data[&fetch.shard].range((Included(start), end.map_or(Unbounded, Excluded)));
        let ordered = std::iter::from_fn(|| if request.reverse { records.next_back() } else { records.next() });
        for (examined, (key, value)) in ordered.enumerate() {
            let value = value.clone().map(|value| if request.keys_only { Bytes::new() } else { value });
            let row_bytes = value.as_ref().map_or(0, |value| key.len() + value.len()) as u32;
            bytes += row_bytes;
            let fits = bytes <= request.bytes || (request.oversized_start && request.starts_at(key));
            if !fits || reply.rows.len() == request.rows as usize || examined == self.records {
                reply.next = Some(ScanNext { key: key.clone(), row_bytes });
                break;
            }
            reply.rows.extend(value.map(|value| ScanRow { key: key.clone(), value, version: 1, ttl_ms: 0 }));
        }
        self.queries += 1;
        self.fetched_rows += reply.rows.len();
        reply.encode()
    }

    /// Reads one page. `copies` tells how often each reply is delivered.
    fn page_with(&mut self, merge: &mut ScanMerge, mut copies: impl FnMut() -> usize) -> Option<Page> {
        loop {
            match merge.step() {
                ScanStep::Page(page) => return Some(page),
                ScanStep::Done => return None,
                ScanStep::Fetch(fetches) => {
                    self.rounds += 1;
                    assert!((1..=FETCHES_MAX).contains(&fetches.len()));
                    for fetch in fetches {
                        let payload = self.answer(&fetch);
                        (0..copies()).for_each(|_| merge.on_reply(&fetch, payload.clone()).unwrap());
                    }
                }
            }
        }
    }

    fn page(&mut self, merge: &mut ScanMerge) -> Option<Page> {
        self.page_with(merge, || 1)
    }

    fn count(&mut self, spec: ScanSpec) -> usize {
        let mut merge = self.start(spec).unwrap();
        std::iter::from_fn(|| self.page(&mut merge)).map(|page| page.rows.len()).sum()
    }
}

fn key() -> impl Strategy<Value = Bytes> {
    let parts = prop::sample::select(vec![&b"\0"[..], b"a", b"b", b"{a}", b"\xff"]);
    prop::collection::vec(parts, 1..5).prop_map(|parts| parts.concat().into())
}

fn range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        2 => Just(KeyRange::all()),
        1 => key().prop_map(|key| KeyRange::prefix(&key[..key.len().min(3)])),
        1 => key().prop_map(KeyRange::key),
        2 => (key(), key()).prop_map(|(a, b)| KeyRange::new((&a).min(&b), (&a).max(&b))),
    ]
}

fn part() -> impl Strategy<Value = Part> {
    let count = prop_oneof![Just(1), 2..12_u32];
    (count, any::<u32>()).prop_map(|(count, index)| Part::new(1 + index % count, count).unwrap())
}

proptest! {
    /// Replies are lost and repeated, and the scan is resumed from its tokens.
    #[test]
    fn scan_matches_an_ordered_map(
        data in prop::collection::btree_map(key(), prop::option::of(key()), 0..120),
        (range, page_size, limit) in (range(), 1..20_usize, prop_oneof![Just(u64::MAX), 0..40_u64]),
        (keys_only, unordered, reverse, resumes) in any::<(bool, bool, bool, u64)>(),
        (shard_bits, records, copies) in (0..5_u8, 1..9_usize, prop::collection::vec(0..3_usize, 0..30)),
        part in part(),
    ) {
        let mut shards = Shards { records, ..Shards::new(shard_bits, data.clone()) };
        let mut expected: Vec<_> = data.into_iter().filter(|(key, _)| range.contains(key)).collect();
        expected.retain(|(key, _)| part.contains(position(key_hash(KEYSPACE, Routing::HashTag.routing_key(key)))));
        if reverse {
            expected.reverse();
        }
        expected.sort_by_key(|(key, _)| unordered.then(|| shards.map.shard_of(KEYSPACE, key).unwrap().id));
        let live = |(key, value): (Bytes, Option<Bytes>)| Some((key, value?.slice(..if keys_only { 0 } else { 1 })));
        let expected: Vec<_> = expected.into_iter().filter_map(live).collect();

        let spec = ScanSpec { range, part, page_size, limit, keys_only, unordered, reverse, resume: None };
        let mut merge = shards.start(spec.clone())?;
        let mut found = Vec::new();
        let mut copies = copies.into_iter();
        while let Some(page) = shards.page_with(&mut merge, || copies.next().unwrap_or(1)) {
            let left = expected.len().min(limit as usize) - found.len();
            prop_assert_eq!(page.rows.len(), page_size.min(left));
            prop_assert!(page.rows.iter().all(|row| row.value.is_empty() == keys_only));
            found.extend(page.rows.iter().map(|row| (row.key.clone(), row.value.slice(..row.value.len().min(1)))));
            prop_assert!(page.resume_token().is_some() || found.len() == expected.len());
            if let Some(token) = page.resume_token().filter(|_| resumes >> (found.len() % 64) & 1 == 1) {
                let resume = Some(token.to_string().parse()?);
                let limit = limit - found.len() as u64;
                merge = shards.start(ScanSpec { resume, limit, ..spec.clone() })?;
            }
        }
        prop_assert_eq!(&found[..], &expected[..expected.len().min(limit as usize)]);
    }
}

#[test]
fn pages_of_1000_over_16_shards_fetch_at_most_3_rows_per_row() {
    // The keys of the second layout have one hash tag, so one shard has all of them.
    for (prefix, reverse) in [("key", false), ("key", true), ("{hot}", false), ("{hot}", true)] {
        let mut shards = Shards::numbered(4, prefix, 20_000, &Bytes::from("value"));
        assert_eq!(shards.count(ScanSpec::new(KeyRange::all())), 20_000);
        assert!(shards.fetched_rows == 20_000 && shards.rounds <= 40, "{} rounds", shards.rounds);
        // Each page comes from a new scan, which discards the rows that it has read ahead.
        let mut resume = None;
        let mut most = 0;
        for _ in 0..20 {
            let mut merge = shards.start(ScanSpec { resume, reverse, ..ScanSpec::new(KeyRange::all()) }).unwrap();
            shards.fetched_rows = 0;
            let page = shards.page(&mut merge).unwrap();
            assert_eq!(page.rows.len(), 1000);
            resume = page.resume_token();
            most = most.max(shards.fetched_rows);
        }
        println!("{prefix}: a page of 1,000 rows fetches at most {most}");
        assert!(most <= 3000 && resume.is_none(), "{most} rows");
    }
}

#[test]
fn scan_of_many_shards_merges_few_at_a_time() {
    for (unordered, reverse) in [(false, false), (false, true), (true, false)] {
        let mut shards = Shards::numbered(10, "k", 4_000, &Bytes::new());
        let mut merge = shards.start(ScanSpec { unordered, reverse, ..ScanSpec::new(KeyRange::all()) }).unwrap();
        shards.split(ShardId::new(1, 700));
        let mut keys = Vec::new();
        while let Some(page) = shards.page(&mut merge) {
            assert!(merge.cursors.len() <= if unordered { 2 } else { MERGED_MAX + 1 });
            keys.extend(page.rows.into_iter().map(|row| row.key));
        }
        if unordered {
            keys.sort();
        } else if reverse {
            keys.reverse();
        }
        assert_eq!(keys, Vec::from_iter((0..4_000).map(|n| Bytes::from(format!("k{n:06}")))));
        assert!(unordered || shards.rounds < 150, "{} rounds", shards.rounds);
    }
}

#[test]
fn range_with_one_hash_tag_asks_one_shard() {
    let mut shards = Shards::numbered(4, "{user}", 10, &Bytes::new());
    assert_eq!((shards.count(ScanSpec::new(KeyRange::prefix("{user}"))), shards.queries), (10, 1));
    assert_eq!((shards.count(ScanSpec::new(KeyRange::new("a", "a"))), shards.queries), (0, 1));
}

#[test]
fn readahead_is_bounded_with_many_shards_and_large_values() {
    for (shard_bits, value_bytes) in [(8, 20 << 10), (8, 200 << 10), (4, 2 << 20)] {
        let keys = (40 << 20) / value_bytes;
        let mut shards = Shards::numbered(shard_bits, "key", keys, &vec![7; value_bytes].into());
        let mut merge = shards.start(ScanSpec::new(KeyRange::all())).unwrap();
        let mut rows = 0;
        while let Some(page) = shards.page(&mut merge) {
            rows += page.rows.len();
            assert!(page.rows.iter().map(Row::bytes).sum::<usize>() <= PAGE_BYTES + value_bytes + 9);
            assert!(merge.cursors.iter().map(|cursor| cursor.bytes).sum::<usize>() <= 3 * READAHEAD_BYTES);
        }
        assert!(rows == keys && shards.queries <= keys + (1 << shard_bits), "{} queries", shards.queries);
    }
}

#[test]
fn bad_arguments_and_tokens_get_typed_errors() {
    let mut shards = Shards::numbered(2, "key", 10, &Bytes::new());
    let spec = ScanSpec { page_size: 2, ..ScanSpec::new(KeyRange::prefix("key")) };
    let mut merge = shards.start(spec.clone()).unwrap();
    let token = shards.page(&mut merge).unwrap().resume_token().unwrap();
    assert_eq!(shards.start(ScanSpec::new(KeyRange::new("b", "a"))).err(), Some(Error::InvertedRange));
    assert_eq!(shards.start(ScanSpec { page_size: 0, ..spec.clone() }).err(), Some(Error::Scan(ScanError::PageSize)));

    let malformed = Err(Error::Scan(ScanError::MalformedToken));
    for at in 0..token.as_bytes().len() {
        let mut bytes = token.as_bytes().to_vec();
        bytes[at] ^= 1;
        assert_eq!(ScanToken::from_bytes(&bytes), malformed);
        assert_eq!(ScanToken::from_bytes(&token.as_bytes()[..at]), malformed);
    }
    assert_eq!("no token!".parse(), malformed);

    let resumed = ScanSpec { resume: Some(token), ..spec };
    let outside = ScanToken::new(merge.scope, ShardId::default(), b"other");
    for foreign in [
        shards.start(ScanSpec { reverse: true, ..resumed.clone() }),
        shards.start(ScanSpec { part: Part::new(1, 2).unwrap(), ..resumed.clone() }),
        shards.start(ScanSpec { unordered: true, ..resumed.clone() }),
        shards.start(ScanSpec { range: KeyRange::all(), ..resumed.clone() }),
        shards.start(ScanSpec { resume: Some(outside), ..resumed.clone() }),
        ScanMerge::new(&shards.map, KeyspaceId(2), resumed.clone()),
        ScanMerge::new(&ClusterMap { cluster: ClusterId([2; 16]), ..shards.map.clone() }, KEYSPACE, resumed),
    ] {
        assert_eq!(foreign.err(), Some(Error::Scan(ScanError::ForeignToken)));
    }
}

#[test]
fn reply_that_is_out_of_order_or_makes_no_progress_is_refused() {
    let mut merge = Shards::new(0, []).start(ScanSpec::new(KeyRange::new("b", "e"))).unwrap();
    let ScanStep::Fetch(fetches) = merge.step() else { panic!("the scan must ask its shard") };
    let row = |key: &&'static str| ScanRow { key: Bytes::from(*key), value: Bytes::new(), version: 1, ttl_ms: 0 };
    for (keys, next) in [(&["c", "c"][..], "d"), (&["a"], "d"), (&["c"], "e"), (&["d"], "c"), (&[], "b")] {
        let next = Some(ScanNext { key: next.into(), row_bytes: 0 });
        assert!(
            merge.on_reply(&fetches[0], ScanReply { rows: keys.iter().map(row).collect(), next }.encode()).is_err()
        );
    }
    assert_eq!(merge.step(), ScanStep::Fetch(fetches));
}

/// A resumed scan may have the first map, and thus an older one than its token.
#[test]
fn scan_and_its_tokens_deliver_each_key_once_across_splits() {
    for [unordered, resumes, is_map_old, reverse] in (0..16).map(|bits| [1, 2, 4, 8].map(|bit| bits & bit > 0)) {
        let mut shards = Shards::numbered(1, "k", 400, &Bytes::new());
        let first_map = shards.map.clone();
        let spec = ScanSpec { page_size: 7, unordered, reverse, ..ScanSpec::new(KeyRange::all()) };
        let mut merge = shards.start(spec.clone()).unwrap();
        let mut keys = Vec::new();
        while let Some(page) = shards.page_with(&mut merge, || 1) {
            keys.extend(page.rows.iter().map(|row| row.key.clone()));
            // The splits alternate between the shard that is being read and any other.
            let current = shards.map.shard_of(KEYSPACE, &page.rows[0].key).unwrap().id;
            let other = shards.map.shards[keys.len() % shards.map.shards.len()].id;
            shards.split(if keys.len() % 2 == 0 && current.depth(1) < 9 { current } else { other });
            if let Some(token) = page.resume_token().filter(|_| resumes) {
                let map = if is_map_old { &first_map } else { &shards.map };
                merge = ScanMerge::new(map, KEYSPACE, ScanSpec { resume: Some(token), ..spec.clone() }).unwrap();
            }
        }
        if unordered {
            keys.sort();
        } else if reverse {
            keys.reverse();
        }
        assert_eq!(keys, (0..400).map(|n| Bytes::from(format!("k{n:06}"))).collect::<Vec<_>>());
    }
}

#[test]
fn parts_and_their_tokens_deliver_each_key_once_across_splits() {
    for [unordered, resumes, is_map_old, is_narrow] in (0..16).map(|bits| [1, 2, 4, 8].map(|bit| bits & bit > 0)) {
        let count = if is_narrow { 11 } else { 3 };
        let mut keys = Vec::new();
        for index in 1..=count {
            let mut shards = Shards::numbered(1, "k", 400, &Bytes::new());
            let first_map = shards.map.clone();
            let part = Part::new(index, count).unwrap();
            let spec = ScanSpec { part, page_size: 7, unordered, ..ScanSpec::new(KeyRange::all()) };
            let mut merge = shards.start(spec.clone()).unwrap();
            while let Some(page) = shards.page(&mut merge) {
                keys.extend(page.rows.iter().map(|row| row.key.clone()));
                shards.split(shards.map.shard_of(KEYSPACE, &page.rows[0].key).unwrap().id);
                if let Some(token) = page.resume_token().filter(|_| resumes) {
                    let map = if is_map_old { &first_map } else { &shards.map };
                    merge = ScanMerge::new(map, KEYSPACE, ScanSpec { resume: Some(token), ..spec.clone() }).unwrap();
                }
            }
        }
        keys.sort();
        assert_eq!(keys, Vec::from_iter((0..400).map(|n| Bytes::from(format!("k{n:06}")))));
    }
}

#[test]
fn part_asks_only_its_shards_and_passes_other_keys_in_few_queries() {
    for unordered in [false, true] {
        let spec = |index, count| ScanSpec {
            part: Part::new(index, count).unwrap(),
            unordered,
            ..ScanSpec::new(KeyRange::all())
        };
        let mut shards = Shards::numbered(4, "k", 100, &Bytes::new());
        shards.count(spec(2, 3));
        assert_eq!(shards.queries, 6, "the second third of 16 shards overlaps those from 5 to 10");

        // One part has all keys. The other must pass them, although it wants only one row.
        let mut shards = Shards::numbered(0, "{hot}", 20_000, &Bytes::new());
        let rows = [1, 2].map(|index| shards.count(ScanSpec { limit: 1, ..spec(index, 2) }));
        assert!(rows[0] + rows[1] == 1 && shards.queries <= 20, "{rows:?} in {} queries", shards.queries);

        shards.queries = 0;
        let rows = [1, 2].map(|index| shards.count(ScanSpec { range: KeyRange::key("{hot}000007"), ..spec(index, 2) }));
        assert_eq!((rows[0] + rows[1], shards.queries), (1, 1));
    }
}

#[test]
fn token_of_the_whole_ring_has_the_scope_of_release_0_3() {
    let mut scope = vec![1; 16];
    scope.push(0);
    KeyRange::all().encode(&mut scope);
    let merge = Shards::new(0, []).start(ScanSpec::new(KeyRange::all())).unwrap();
    assert_eq!(merge.scope, key_hash(KEYSPACE, &scope));
}
