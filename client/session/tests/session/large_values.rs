//! Small calls while the session transfers hundreds of MiB.

use crate::world::{KEYSPACE, World, bytes};
use bytes::Bytes;
use ringkv_session::{CallId, Command, Error, Value};
use ringkv_wire::msg::client::ReadResult;

const MIB: usize = 1 << 20;

/// Returns keys of the shard of `key`.
fn neighbors(w: &World, key: &str, count: usize) -> Vec<String> {
    (0..).map(|n| format!("k{n}")).filter(|other| w.shard(other).id == w.shard(key).id).take(count).collect()
}

/// Submits a put of 1 MiB for each key.
fn put_large(w: &mut World, keys: &[String]) -> Vec<CallId> {
    let value = Bytes::from(vec![7; MIB]);
    keys.iter()
        .map(|key| w.submit(Command::Put { keyspace: KEYSPACE, key: bytes(key), value: value.clone() }))
        .collect()
}

/// Accepts requests in their order until `call` ends, and returns their size in MiB.
fn serve_until(w: &mut World, call: CallId) -> usize {
    let mut served_bytes = 0;
    w.poll();
    while !w.done.contains_key(&call) {
        let request = w.next_request();
        served_bytes += request.body.len();
        w.accept(&request);
        w.poll();
    }
    assert_eq!(w.write_result(call).err(), None);
    served_bytes / MIB
}

#[test]
fn small_write_overtakes_large_writes_except_those_of_its_key() {
    let mut w = World::ready();
    let keys = neighbors(&w, "lock", 400);
    let large = put_large(&mut w, &keys);
    let renewal = w.put("lock", "owner");
    let overwrite = w.put(&keys[9], "small");
    assert!(serve_until(&mut w, renewal) <= 5);
    assert!(w.done.len() <= 5, "the other large writes wait, and do not fail");
    large[12..].iter().for_each(|&call| w.session.cancel(call));
    serve_until(&mut w, overwrite);
    assert!(large[..12].iter().all(|&call| w.write_result(call).is_ok()));
    assert_eq!(w.session.queue_depths().bytes, 0);
}

#[test]
fn large_calls_have_their_own_memory_limit() {
    let mut w = World::ready_with(|config| config.pending_bytes_max = MIB);
    let keys = neighbors(&w, "lock", 4);
    let large = put_large(&mut w, &keys);
    let renewal = w.put("lock", "owner");
    serve_until(&mut w, renewal);
    assert!(matches!(w.write_result(large[3]), Err(Error::Overloaded { limit, .. }) if limit == 4 * MIB));
}

#[test]
fn unavailable_shard_does_not_keep_the_window_of_large_writes() {
    let mut w = World::ready_with(|config| config.window_bytes = MIB);
    let mut keys = (0..).map(|n| format!("k{n}"));
    let stuck = keys.find(|key| w.leader(key).store == 1).expect("a leader that is no seed");
    let other = keys.find(|key| w.leader(key) != w.leader(&stuck)).expect("another leader");
    w.unresponsive.insert(w.leader(&stuck));
    let keys = [neighbors(&w, &stuck, 50), vec![other]].concat();
    let large = put_large(&mut w, &keys);
    w.poll();
    assert!(w.requests.is_empty(), "the window is full");
    w.advance_ms(300);
    // The session has tried a follower meanwhile, which does not answer.
    let stuck_shard = w.shard(&stuck).id;
    w.requests.retain(|request| request.write().0.shard != stuck_shard);
    assert_eq!(serve_until(&mut w, large[50]), 1);
}

#[test]
fn large_replies_limit_the_reads_in_flight_and_move_writes_to_another_connection() {
    let mut w = World::ready();
    let keys = neighbors(&w, "lock", 400);
    w.get(&keys[0]);
    let first = w.poll_request();
    keys[..100].iter().for_each(|key| _ = w.get(key));
    let burst = w.poll_request();
    w.reply_read(&first, &[ReadResult::Found(Value { value: vec![7; MIB].into(), version: 1, ttl: None })]);
    w.poll();
    w.put("lock", "owner");
    assert_ne!(w.poll_request().conn, burst.conn);
    keys[100..].iter().for_each(|key| _ = w.get(key));
    w.poll();
    assert_eq!(Vec::from_iter(w.requests.iter().map(|request| request.read().keys.len())), [1; 3]);
}
