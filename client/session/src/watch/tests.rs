use super::*;
use crate::{Cause, Failure, Outcome, Status};
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{KeyspaceInfo, NodeInfo, PoolInfo, WatchSetting};

const KEYSPACE: KeyspaceId = KeyspaceId(1);
const RETENTION_MS: u64 = 4_000;

/// Returns a map with two keyspaces in a pool of two shards.
fn map() -> ClusterMap {
    let node = NodeInfo::new(NodeId(1), "db1:7400".parse().unwrap(), 1);
    let keyspace = |id| KeyspaceInfo {
        id: KeyspaceId(id),
        name: format!("k{id}"),
        pool: 1,
        routing: Routing::Whole,
        watch: None,
        eventual: None,
    };
    let pool = PoolInfo { id: 1, replicas: 1, shard_bits: 1, eventual: None };
    ClusterMap::from_members(ClusterId([1; 16]), &[node], &[keyspace(1), keyspace(2)], &[pool])
}

fn changes(since_epoch: u64, next: u64, is_partial: bool, versions: &[u64]) -> PollReply {
    let mut encoded = Vec::new();
    for &version in versions {
        Change { version, ttl_ms: Some(2_000), key: b"k", value_bytes: Some(0), is_expiry: false }.encode(&mut encoded);
    }
    let setting = WatchSetting { since_epoch, retention_ms: RETENTION_MS };
    PollReply::Changes(Changes { setting, next, is_partial, encoded: encoded.into() })
}

/// Answers the next poll, and returns the position that it asked for.
fn answer(watcher: &mut Watcher, reply: PollReply) -> (u64, u64) {
    let (shard, call) = watcher.next_poll().expect("a poll is due");
    let Command::Query(query) = call.command else { panic!("{call:?}") };
    let mut payload = Vec::new();
    reply.encode(&mut payload);
    let header = StatusHeader::new(Status::Ok);
    watcher.on_reply(shard, Ok(QueryReply { header, payload: payload.into(), received_ns: 0 }));
    PollRequest::decode(query.payload).map(|request| (request.since_epoch, request.from)).unwrap()
}

/// Returns a watcher of one key, at record 5 of the log 2.
fn started() -> Watcher {
    let mut watcher = Watcher::new(&map(), KEYSPACE, KeyRange::key("k")).unwrap();
    assert_eq!(answer(&mut watcher, changes(2, 5, false, &[])), (0, 0));
    watcher
}

fn versions_at(watcher: &mut Watcher, ms: u64) -> Option<Result<Vec<u64>, Error>> {
    let batch = watcher.next_batch(Now { boot_ns: ms * 1_000_000, wall_ms: 0 })?;
    Some(batch.map(|batch| batch.events.iter().map(|event| event.version).collect()))
}

#[test]
fn edited_truncated_and_foreign_cursors_are_refused() {
    let cursor = started().cursor().clone();
    let text = cursor.to_string();
    assert_eq!(format!("{text}\n").parse().as_ref(), Ok(&cursor));
    for at in 0..text.len() {
        let edits = ["", "0", "f", ".", "-", "é"].map(|new| format!("{}{new}{}", &text[..at], &text[at + 1..]));
        for bad in edits.iter().map(String::as_str).chain([&text[..at]]).filter(|bad| *bad != text) {
            assert!(matches!(bad.parse::<Cursor>(), Err(Error::WatchCursor(_))), "{bad}");
        }
    }
    let other_cluster = ClusterMap { cluster: ClusterId([2; 16]), ..map() };
    for (map, keyspace, range, word) in [
        (other_cluster, KEYSPACE, KeyRange::key("k"), "another cluster"),
        (map(), KeyspaceId(2), KeyRange::key("k"), "another keyspace"),
        (map(), KEYSPACE, KeyRange::prefix("k"), "another key range"),
    ] {
        let error = Watcher::new(&map, keyspace, range).and_then(|it| it.after(&cursor)).unwrap_err();
        assert!(matches!(error, Error::WatchCursor(reason) if reason.contains(word)), "{error}");
    }
    assert_eq!(Watcher::new(&map(), KEYSPACE, KeyRange::new("b", "a")).unwrap_err(), Error::InvertedRange);
}

#[test]
fn shard_is_not_polled_until_its_events_are_taken() {
    let mut watcher = started();
    assert_eq!(answer(&mut watcher, changes(2, 7, false, &[1, 2])), (2, 5));
    for _ in 0..2 {
        assert!(watcher.next_poll().is_none());
        watcher.next_event(Now::default()).unwrap().unwrap();
    }
    assert_eq!(answer(&mut watcher, changes(2, 7, false, &[])), (2, 7));
}

