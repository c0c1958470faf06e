//! Random refusals, losses and map changes, under which every call must end with a true outcome.

use super::*;
use ringkv_wire::splitmix::SplitMix64;
use std::collections::BTreeMap;

/// Handles one request in a random way. `applied` counts the writes of each key.
fn handle(w: &mut World, request: &SentRequest, random: &mut SplitMix64, applied: &mut BTreeMap<bytes::Bytes, u32>) {
    use Status::*;
    let action = random.below(10);
    if action < 6 && matches!(decode(request).operations, Operations::Update(_)) {
        keys(request).into_iter().for_each(|key| *applied.entry(key).or_default() += 1);
    }
    let refusals = [Busy, Moved, Starting, DiskFull, NoQuorum, ContextAhead, Unreadable, ObjectFull];
    match action {
        0..3 => w.serve(request, (1 + action as u8, 2)),
        3 => w.reject(request, Unknown, None),
        4 | 6 => w.disconnect(request.conn),
        5 => {}
        _ => w.reject(request, refusals[random.below(refusals.len())], None),
    }
}

#[test]
fn outcomes_are_true_and_no_increment_counts_twice() {
    for seed in 0..30 {
        let mut w = unpolled_world(2);
        let mut random = SplitMix64(seed);
        let mut calls = Vec::new();
        let mut applied = BTreeMap::new();
        for step in 0..600 {
            if step < 300 {
                let key = step.to_string();
                let call = [get(&key), put(&key, "v"), increment(&key)][random.below(3)].clone();
                let via = (random.below(5) == 0).then(|| NodeId(1 + random.below(3) as u32));
                calls.push((w.queue(EventualCall { via, ..call.clone() }), call));
            }
            let store = StoreId::new(1 + random.below(3) as u32, random.below(2) as u16);
            match random.below(40) {
                0 => _ = w.down.insert(store),
                1 => _ = w.unresponsive.insert(store),
                2 => (w.down, w.unresponsive) = Default::default(),
                3 => {
                    w.eventual_shard().replicas.rotate_left(1);
                    w.map.epoch += 1;
                }
                _ => {}
            }
            w.poll();
            for request in std::mem::take(&mut w.requests) {
                handle(&mut w, &request, &mut random, &mut applied);
            }
            w.advance_ms(if step < 300 { random.below(20) as u64 } else { 40 });
        }
        for (id, call) in calls {
            let count = applied.get(&call.key).copied().unwrap_or(0);
            let outcome = w.result(id).map_or_else(|error| error.outcome(), |_| Outcome::Applied);
            match (call.update(), outcome) {
                (None, outcome) => assert_ne!(outcome, Outcome::Unknown),
                (Some(_), Outcome::Applied) => assert!(count > 0, "seed {seed}"),
                (Some(_), Outcome::NotApplied) => assert_eq!(count, 0, "seed {seed}"),
                (Some(_), Outcome::Unknown) => {}
            }
            assert!(call.keyspace != COUNTER || count <= 1, "seed {seed}");
        }
        let depths = w.session.queue_depths();
        assert_eq!((depths.calls, depths.bytes, depths.queued_keys), (0, 0, 0), "seed {seed}");
    }
}
