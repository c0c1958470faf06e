//! An event log: each key is a topic followed by a timestamp, so one scan returns a topic's events in time order.
//!
//! `cargo run -p ringkv-db --example events`

use ringkv_db::{Db, Durability, Error, Range, Tree};

/// Builds a key from the topic, a zero byte, the time, and a number that distinguishes simultaneous events.
///
/// Topics must not contain a zero byte. The integers are big-endian, so that byte order equals numeric order.
fn key(topic: &str, time_ms: u64, number: u32) -> Vec<u8> {
    [topic.as_bytes(), &[0], &time_ms.to_be_bytes(), &number.to_be_bytes()].concat()
}

/// Extracts the timestamp from a key.
fn time_ms(key: &[u8]) -> u64 {
    let time = key.len().checked_sub(12).and_then(|at| key[at..].first_chunk());
    time.map_or(0, |time| u64::from_be_bytes(*time))
}

/// Scans all events of a topic. The trailing zero byte keeps "door" from matching "doorbell".
fn topic(events: &Tree, topic: &str) -> Range {
    events.prefix(&[topic.as_bytes(), &[0]].concat())
}

/// Deletes a topic's events before `before_ms` in one atomic batch, and returns their number.
fn delete_before(db: &Db, events: &Tree, topic_name: &str, before_ms: u64) -> Result<usize, Error> {
    let mut batch = db.batch();
    for event in events.range(&key(topic_name, 0, 0)[..]..&key(topic_name, before_ms, 0)[..]) {
        batch.delete(events, &event?.0);
    }
    let count = batch.len();
    db.write(batch, Durability::Buffered)?;
    Ok(count)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let db = Db::open(dir.path().join("events"))?;
    let events = db.tree("events")?;

    let start_ms = 1_700_000_000_000;
    for n in 0..100 {
        events.put(&key("door", start_ms + n * 1000, 0), format!("opened, {n}").as_bytes())?;
        events.put(&key("doorbell", start_ms + n * 1000, 0), b"rang")?;
    }
    // One sync makes all 200 writes survive a power loss.
    db.sync()?;

    println!("newest 3 events:");
    let mut newest = Vec::new();
    for event in topic(&events, "door").reverse().take(3) {
        let (key, payload) = event?;
        println!("  {:>6} ms: {}", time_ms(&key) - start_ms, String::from_utf8_lossy(&payload));
        newest.push(time_ms(&key) - start_ms);
    }
    assert_eq!(newest, [99_000, 98_000, 97_000]);

    let from = key("door", start_ms + 10_000, 0);
    let to = key("door", start_ms + 20_000, 0);
    let within = events.range(&from[..]..&to[..]).count();
    println!("events from 10 s to 20 s: {within}");
    assert_eq!(within, 10);

    // A range is a snapshot: later writes and deletes do not affect it.
    let before = topic(&events, "door");
    let deleted = delete_before(&db, &events, "door", start_ms + 90_000)?;
    println!("deleted: {deleted}");
    assert_eq!(deleted, 90);
    assert_eq!((before.count(), topic(&events, "door").count()), (100, 10));
    assert_eq!(topic(&events, "doorbell").count(), 100);
    Ok(())
}

#[test]
fn example_runs() -> Result<(), Box<dyn std::error::Error>> {
    main()
}
