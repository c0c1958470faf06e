use super::*;
use crate::disk::fault::{FaultDisk, block_on};
use crate::engine::{Engine, EngineOptions};
use crate::manifest::FlushPoint;
use crate::tree::Tree;
use bytes::Bytes;
use ringkv_wire::ids::ShardId;
use std::collections::BTreeSet;

type TestEngine = Engine<FaultDisk>;

const KEYSPACES: std::ops::Range<u32> = 1..8;
const DROPPED: [KeyspaceId; 4] = [KeyspaceId(2), KeyspaceId(4), KeyspaceId(5), KeyspaceId(6)];

fn open(disk: &FaultDisk, seed: u64) -> Result<(TestEngine, Tree<FaultDisk>), StorageError> {
    let engine = block_on(Engine::open(disk.clone(), "", EngineOptions { seed, ..EngineOptions::default() }))?;
    let tree = engine.tree(ShardId(0));
    Ok((engine, tree))
}

fn value(keyspace: u32, key: u8, round: u8) -> Bytes {
    [&[keyspace as u8, key, round][..], &[7; 300]].concat().into()
}

/// Fills the last level and level 0 with tables that cover all or some keyspaces. Some tables begin or end in a dropped
/// keyspace.
fn fill(tree: &Tree<FaultDisk>) {
    let rounds = [1..8, 1..8, 2..3, 4..6, 6..8, 2..5].into_iter().enumerate();
    for (round, keyspaces) in rounds {
        let index = round as u64 + 1;
        for (keyspace, key) in keyspaces.flat_map(|keyspace| (0..20).map(move |key| (keyspace, key))) {
            tree.put(index, KeyspaceId(keyspace), &[key], value(keyspace, key, round as u8));
        }
        block_on(tree.flush(FlushPoint { index, ..FlushPoint::default() }, Vec::new())).expect("flushed");
        if round == 0 {
            block_on(tree.compact_fully()).expect("compacted");
        }
    }
}

fn restrict_keys(tree: &Tree<FaultDisk>) -> BTreeSet<KeyspaceId> {
    tree.visibility().restrict_keys(|keyspace, _| !DROPPED.contains(&keyspace));
    BTreeSet::from(DROPPED)
}

/// Checks that each key has its newest value. Keys of dropped keyspaces must be absent, unless `all` is set.
fn check(tree: &Tree<FaultDisk>, all: bool) {
    for keyspace in KEYSPACES {
        let newest = match keyspace {
            6 | 7 => 4,
            5 => 3,
            2..=4 => 5,
            _ => 1,
        };
        for key in 0..20 {
            let found = block_on(tree.get(KeyspaceId(keyspace), &[key])).expect("read").map(|value| value.value);
            let stays = all || !DROPPED.contains(&KeyspaceId(keyspace));
            assert_eq!(found, stays.then(|| value(keyspace, key, newest)), "{keyspace}/{key}");
        }
    }
}

/// Whether any table has a key of `keyspace`.
fn has_keyspace(tree: &Tree<FaultDisk>, keyspace: KeyspaceId) -> bool {
    let version = tree.levels().version();
    version.live_tables().any(|live| block_on(holds_dropped(live, &[keyspace].iter().collect())).expect("read"))
}

#[test]
fn only_dropped_keyspaces_are_removed() {
    let disk = FaultDisk::new(1);
    let (engine, tree) = open(&disk, 1).expect("opened");
    fill(&tree);
    check(&tree, true);
    let before = tree.levels().table_count();
    let dropped = restrict_keys(&tree);
    block_on(tree.rewriter().drop_keyspaces(&dropped.iter().collect())).expect("dropped");
    check(&tree, false);
    assert_eq!(KEYSPACES.filter(|id| has_keyspace(&tree, KeyspaceId(*id))).collect::<Vec<_>>(), [1, 3, 7]);
    assert_eq!(tree.levels().table_count(), before - 2, "two tables held only dropped keyspaces");
    // A second call rewrites nothing.
    let written = engine.stats().compacted_bytes;
    block_on(tree.rewriter().drop_keyspaces(&dropped.iter().collect())).expect("dropped");
    assert_eq!(engine.stats().compacted_bytes, written);
    drop((engine, tree));
    let (_engine, tree) = open(&disk.crash_power(), 2).expect("opened");
    check(&tree, false);
}

/// After a crash at any point, the other keyspaces are intact and a second call completes the removal.
#[test]
fn crash_at_any_write_keeps_remaining_keyspaces() {
    let mut crashes = 0;
    for power in [false, true] {
        for changes in 0.. {
            let disk = FaultDisk::new(changes);
            let (engine, tree) = open(&disk, 1).expect("opened");
            fill(&tree);
            let dropped = restrict_keys(&tree);
            disk.crash_after_writes(changes);
            let done = block_on(tree.rewriter().drop_keyspaces(&dropped.iter().collect())).is_ok();
            drop((engine, tree));
            let disk = if power { disk.crash_power() } else { disk.crash_process() };
            let (_engine, tree) = open(&disk, 2).expect("recovers");
            restrict_keys(&tree);
            check(&tree, false);
            block_on(tree.rewriter().drop_keyspaces(&dropped.iter().collect())).expect("dropped");
            check(&tree, false);
            assert!(DROPPED.iter().all(|id| !has_keyspace(&tree, *id)), "after {changes} changes");
            if done {
                break;
            }
            crashes += 1;
        }
    }
    assert!(crashes > 20, "{crashes} crashes");
}

/// An unreadable table is deleted if it holds only dropped keyspaces. Otherwise it is skipped without an error.
#[test]
fn corrupt_tables_do_not_block_dropping_keyspaces() {
    let disk = FaultDisk::new(3);
    let (_engine, tree) = open(&disk, 1).expect("opened");
    fill(&tree);
    let paths: Vec<(String, bool)> = {
        let version = tree.levels().version();
        let dropped = BTreeSet::from(DROPPED);
        version
            .live_tables()
            .map(|m| (tree.engine.table_path(m.entry.file.number), is_fully_dropped(m, &dropped.iter().collect())))
            .collect()
    };
    assert!(paths.iter().any(|(_, whole)| *whole));
    drop((_engine, tree));
    for (path, _) in &paths {
        block_on(disk.remove(path)).expect("removed");
    }
    let (_engine, tree) = open(&disk.crash_process(), 2).expect("opened");
    assert!(tree.levels().corruption().is_some());
    let dropped = restrict_keys(&tree);
    block_on(tree.rewriter().drop_keyspaces(&dropped.iter().collect())).expect("dropped");
    assert_eq!(tree.levels().table_count(), paths.iter().filter(|(_, whole)| !whole).count());
}
