//! Model-based tests: random operations, including reopening, are checked against a `BTreeMap`.

use super::harness::small;
use proptest::prelude::*;
use ringkv_db::{Db, Durability, Error, Snapshot, Tree};
use std::collections::BTreeMap;

/// Tree index, key and new value. `None` deletes the key.
type Change = (usize, Vec<u8>, Option<Vec<u8>>);
type Map = BTreeMap<(usize, Vec<u8>), Vec<u8>>;

#[derive(Clone, Debug)]
enum Step {
    Put(usize, Vec<u8>, Vec<u8>, bool),
    Delete(usize, Vec<u8>),
    Batch(Vec<Change>, bool),
    Get(usize, Vec<u8>),
    GetMany(usize, Vec<Vec<u8>>),
    Range(usize, Vec<u8>, bool),
    Increment(usize, Vec<u8>, i64),
    CompareAndSet(usize, Vec<u8>, Vec<u8>),
    Snapshot,
    Flush,
    Compact,
    Remove(usize),
    Reopen,
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        proptest::collection::vec(0..4u8, 1..4),
        proptest::collection::vec(any::<u8>(), 1..20),
        (0..40u8).prop_map(|n| vec![n; 2000]),
    ]
}

fn value() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        4 => proptest::collection::vec(any::<u8>(), 0..50),
        1 => (any::<u8>(), 0..200_000usize).prop_map(|(byte, bytes)| vec![byte; bytes]),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let tree = 0..3usize;
    prop_oneof![
        20 => (tree.clone(), key(), value(), any::<bool>()).prop_map(|(t, k, v, synced)| Step::Put(t, k, v, synced)),
        6 => (tree.clone(), key()).prop_map(|(t, k)| Step::Delete(t, k)),
        5 => (proptest::collection::vec((tree.clone(), key(), proptest::option::of(value())), 0..20), any::<bool>())
            .prop_map(|(ops, synced)| Step::Batch(ops, synced)),
        10 => (tree.clone(), key()).prop_map(|(t, k)| Step::Get(t, k)),
        3 => (tree.clone(), proptest::collection::vec(key(), 0..40)).prop_map(|(t, k)| Step::GetMany(t, k)),
        5 => (tree.clone(), key(), any::<bool>()).prop_map(|(t, k, reversed)| Step::Range(t, k, reversed)),
        3 => (tree.clone(), key(), -5..5i64).prop_map(|(t, k, n)| Step::Increment(t, k, n)),
        3 => (tree.clone(), key(), value()).prop_map(|(t, k, v)| Step::CompareAndSet(t, k, v)),
        2 => tree.prop_map(Step::Remove),
        2 => Just(Step::Snapshot),
        2 => Just(Step::Flush),
        1 => Just(Step::Compact),
        2 => Just(Step::Reopen),
    ]
}

struct Harness {
    dir: tempfile::TempDir,
    db: Db,
    trees: Vec<Tree>,
    model: Map,
    /// Each snapshot with the model and the tree handles from the time it was taken.
    snapshots: Vec<(Snapshot, Map, Vec<Tree>)>,
}

fn open(dir: &tempfile::TempDir) -> (Db, Vec<Tree>) {
    let db = small().open(dir.path()).unwrap();
    let trees = (0..3).map(|n| db.tree(&format!("tree {n}")).unwrap()).collect();
    (db, trees)
}

fn model_items(model: &Map, tree: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
    model
        .iter()
        .filter(|((owner, _), _)| *owner == tree)
        .map(|((_, key), value)| (key.clone(), value.clone()))
        .collect()
}

/// Collects a range, alternating between `next_borrowed` and `next`.
fn collect_range(mut range: ringkv_db::Range) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut all = Vec::new();
    while let Some((key, value)) = range.next_borrowed().unwrap() {
        all.push((key.to_vec(), value.to_vec()));
        match range.next() {
            Some(item) => all.push(item.map(|(key, value)| (key.to_vec(), value.to_vec())).unwrap()),
            None => break,
        }
    }
    assert!(
        range.next().is_none() && range.next_borrowed().unwrap().is_none(),
        "an exhausted range must stay exhausted"
    );
    all
}

impl Harness {
    fn run(steps: &[Step]) {
        let dir = tempfile::tempdir().unwrap();
        let (db, trees) = open(&dir);
        let mut harness = Harness { dir, db, trees, model: Map::new(), snapshots: Vec::new() };
        steps.iter().for_each(|step| harness.apply(step));
        harness.reopen();
    }

    fn write(&mut self, tree: usize, key: &[u8], value: Option<Vec<u8>>) {
        match value {
            Some(value) => self.model.insert((tree, key.to_vec()), value),
            None => self.model.remove(&(tree, key.to_vec())),
        };
    }

