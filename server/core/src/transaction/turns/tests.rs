//! The order of turns, and the bounds on clients that misuse them.

use super::*;
use crate::transaction::KeyLock;
use bytes::Bytes;
use ringkv_wire::range::KeyRange;
use ringkv_wire::transaction::turn::{KEYS_MAX, RANGES_MAX};

const KEYSPACE: KeyspaceId = KeyspaceId(1);
const PUT: Writer = Writer { ticket: 1, turn: None };

struct NoWrites;

impl Writes for NoWrites {
    fn last_ticket(&self) -> u64 {
        0
    }

    fn has_unlogged(&self, _: &Claim, _: u64) -> bool {
        false
    }

    fn has_delayed_part(&self, _: &Claim) -> bool {
        false
    }
}

fn reservation(owner: u64, writes: bool) -> Reservation {
    Reservation { owner, writes, duration_ms: u32::MAX, keys: vec![("k".into(), writes)], ..Reservation::default() }
}

/// Returns whether the reply to `asked` has a turn. Each 100 owners share a connection.
fn ask(turns: &mut Turns<()>, now_ms: u64, asked: &Reservation) -> bool {
    turns.expire(now_ms * MS);
    let from = Requester { tenant: Tenant::CLUSTER, conn: asked.owner / 100 };
    turns.request(now_ms * MS, from, KEYSPACE, asked, ());
    turns.advance(now_ms * MS, 0, &NoWrites).iter().any(|answer| answer.reply.may_proceed)
}

#[test]
fn waiters_go_in_order_whatever_place_they_claim() {
    let turns = &mut Turns::new();
    assert!(ask(turns, 0, &reservation(9, true)));
    assert!(!ask(turns, 0, &reservation(8, true)));
    turns.end(0, KEYSPACE, 9);
    assert!(!ask(turns, 0, &Reservation { place: 1, ..reservation(7, true) }));
    assert!(ask(turns, 0, &reservation(8, true)));
    turns.expire(5_000 * MS);
    assert!(turns.is_empty() && turns.bytes().total() == 0);
}

#[test]
fn repeated_requests_leave_time_for_plain_writes() {
    let claim = Claim::of_reservation(KEYSPACE, &reservation(0, true));
    for (writes, owners, free_min) in [(false, 1, 450), (false, 7, 450), (true, 1, 180), (true, 7, 180)] {
        let turns = &mut Turns::new();
        let is_delayed = Vec::from_iter((0..1_000).map(|step| {
            ask(turns, step * 100, &reservation(step % owners, writes));
            turns.on_write(step * 100 * MS, PUT, &claim)
        }));
        assert_eq!(is_delayed.split(|&it| !it).map(<[bool]>::len).max(), Some(50));
        assert!(is_delayed.iter().filter(|&&it| !it).count() >= free_min);
    }
}

#[test]
fn writer_passes_a_queue_of_readers_and_a_waiter_that_never_takes_its_turn() {
    for (step, readers) in [(TurnStep::Take, 20), (TurnStep::Wait, 1)] {
        let turns = &mut Turns::new();
        let granted_ms = (0..7_000).step_by(100).find(|&now_ms| {
            for owner in 1..=readers {
                ask(turns, now_ms, &Reservation { step, is_alone: true, ..reservation(owner, false) });
            }
            ask(turns, now_ms, &reservation(0, true))
        });
        assert!(granted_ms >= Some(5_000), "{step:?}: {granted_ms:?}");
    }
}

#[test]
fn hanging_closures_of_one_client_delay_another_by_one_turn() {
    let turns = &mut Turns::new();
    let mut hanging = Vec::from_iter(1..=8);
    let granted_ms = (0..60_000).step_by(100).find(|&now_ms| {
        hanging.retain(|&owner| !ask(turns, now_ms, &reservation(owner, true)));
        ask(turns, now_ms, &reservation(100, true))
    });
    assert_eq!((granted_ms, hanging.len()), (Some(5_000), 7));
}

#[test]
fn readers_join_a_turn_that_delays_a_write_only_at_its_start() {
    let turns = &mut Turns::new();
    let claim = Claim::of_reservation(KEYSPACE, &reservation(0, true));
    assert!(ask(turns, 0, &reservation(1, false)));
    assert!(turns.on_write(0, PUT, &claim));
    assert!(ask(turns, 100, &reservation(2, false)));
    assert!(!ask(turns, 200, &reservation(3, false)));
    turns.expire(5_000 * MS);
    assert!(!turns.on_write(5_000 * MS, PUT, &claim));
}

#[test]
fn dead_holders_and_waiters_do_not_keep_the_limits_of_a_past_stall() {
    for (step, limit_ms) in [(TurnStep::Take, 5_000), (TurnStep::Wait, 2_000)] {
        let turns = &mut Turns::new();
        turns.commit_time = CommitTime::from_ns(3_000 * MS);
        assert!(ask(turns, 0, &Reservation { step, ..reservation(1, true) }));
        assert!(!ask(turns, limit_ms, &reservation(100, true)), "the limits of a slow cluster are longer");
        turns.commit_time = CommitTime::default();
        assert!(ask(turns, limit_ms, &reservation(100, true)), "{step:?}");
    }
}

#[test]
fn largest_turns_meet_each_lock_once() {
    let key = |number: usize| Bytes::from(format!("k{number:05}"));
    let keys = Vec::from_iter((0..KEYS_MAX).map(|number| (key(number), true)));
    // The ranges are nested, and each has nearly all keys.
    let ranges = Vec::from_iter((0..RANGES_MAX).map(|number| KeyRange { start: key(number), end: None }));
    let asked = Reservation { keys, ranges, ..reservation(1, true) };
    let claim = Claim::of_reservation(KEYSPACE, &asked);
    let turns = &mut Turns::new();
    assert!(ask(turns, 0, &asked));
    let limit = 3 * KEYS_MAX;
    assert!(turns.active.overlaps(&claim).take(limit).count() < limit);
    assert!(turns.active.conflicts(&claim).take(limit).count() < limit);
    assert!(turns.active.writers(&claim).take(limit).count() < limit);
    assert!((1..limit).contains(&turns.delaying(PUT, &claim).take(limit).count()));
}

#[test]
fn many_turns_that_share_many_keys_are_examined_in_bounded_steps() {
    // Writers of one key queue behind each other, which a single call finds. All readers get their turns.
    for (writes, granted, calls) in [(true, 1, 1..2), (false, 100, 5..100)] {
        let mut keys = Vec::from_iter((0..60).map(|number| (Bytes::from(format!("k{number}")), false)));
        keys.push(("z".into(), writes));
        let turns = &mut Turns::new();
        for owner in 0..100 {
            let asked = Reservation { keys: keys.clone(), ..reservation(owner, writes) };
            turns.request(0, Requester { tenant: Tenant::CLUSTER, conn: 0 }, KEYSPACE, &asked, ());
        }
        let mut batches = Vec::new();
        while batches.is_empty() || turns.due_ns == 0 {
            turns.expire(0);
            batches.push(turns.advance(0, 0, &NoWrites));
        }
        assert!(calls.contains(&batches.len()), "{} calls", batches.len());
        assert_eq!(batches.iter().flatten().filter(|answer| answer.reply.may_proceed).count(), granted);
        let claim = Claim::of_keys(keys.into_iter().take(60).map(|(key, _)| KeyLock::shared(KEYSPACE, key)));
        assert_eq!(turns.active.search(&claim, Wanted::WithWriter).count(), 0);
    }
}