#[test]
fn cursor_is_exact_after_each_event_even_if_replies_are_cut_differently() {
    let mut watcher = started();
    answer(&mut watcher, changes(2, 8, false, &[1, 2, 3]));
    (0..2).for_each(|_| drop(watcher.next_event(Now::default())));
    let cursor = watcher.cursor().to_string().parse().unwrap();
    let mut watcher = Watcher::new(&map(), KEYSPACE, KeyRange::key("k")).and_then(|it| it.after(&cursor)).unwrap();
    assert_eq!(answer(&mut watcher, changes(2, 6, false, &[1])), (2, 5));
    assert_eq!(answer(&mut watcher, changes(2, 9, false, &[2, 3, 4])), (2, 6));
    assert_eq!(versions_at(&mut watcher, 0), Some(Ok(vec![3, 4])));
}

#[test]
fn command_is_held_back_until_it_is_whole_and_an_outage_loses_nothing() {
    let mut watcher = started();
    let before = watcher.cursor().clone();
    answer(&mut watcher, changes(2, 6, true, &[1]));
    assert_eq!((versions_at(&mut watcher, 0), watcher.cursor()), (None, &before));
    let (shard, _) = watcher.next_poll().unwrap();
    let outage = Error::Deadline(Box::new(Failure::new(Outcome::NotApplied, Cause::TimedOut)));
    watcher.on_reply(shard, Err(outage.clone()));
    assert_eq!((versions_at(&mut watcher, 0), watcher.outage()), (Some(Ok(vec![])), Some(&outage)));
    assert_eq!(versions_at(&mut watcher, 0), None);
    assert_eq!(answer(&mut watcher, changes(2, 7, false, &[1])), (2, 6));
    assert_eq!(watcher.outage(), None);
    assert_eq!(versions_at(&mut watcher, 0), Some(Ok(vec![1, 1])));
}

#[test]
fn empty_batch_renews_a_cursor_that_has_moved() {
    let mut watcher = started();
    assert_eq!((versions_at(&mut watcher, 0), versions_at(&mut watcher, RETENTION_MS)), (None, None));
    answer(&mut watcher, changes(2, 6, false, &[]));
    assert_eq!(versions_at(&mut watcher, RETENTION_MS), Some(Ok(vec![])));
    answer(&mut watcher, changes(2, 7, false, &[]));
    assert_eq!(versions_at(&mut watcher, RETENTION_MS + 1), None);
}

#[test]
fn shards_start_in_the_same_log_and_a_final_error_follows_the_events() {
    let mut watcher = Watcher::new(&map(), KEYSPACE, KeyRange::all()).unwrap();
    for since_epoch in [2, 4, 2, 4] {
        assert!(!watcher.is_started());
        assert_eq!(answer(&mut watcher, changes(since_epoch, 0, false, &[])), (0, 0));
    }
    assert_eq!(answer(&mut watcher, changes(4, 1, false, &[1])), (4, 0));
    answer(&mut watcher, PollReply::Compacted);
    assert_eq!(versions_at(&mut watcher, 0), Some(Ok(vec![1])));
    for _ in 0..2 {
        assert!(matches!(versions_at(&mut watcher, 0), Some(Err(Error::Compacted { .. }))));
    }
    assert!(watcher.next_poll().is_none());
}

#[test]
fn ttl_runs_on_while_an_event_waits_for_the_application() {
    let mut watcher = started();
    let at = |ms: u64| Now { boot_ns: ms * 1_000_000, wall_ms: 0 };
    answer(&mut watcher, changes(2, 6, false, &[1, 2]));
    assert_eq!(watcher.next_event(at(500)).unwrap().unwrap().ttl, Some(Duration::from_millis(1_500)));
    assert_eq!(watcher.next_batch(at(9_000)).unwrap().unwrap().events[0].ttl, Some(Duration::ZERO));
}

#[test]
fn cursor_of_the_whole_ring_has_the_scope_of_release_0_3() {
    let mut scope = Vec::new();
    KeyRange::key("k").encode(&mut scope);
    assert_eq!(started().cursor().scope, key_hash(KEYSPACE, &scope));
}

#[test]
fn key_is_reported_by_one_part_and_each_part_has_a_cursor_of_its_own() {
    let watcher = |index| Watcher::of_part(&map(), KEYSPACE, KeyRange::key("k"), Part::new(index, 5).unwrap()).unwrap();
    let mut versions = Vec::new();
    for index in 1..=5 {
        let mut part = watcher(index);
        answer(&mut part, changes(2, 5, false, &[]));
        answer(&mut part, changes(2, 7, false, &[1, 2]));
        versions.extend(versions_at(&mut part, 0).into_iter().flatten().flatten());
        let cursor = part.cursor().to_string().parse().unwrap();
        assert_eq!(answer(&mut watcher(index).after(&cursor).unwrap(), changes(2, 7, false, &[])), (2, 7));
        let error = watcher(index % 5 + 1).after(&cursor).unwrap_err();
        assert!(error.to_string().contains("another part"), "{error}");
    }
    assert_eq!(versions, [1, 2]);
}