    fn apply(&mut self, step: &Step) {
        match step {
            Step::Put(tree, key, value, synced) => {
                match synced {
                    true => self.trees[*tree].put_synced(key, value).unwrap(),
                    false => self.trees[*tree].put(key, value).unwrap(),
                }
                self.write(*tree, key, Some(value.clone()));
            }
            Step::Delete(tree, key) => {
                self.trees[*tree].delete(key).unwrap();
                self.write(*tree, key, None);
            }
            Step::Batch(ops, synced) => self.batch(ops, *synced),
            Step::Get(tree, key) => {
                let found = self.trees[*tree].get(key).unwrap();
                assert_eq!(found.as_deref(), self.model.get(&(*tree, key.clone())).map(|value| &value[..]));
            }
            Step::GetMany(tree, keys) => {
                let found = self.trees[*tree].get_many(keys).unwrap();
                assert_eq!(found.len(), keys.len());
                for (key, found) in keys.iter().zip(found) {
                    assert_eq!(found.as_deref(), self.model.get(&(*tree, key.clone())).map(|value| &value[..]));
                }
            }
            Step::Range(tree, from, reversed) => self.range(*tree, from, *reversed),
            Step::Increment(tree, key, delta) => self.increment(*tree, key, *delta),
            Step::CompareAndSet(tree, key, value) => {
                let current = self.model.get(&(*tree, key.clone())).cloned();
                assert!(!self.trees[*tree].compare_and_set(key, Some(b"\x01surely not"), Some(value)).unwrap());
                assert!(self.trees[*tree].compare_and_set(key, current.as_deref(), Some(value)).unwrap());
                self.write(*tree, key, Some(value.clone()));
            }
            Step::Snapshot => self.snapshots.push((self.db.snapshot(), self.model.clone(), self.trees.clone())),
            Step::Flush => self.db.flush().unwrap(),
            Step::Compact => self.db.compact().unwrap(),
            Step::Remove(tree) => self.remove(*tree),
            Step::Reopen => self.reopen(),
        }
    }

    fn batch(&mut self, ops: &[Change], synced: bool) {
        let mut batch = self.db.batch();
        for (tree, key, value) in ops {
            match value {
                Some(value) => batch.put(&self.trees[*tree], key, value),
                None => batch.delete(&self.trees[*tree], key),
            }
            self.write(*tree, key, value.clone());
        }
        let durability = if synced { Durability::Synced } else { Durability::Buffered };
        self.db.write(batch, durability).unwrap();
    }

    fn increment(&mut self, tree: usize, key: &[u8], delta: i64) {
        let current = self.model.get(&(tree, key.to_vec())).cloned();
        let before =
            current.as_ref().map_or(Some(0), |current| <[u8; 8]>::try_from(&current[..]).ok().map(i64::from_le_bytes));
        match before.and_then(|before| before.checked_add(delta)) {
            Some(sum) => {
                assert_eq!(self.trees[tree].increment(key, delta).unwrap(), sum);
                self.write(tree, key, Some(sum.to_le_bytes().to_vec()));
            }
            None => assert!(self.trees[tree].increment(key, delta).is_err()),
        }
    }

    fn range(&self, tree: usize, from: &[u8], reversed: bool) {
        let range = self.trees[tree].range(from..);
        let mut expected = model_items(&self.model, tree);
        expected.retain(|(key, _)| key[..] >= *from);
        if reversed {
            expected.reverse();
        }
        assert_eq!(collect_range(if reversed { range.reverse() } else { range }), expected);
    }

    fn check_all(&self) {
        for tree in 0..3 {
            let items = model_items(&self.model, tree);
            assert_eq!(collect_range(self.trees[tree].range(..)), items);
            for (snapshot, model, trees) in &self.snapshots {
                let items = model_items(model, tree);
                let tree = &trees[tree];
                assert_eq!(collect_range(snapshot.range(tree, ..)), items);
                for (key, value) in items.iter().take(3) {
                    assert_eq!(snapshot.get(tree, key).unwrap().as_deref(), Some(&value[..]));
                }
            }
        }
    }

    /// Removes and recreates a tree. The new tree is empty even if handles to the old one still exist.
    fn remove(&mut self, tree: usize) {
        let name = format!("tree {tree}");
        assert!(self.db.remove_tree(&name).unwrap() && !self.db.remove_tree(&name).unwrap());
        assert!(matches!(self.trees[tree].put(b"k", b"v"), Err(Error::TreeRemoved)));
        self.trees[tree] = self.db.tree(&name).unwrap();
        self.model.retain(|(owner, _), _| *owner != tree);
    }

    fn reopen(&mut self) {
        self.check_all();
        self.snapshots.clear();
        self.trees.clear();
        let other = tempfile::tempdir().unwrap();
        // Replace the handle to close the database before its directory is reopened.
        self.db = Db::open(other.path()).unwrap();
        (self.db, self.trees) = open(&self.dir);
        self.check_all();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 200, ..ProptestConfig::default() })]
    #[test]
    #[ignore = "run by .ci/slow"]
    fn behaves_like_an_ordered_map(steps in proptest::collection::vec(step(), 1..150)) {
        Harness::run(&steps);
    }
}
