use super::*;
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ringkv_wire::msg::watch::Change;
use ringkv_wire::range::KeyRange;
use std::collections::BTreeMap;

const WATCHED: KeyspaceId = KeyspaceId(1);

fn watched(epoch: u64, since_epoch: u64) -> WatchedKeyspaces {
    let keyspaces = vec![(WATCHED, WatchSetting { since_epoch, retention_ms: 1_000 })];
    WatchedKeyspaces { epoch, keyspaces, has_timers: true }
}

/// A shard whose tree is a map.
struct Shard {
    logs: ChangeLogs,
    tree: BTreeMap<RecordKey, Bytes>,
}

impl Shard {
    fn new() -> Shard {
        let mut logs = ChangeLogs::default();
        logs.apply(&watched(2, 2));
        Shard { logs, tree: BTreeMap::new() }
    }

    /// Applies an entry of writes, each a key, a value length and a version.
    fn apply(&mut self, writes: &[(&[u8], Option<usize>, u64)]) {
        let body = Bytes::new();
        let mut recorder = Recorder::new(&mut self.logs, &body, 0);
        for &(key, value_bytes, version) in writes {
            recorder.push(KeyspaceId(2), b"not watched", None, version, None);
            recorder.push(WATCHED, key, value_bytes.map(|bytes| vec![7; bytes]).as_deref(), version, None);
        }
        for StoredRecord { keyspace, key, value, expiry_ms } in recorder.finish() {
            assert_eq!((keyspace, expiry_ms), (WATCHED.change_log(), 1_000));
            assert!(value.len() <= VALUE_BYTES_MAX && self.tree.insert(key, value).is_none());
        }
    }

    fn poll(&self, range: KeyRange, from: u64) -> PollReply {
        let mut collector = Collector::new(self.logs.get(WATCHED).unwrap(), range, from, 0);
        while let Some(key) = collector.next_key() {
            collector.push(self.tree.get(&key).map(|value| &value[..]));
        }
        collector.finish()
    }

    /// Returns the next record, whether the reply is partial, and the value length and version of each change.
    fn changes(&self, range: KeyRange, from: u64) -> (u64, bool, Vec<(Option<usize>, u64)>) {
        let PollReply::Changes(Changes { next, is_partial, encoded, .. }) = self.poll(range, from) else { panic!() };
        let mut rest = &encoded[..];
        let mut changes = Vec::new();
        while !rest.is_empty() {
            let change = Change::decode(&mut rest).unwrap();
            changes.push((change.take_value(&mut rest).unwrap().map(<[u8]>::len), change.version));
        }
        (next, is_partial, changes)
    }
}

#[test]
fn poll_returns_only_the_changes_of_its_range() {
    let mut shard = Shard::new();
    let long_key = vec![b'b'; KEY_BYTES_MAX];
    shard.apply(&[(b"a", Some(0), 1), (b"b", None, 2), (&long_key, Some(VALUE_BYTES_MAX), 3), (b"a", Some(3), 4)]);
    assert_eq!(shard.changes(KeyRange::key("a"), 0), (2, false, vec![(Some(0), 1), (Some(3), 4)]));
    assert_eq!(shard.changes(KeyRange::prefix("b"), 0), (1, false, vec![(None, 2), (Some(VALUE_BYTES_MAX), 3)]));
    assert_eq!(shard.changes(KeyRange::all(), 2), (2, false, vec![]));
}

#[test]
fn reply_ends_inside_a_command_only_if_it_began_there() {
    let mut shard = Shard::new();
    let large = Some(200 << 10);
    shard.apply(&[(b"a", Some(1), 1)]);
    shard.apply(&[(b"a", large, 2), (b"b", large, 2), (b"c", large, 2)]);
    assert_eq!(shard.changes(KeyRange::all(), 0), (1, false, vec![(Some(1), 1)]));
    assert_eq!(shard.changes(KeyRange::all(), 1), (3, true, vec![(large, 2); 2]));
    assert_eq!(shard.changes(KeyRange::all(), 3), (4, false, vec![(large, 2)]));
}

#[test]
fn missing_record_or_value_is_reported_after_the_changes_before_it() {
    for lose in [ChangeLog::record_key, ChangeLog::value_key] {
        let mut shard = Shard::new();
        (1..=3).for_each(|version| shard.apply(&[(b"a", Some(5_000), version)]));
        shard.tree.remove(&lose(&shard.logs.get(WATCHED).unwrap(), 1));
        assert_eq!(shard.changes(KeyRange::all(), 0), (1, false, vec![(Some(5_000), 1)]));
        assert_eq!(shard.poll(KeyRange::all(), 1), PollReply::Compacted);
    }
}

#[test]
fn log_continues_only_under_the_same_since_epoch_and_ignores_older_maps() {
    let mut shard = Shard::new();
    shard.apply(&[(b"a", None, 1)]);
    let mut state_after = |entry| {
        shard.logs.apply(&entry);
        let mut bytes = Vec::new();
        shard.logs.encode(&mut bytes);
        assert_eq!(ChangeLogs::decode(&mut Reader::new(bytes.into())).as_ref(), Ok(&shard.logs));
        shard.logs.get(WATCHED).map(|log| (log.setting.since_epoch, log.end))
    };
    assert_eq!(state_after(watched(3, 2)), Some((2, 1)));
    assert_eq!(state_after(watched(5, 5)), Some((5, 0)));
    assert_eq!(state_after(watched(3, 2)), Some((5, 0)));
    assert_eq!(state_after(WatchedKeyspaces { epoch: 6, keyspaces: Vec::new(), has_timers: true }), None);
}

#[test]
fn log_of_an_earlier_build_keeps_its_format_until_an_entry_adds_timers() {
    let mut logs = ChangeLogs::default();
    let body = Bytes::new();
    logs.apply(&WatchedKeyspaces { has_timers: false, ..watched(2, 2) });
    let flags = |logs: &mut ChangeLogs| {
        let mut recorder = Recorder::new(logs, &body, 0);
        recorder.push(WATCHED, b"k", Some(b"v"), 1, Some(5));
        recorder.finish()[0].value[0]
    };
    assert_eq!(flags(&mut logs), 0);
    let older_map = ClusterMap::from_members(Default::default(), &[], &[], &[]);
    logs.apply(&logs.pending_settings(&older_map, 1).unwrap());
    assert_eq!((flags(&mut logs), logs.pending_settings(&older_map, 1)), (HAS_TIME, None));
    assert_eq!(logs.get(WATCHED).unwrap().end, 2);
}
