//! Tests of lock queues that need virtual time: long waits, dead waiters and holders, failovers and splits.

use crate::harness::{CALL_MS, Harness, SHARD, Setup};
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::net::EventSink;
use ringkv_session::lock::{LockRecipe, Place};
use ringkv_session::{Command, Completion};
use std::cell::RefCell;
use std::rc::Rc;

/// The numbers of the contenders that have had the lock, in order.
type Holders = Rc<RefCell<Vec<u128>>>;

/// Starts a contender that dies once it has the lock, or after it has sent `queries`.
fn contend(harness: &Harness, holders: &Holders, number: u128, ttl_ms: u64, queries: usize) {
    let client = harness.caller.client.clone();
    let cluster = harness.cluster.clone();
    let holders = holders.clone();
    harness.cluster.exec.spawn(client.host().group(), async move {
        let recipe = LockRecipe::new("{lock}".into(), ttl_ms, number);
        let mut place = Place::default();
        for _ in 0..queries {
            let query = place.query(&cluster.map(), KEYSPACE, &recipe, u64::MAX).expect("a valid lock");
            let Completion::Query(Ok(reply)) = client.call(Command::Query(query), CALL_MS, None).await else {
                panic!("the query failed")
            };
            let acquire = Command::Atomic { keyspace: KEYSPACE, command: recipe.acquire() };
            if place.on_reply(reply.header.shard, reply.payload) == Ok(Some(true))
                && let Completion::Atomic(Ok(_)) = client.call(acquire, CALL_MS, None).await
            {
                return holders.borrow_mut().push(number);
            }
        }
    });
    harness.sleep(50);
}

#[test]
fn waiters_keep_their_order_across_a_failover_and_a_split_without_polling() {
    let harness = Setup::default().start();
    let holders = Holders::default();
    contend(&harness, &holders, 0, 3_600_000, 1);
    (1..=5).for_each(|number| contend(&harness, &holders, number, 100, usize::MAX));
    let counts = || ["lock_waits", "commands", "reads"].map(|name| harness.counter(name));
    let [waits, commands, reads] = counts();
    harness.sleep(10_500);
    assert_eq!(counts(), [waits + 5 * 5, commands, reads], "each waiter renews its request every 2 s");

    harness.restart(harness.leader(SHARD), true);
    contend(&harness, &holders, 6, 100, usize::MAX);
    harness.settle();
    harness.split(SHARD);
    contend(&harness, &holders, 7, 100, usize::MAX);
    harness.sleep(3_000);
    // A plain delete breaks the lock. Each later holder dies, and its TTL passes the lock on.
    let client = harness.caller.client.clone();
    let delete = Command::Delete { keyspace: KEYSPACE, key: "{lock}".into() };
    harness.run(async move { client.call(delete, CALL_MS, None).await });
    harness.sleep(1_000);
    assert_eq!(*holders.borrow(), [0, 1, 2, 3, 4, 5, 6, 7]);
    harness.verify();
}

#[test]
fn dead_waiters_together_delay_the_next_one_for_a_bounded_time() {
    let harness = Setup::static_map().start();
    let holders = Holders::default();
    contend(&harness, &holders, 0, 3_000, 1);
    (1..=10).for_each(|number| contend(&harness, &holders, number, 100, 2));
    contend(&harness, &holders, 11, 100, usize::MAX);
    harness.sleep(3_000);
    assert_eq!(*holders.borrow(), [0], "the lock is free, but the dead waiters are first");
    harness.sleep(1_000);
    assert_eq!(*holders.borrow(), [0, 11]);
    harness.verify();
}

#[test]
fn waiter_does_not_wait_anew_after_a_failover() {
    let harness = Setup::default().start();
    contend(&harness, &Holders::default(), 0, 3_600_000, 1);
    // The new leader lets its first waiter try at once, so others must arrive too.
    (1..=8).for_each(|number| contend(&harness, &Holders::default(), number, 100, usize::MAX));
    let recipe = LockRecipe::new("{lock}".into(), 100, 9);
    let query = |place: &Place| {
        Command::Query(place.query(&harness.cluster.map(), KEYSPACE, &recipe, u64::MAX).expect("a valid lock"))
    };
    let mut place = Place::default();
    let first = query(&place);
    let client = harness.caller.client.clone();
    let Completion::Query(Ok(reply)) = harness.run(async move { client.call(first, CALL_MS, None).await }) else {
        panic!("the query failed")
    };
    assert_eq!(place.on_reply(reply.header.shard, reply.payload), Ok(Some(false)));
    super::watch::assert_outlasts_a_failover(&harness, query(&place));
}
