use super::*;
use ringkv_wire::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ringkv_wire::msg::watch::Change;
use ringkv_wire::range::KeyRange;
use std::collections::BTreeMap;

const WATCHED: KeyspaceId = KeyspaceId(1);

fn watched(epoch: u64, since_epoch: u64) -> WatchedKeyspaces {
    let keyspaces = vec![(WATCHED, WatchSetting { since_epoch, retention_ms: 1_000 })];
    WatchedKeyspaces { epoch, keyspaces, has_timers: true, has_sweeps: true }
}

/// A shard whose tree is a map.
struct Shard {
    logs: ChangeLogs,
    tree: BTreeMap<RecordKey, Bytes>,
}

impl Shard {
    fn new() -> Shard {
        let mut logs = ChangeLogs::default();
        logs.apply(&watched(2, 2), 1, 0);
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
        shard.logs.apply(&entry, 2, 0);
        let mut bytes = Vec::new();
        shard.logs.encode(&mut bytes);
        assert_eq!(ChangeLogs::decode(&mut Reader::new(bytes.into())).as_ref(), Ok(&shard.logs));
        shard.logs.get(WATCHED).map(|log| (log.setting.since_epoch, log.end))
    };
    assert_eq!(state_after(watched(3, 2)), Some((2, 1)));
    assert_eq!(state_after(watched(5, 5)), Some((5, 0)));
    assert_eq!(state_after(watched(3, 2)), Some((5, 0)));
    assert_eq!(state_after(WatchedKeyspaces { keyspaces: Vec::new(), ..watched(6, 6) }), None);
}

#[test]
fn log_of_an_earlier_build_keeps_its_format_until_an_entry_adds_timers() {
    let mut logs = ChangeLogs::default();
    let body = Bytes::new();
    logs.apply(&WatchedKeyspaces { has_timers: false, has_sweeps: false, ..watched(2, 2) }, 1, 0);
    let flags = |logs: &mut ChangeLogs| {
        let mut recorder = Recorder::new(logs, &body, 0);
        recorder.push(WATCHED, b"k", Some(b"v"), 1, Some(5));
        recorder.finish()[0].value[0]
    };
    assert_eq!(flags(&mut logs), 0);
    let older_map = ClusterMap::from_members(Default::default(), &[], &[], &[]);
    logs.apply(&logs.pending_settings(&older_map, 1).unwrap(), 2, 0);
    assert_eq!((flags(&mut logs), logs.pending_settings(&older_map, 1)), (HAS_TIME, None));
    assert_eq!(logs.get(WATCHED).unwrap().end, 2);
}

fn set_retention(logs: &mut ChangeLogs, retention_ms: u64, index: u64, time_ms: u64) {
    let mut settings = watched(index, 2);
    settings.keyspaces[0].1.retention_ms = retention_ms;
    logs.apply(&settings, index, time_ms);
}

#[test]
fn retention_that_changes_during_a_sweep_ends_no_record_early() {
    let mut logs = Shard::new().logs;
    let key = logs.get(WATCHED).unwrap().record_key(0);
    let swept = |logs: &ChangeLogs, index, ms| sweep::record_expiry_ms(logs.get(WATCHED), &key, index, ms);
    // The record is from the time 100. A sweep may have written it again at the index 11.
    set_retention(&mut logs, 9_000, 10, 200);
    assert_eq!((swept(&logs, 5, 1_100), swept(&logs, 11, 9_100)), (9_100, 9_100));
    set_retention(&mut logs, 5_000, 20, 300);
    assert_eq!((swept(&logs, 5, 1_100), swept(&logs, 11, 9_100)), (5_100, 5_300));

    let mut bytes = Vec::new();
    logs.encode(&mut bytes);
    assert!(bytes.ends_with(&[0, 20, 300, 0, 1_000].map(u64::to_le_bytes).concat()));
    assert_eq!(ChangeLogs::decode(&mut Reader::new(bytes.into())), Ok(logs));
}

#[test]
fn sweep_starts_again_after_a_new_setting_or_many_replaced_timers() {
    let mut schedule = sweep::Schedule::default();
    let start_after_tick = |schedule: &mut sweep::Schedule, setting, index| {
        schedule.tick([(WATCHED, setting)].into_iter(), index);
        schedule.next_page().map(|(_, start)| start)
    };
    let on = Some(watched(2, 2).keyspaces[0].1);
    assert_eq!(start_after_tick(&mut schedule, None, 1), Some(Vec::new()));
    start_after_tick(&mut schedule, on, 2);
    schedule.on_page_done(1, 0, None);
    assert_eq!(start_after_tick(&mut schedule, on, 2), Some(Vec::new()), "the page was read for the old setting");
    schedule.on_page_done(2, 100 * sweep::timer_bytes(b"k"), None);
    (0..25).for_each(|_| schedule.on_timer_replaced(WATCHED, b"k", None));
    assert_eq!(start_after_tick(&mut schedule, on, 3), None);
    schedule.on_ttl_ended(WATCHED, b"k");
    assert_eq!(start_after_tick(&mut schedule, on, 4), Some(timers::timers_from(0)));
}
