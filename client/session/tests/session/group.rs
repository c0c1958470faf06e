//! Sessions that share a group.

use crate::world::{KEYSPACE, World, bytes};
use ringkv_session::{Call, Command, Error, ReadLevel, SessionConfig};
use std::time::Duration;

fn pair(change: impl Fn(&mut SessionConfig)) -> (World, World) {
    let main = World::ready_with(&change);
    let mut reader = World::new(&change);
    reader.session.join(reader.now, main.session.group());
    (main, reader)
}

#[test]
fn bounded_read_reflects_the_write_of_another_session_across_maps() {
    let (mut main, mut reader) = pair(|_| {});
    let (put, request) = main.send_put();
    main.complete_write(&request, put);
    for _ in 0..2 {
        reader.session.follow_group(reader.now);
        assert_eq!(reader.session.map().map(|map| map.epoch), Some(main.map.epoch));
        let get = Call::new(Command::Get { keyspace: KEYSPACE, key: bytes("key") });
        reader.session.submit(reader.now, Call { level: Some(ReadLevel::Bounded(Duration::from_secs(1))), ..get });
        assert_eq!(reader.poll_request().read().min_index, 5);
        main.map.epoch += 1;
        main.submit(Command::RefreshMap { min_epoch: 0 });
        main.advance_ms(100);
    }
}

#[test]
fn joined_session_has_connections_only_while_it_is_used() {
    let (_, mut reader) = pair(|_| {});
    reader.poll();
    assert!(reader.dialed.is_empty());
    reader.get("key");
    let request = reader.poll_request();
    reader.accept(&request);
    reader.advance_ms(120_000);
    assert_eq!((reader.dialed.len(), reader.open.len()), (1, 0));
}

#[test]
fn memory_limit_applies_to_the_group() {
    let (mut main, mut reader) = pair(|config| config.pending_bytes_max = 70_000);
    (0..7).for_each(|_| _ = main.put("key", &"v".repeat(9_500)));
    main.poll();
    let get = reader.get(&"k".repeat(9_500));
    reader.poll();
    assert!(matches!(reader.get_result(get), Err(Error::Overloaded { .. })));
}
