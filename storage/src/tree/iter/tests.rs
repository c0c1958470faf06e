use super::*;
use crate::disk::fault::{FaultDisk, block_on};
use crate::engine::{Engine, EngineOptions};
use crate::tree::table_output::tests::output_options;
use crate::tree::table_output::{OpenedTables, OutputOptions, write_tables};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

type Key = (KeyspaceId, Vec<u8>);
/// The contents of one source: a version and a value (`None` for a tombstone) per key.
type Layer = BTreeMap<Key, (u64, Option<Vec<u8>>)>;

/// Generates short keys over a small alphabet, so that keys repeat across sources and are prefixes of each other. Some
/// keys start with a common prefix that is longer than a `KeyPrefix`.
fn key() -> impl Strategy<Value = Key> {
    let letters = prop::collection::vec(prop::sample::select(vec![0u8, 7, 254, 255]), 0..4);
    let prefix =
        prop::sample::select(vec![&b""[..], b"", b"", b"\xfe-a front of many bytes-", b"\xfe-a front of many bytes+"]);
    (0u32..3, prefix, letters).prop_map(|(keyspace, prefix, key)| (KeyspaceId(keyspace), [prefix, &key].concat()))
}

/// Generates layers within one keyspace, so that the keys share a prefix.
fn single_keyspace_layers() -> impl Strategy<Value = Vec<Layer>> {
    let one = |layer: Layer| layer.into_iter().map(|((_, key), value)| ((KeyspaceId(1), key), value)).collect();
    layers().prop_map(move |layers| layers.into_iter().map(one).collect())
}

/// Generates layers, newest first. Older layers have lower versions.
fn layers() -> impl Strategy<Value = Vec<Layer>> {
    let value = prop::option::weighted(0.8, prop::collection::vec(any::<u8>(), 0..150));
    let layers = prop::collection::vec(prop::collection::btree_map(key(), value, 0..40), 1..6);
    layers.prop_map(|layers| {
        let count = layers.len() as u64;
        let versioned = |(age, layer): (u64, BTreeMap<Key, Option<Vec<u8>>>)| -> Layer {
            let version = |n: usize| (count - age) * 1000 + n as u64;
            layer.into_iter().enumerate().map(|(n, (key, value))| (key, (version(n), value))).collect()
        };
        (0..).zip(layers).map(versioned).collect()
    })
}

fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
    (0..3, key()).prop_map(|(kind, (_, key))| match kind {
        0 => Bound::Included(key),
        1 => Bound::Excluded(key),
        _ => Bound::Unbounded,
    })
}

/// Model of a key range.
#[derive(Clone, Debug)]
enum RangeSpec {
    All,
    Of(KeyspaceId, Bound<Vec<u8>>, Bound<Vec<u8>>),
    Prefix(Key),
}

fn range_spec() -> impl Strategy<Value = RangeSpec> {
    prop_oneof![
        1 => Just(RangeSpec::All),
        4 => (0u32..4, bound(), bound()).prop_map(|(keyspace, from, to)| RangeSpec::Of(KeyspaceId(keyspace), from, to)),
        2 => key().prop_map(RangeSpec::Prefix),
    ]
}

impl RangeSpec {
    fn to_range(&self) -> KeyRange {
        match self {
            RangeSpec::All => KeyRange::all(),
            RangeSpec::Of(keyspace, from, to) => {
                KeyRange::of(*keyspace, from.as_ref().map(Vec::as_slice), to.as_ref().map(Vec::as_slice))
            }
            RangeSpec::Prefix((keyspace, prefix)) => KeyRange::prefix(*keyspace, prefix),
        }
    }

    fn contains(&self, key: &Key) -> bool {
        match self {
            RangeSpec::All => true,
            RangeSpec::Of(keyspace, from, to) => key.0 == *keyspace && (from.clone(), to.clone()).contains(&key.1),
            RangeSpec::Prefix((keyspace, prefix)) => key.0 == *keyspace && key.1.starts_with(prefix),
        }
    }
}

fn tree_key(key: &Key) -> TreeKey<'_> {
    (key.0, &key.1)
}

fn memtable(layer: &Layer) -> Rc<Memtable> {
    let mut memtable = Memtable::default();
    for ((keyspace, key), (version, value)) in layer {
        memtable.write(*version, (*keyspace, key), value.clone().map(Bytes::from));
    }
    Rc::new(memtable)
}

/// Writes a layer as a run of tables with one or two blocks each.
#[expect(clippy::arc_with_non_send_sync, reason = "the fault disk is confined to one thread")]
fn run(engine: &Engine<FaultDisk>, layer: &Layer) -> Arc<Run<FaultDisk>> {
    let records = MergeIter::new(&[memtable(layer)], &[], KeyRange::all(), Direction::Forward);
    let output = OutputOptions { table_bytes: 600, ..output_options(&[], 0) };
    let written = block_on(write_tables(&engine.0.table_factory(), records, &output)).expect("no disk error");
    let opened = block_on(OpenedTables::open(&engine.0, written)).expect("no disk error");
    let live_tables = opened.live_tables();
    opened.keep();
    Arc::new(Run::new(live_tables))
}

/// Builds memtables from the first `memory` layers, and runs from the rest.
fn sources(layers: &[Layer], memory: usize) -> (Vec<Rc<Memtable>>, Vec<Arc<Run<FaultDisk>>>) {
    let options = EngineOptions { block_bytes: 512, ..EngineOptions::default() };
    let engine = block_on(Engine::open(FaultDisk::new(1), "", options)).expect("opens");
    let (memory, disk) = layers.split_at(memory.min(layers.len()));
    (memory.iter().map(memtable).collect(), disk.iter().map(|layer| run(&engine, layer)).collect())
}

/// Returns the expected merge result: each key from the newest layer that has it, tombstones included.
fn merged(layers: &[Layer], spec: &RangeSpec, direction: Direction) -> Vec<(Key, u64, Option<Vec<u8>>)> {
    let mut all = Layer::new();
    layers.iter().rev().for_each(|layer| all.extend(layer.clone()));
    let held = all.into_iter().filter(|(key, _)| spec.contains(key));
    let mut list: Vec<_> = held.map(|(key, (version, value))| (key, version, value)).collect();
    if direction == Direction::Reverse {
        list.reverse();
    }
    list
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]
    #[test]
    fn merge_yields_newest_version_of_each_key(
        layers in prop_oneof![layers(), single_keyspace_layers()], memory in 0usize..6, specs in prop::collection::vec((range_spec(), any::<bool>()), 1..8),
    ) {
        let (memtables, runs) = sources(&layers, memory);
        for (spec, down) in specs {
            let direction = if down { Direction::Reverse } else { Direction::Forward };
            let mut merge = MergeIter::new(&memtables, &runs, spec.to_range(), direction);
            let mut got = Vec::new();
            // Try the synchronous fast path first, as production callers do.
            while merge.try_next().unwrap_or_else(|| block_on(merge.next()).expect("no disk error")) {
                let entry = merge.current().expect("the iterator is at a record");
                prop_assert!(merge.value().as_deref() == entry.record.value);
                got.push(((entry.key.0, entry.key.1.to_vec()), entry.record.version, entry.record.value.map(<[u8]>::to_vec)));
            }
            prop_assert_eq!(got, merged(&layers, &spec, direction), "{:?} {:?}", spec, direction);
            prop_assert!(merge.current().is_none() && !block_on(merge.next()).expect("no disk error"), "an exhausted iterator stays exhausted");
        }
    }

    #[test]
    fn key_range_contains_and_overlaps_match_the_model(spec in range_spec(), keys in prop::collection::btree_set(key(), 1..30)) {
        let range = spec.to_range();
        let keys: Vec<Key> = keys.into_iter().collect();
        for key in &keys {
            prop_assert_eq!(range.contains(tree_key(key)), spec.contains(key), "{:?}", key);
        }
        for (at, smallest) in keys.iter().enumerate() {
            let any = keys[at..].iter().any(|key| spec.contains(key));
            let largest = &keys[keys.len() - 1];
            prop_assert!(!any || range.overlaps(tree_key(smallest), tree_key(largest)), "{:?} to {:?}", smallest, largest);
        }
    }
}
