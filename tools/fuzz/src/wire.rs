//! Fuzz targets for the wire protocol, the session table, the identity file and `lincheck` histories.

use crate::seeds::encoded;
use bytes::Bytes;
use ringkv_core::command::{Stored, evaluate};
use ringkv_core::sessions::StoredState;
use ringkv_shard::data_dir::Identity;
use ringkv_wire::codec::{Reader, WireError};
use ringkv_wire::command::{Command, decode_results, encode_results};
use ringkv_wire::entry::{Entry, Operations};
use ringkv_wire::frame::{self, Decoder, FRAME_HEADER_BYTES};
use ringkv_wire::hello::{HELLO_BYTES, Hello};
use ringkv_wire::limits::ADMIN_REQUEST_BYTES_MAX;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest};
use ringkv_wire::msg::client::{
    ReadRequest, StatusHeader, WriteRequest, decode_read_reply, decode_write_reply, encode_write_reply, put_read_result,
};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::greeting::Greeting;
use ringkv_wire::msg::heartbeat::StoreHeartbeat;
use ringkv_wire::msg::lock::LockRequest;
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::msg::node;
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::msg::pin::{PinReply, PinRequest, PinnedScan};
use ringkv_wire::msg::scan::{ScanReply, ScanRequest};
use ringkv_wire::msg::snapshot::SnapshotMessage;
use ringkv_wire::msg::watch::{PollReply, PollRequest};
use ringkv_wire::ring::topology::ClusterMap;

/// Memory budget for the frame decoder's incomplete messages, and for the session table.
const BUDGET_BYTES: usize = 1 << 20;

/// Asserts that accepted input encodes back to `bytes`, or that the decoding error has a message. Returns whether the
/// input was accepted. An empty list of messages does not count, because it has no header.
pub(crate) fn assert_round_trip(bytes: &[u8], reencoded: Result<Vec<u8>, WireError>) -> bool {
    match &reencoded {
        Ok(reencoded) => assert_eq!(reencoded, bytes, "round trip changed the bytes"),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
    reencoded.is_ok() && !bytes.is_empty()
}

/// Decodes a stream of frames.
///
/// Bit 0 of the first byte recomputes the frame checksums, without which mutated frames would never pass the header
/// check. The other 7 bits, plus 1, are the size of the chunks in which the stream is fed.
pub fn frame(bytes: &[u8]) -> bool {
    let Some((mode, stream)) = bytes.split_first() else { return false };
    let mut stream = stream.to_vec();
    if mode & 1 == 1 {
        fix_frame_checksums(&mut stream);
    }
    let mut decoder = Decoder::new(BUDGET_BYTES);
    let mut decoded_bytes = 0;
    for chunk in stream.chunks(usize::from(mode >> 1) + 1) {
        decoder.feed(chunk);
        loop {
            match decoder.next() {
                Ok(None) => break,
                Err(_) => return decoded_bytes > 0, // a real connection would close here
                Ok(Some(message)) => {
                    decoded_bytes += message.body.len();
                    assert!(decoded_bytes <= stream.len(), "decoded more bytes than were received");
                    let reencoded = encoded(|out| frame::encode(message.kind, message.id, &message.body, out));
                    let mut second = Decoder::new(BUDGET_BYTES);
                    second.feed(&reencoded);
                    assert_eq!(second.next(), Ok(Some(message)), "round trip changed the message");
                }
            }
        }
    }
    decoded_bytes > 0
}

/// Recomputes the checksums of consecutive frames from the start of `stream` (`wire/PROTOCOL.md` §3).
pub fn fix_frame_checksums(stream: &mut [u8]) {
    let mut rest = stream;
    while rest.len() >= FRAME_HEADER_BYTES {
        let (header, tail) = rest.split_at_mut(FRAME_HEADER_BYTES);
        let length = u32::from_le_bytes([header[8], header[9], header[10], header[11]]) as usize;
        let length = length.min(tail.len());
        let body = crc32c::crc32c(&tail[..length]).to_le_bytes();
        header[24..28].copy_from_slice(&body);
        let header_crc = crc32c::crc32c(&header[..28]).to_le_bytes();
        header[28..32].copy_from_slice(&header_crc);
        rest = &mut tail[length..];
    }
}

/// Decodes a handshake message, both unchanged and with a recomputed checksum.
pub fn hello(bytes: &[u8]) -> bool {
    let Some(bytes) = bytes.first_chunk::<HELLO_BYTES>() else { return false };
    let mut fixed = *bytes;
    let crc = crc32c::crc32c(&fixed[..HELLO_BYTES - 4]).to_le_bytes();
    fixed[HELLO_BYTES - 4..].copy_from_slice(&crc);
    let check =
        |bytes: &[u8; HELLO_BYTES]| assert_round_trip(bytes, Hello::decode(bytes).map(|it| it.encode().to_vec()));
    check(bytes) | check(&fixed)
}

/// Decodes the input as each client request: a write with its operations, a read, the queries and a map request.
pub fn request(bytes: &[u8]) -> bool {
    let body = Bytes::copy_from_slice(bytes);
    let write = WriteRequest::decode_all(body.clone()).map(|parts| {
        encoded(|out| {
            for part in parts {
                operations(&part.body);
                WriteRequest::encode_with(&part.header, out, |out| out.extend_from_slice(&part.body));
            }
        })
    });
    let pin = PinRequest::decode(body.clone()).map(|request| request.encode().to_vec());
    let pinned = PinnedScan::decode(body.clone()).map(|request| request.encode().to_vec());
    let lock = LockRequest::decode(body.clone()).map(|request| request.encode());
    let poll = PollRequest::decode(body.clone()).map(|poll| encoded(|out| poll.encode(out)));
    let scan = ScanRequest::decode(body.clone()).map(|request| request.encode().to_vec());
    let read = ReadRequest::decode_all(body.clone());
    let read = read.map(|parts| encoded(|out| parts.iter().for_each(|part| part.encode(out))));
    let map = node::decode_map_request(body).map(|epoch| encoded(|out| node::encode_map_request(epoch, out)));
    // A map request is only a number, so it does not count as accepted.
    assert_round_trip(bytes, map);
    [write, lock, poll, scan, pin, pinned, read].map(|reencoded| assert_round_trip(bytes, reencoded)).contains(&true)
}

/// Decodes the input as each kind of reply.
///
/// An unrecognized status code decodes as unknown, so the first round trip may change the bytes. The second must not.
pub fn reply(bytes: &[u8]) -> bool {
    let mut accepted =
        assert_stable_encoding(bytes, |body| PollReply::decode(body).map(|reply| encoded(|out| reply.encode(out))));
    accepted |= assert_stable_encoding(bytes, |body| Ok(PinReply::decode(body)?.encode().to_vec()));
    accepted |= assert_stable_encoding(bytes, |body| Ok(ScanReply::decode(body)?.encode().to_vec()));
    accepted |= assert_stable_encoding(bytes, |body| {
        let parts = decode_write_reply(body)?;
        Ok(encoded(|out| parts.iter().for_each(|(header, results)| encode_write_reply(header, results, out))))
    });
    accepted |= assert_stable_encoding(bytes, |body| {
        let parts = decode_read_reply(body)?;
        Ok(encoded(|out| {
            for (header, results) in parts {
                header.encode(results.len() as u32, out);
                results.iter().for_each(|result| put_read_result(&result, out));
            }
        }))
    });
    accepted |= assert_stable_encoding(bytes, |body| {
        let (header, map) = node::decode_map_reply(body)?;
        Ok(encoded(|out| node::encode_map_reply(&header, map.as_ref(), out)))
    });
    accepted |= assert_stable_encoding(bytes, |body| {
        let (header, json) = node::decode_status_reply(body)?;
        Ok(encoded(|out| node::encode_status_reply(&header, &json, out)))
    });
    let refusal = StatusHeader::decode(&mut Reader::new(Bytes::copy_from_slice(bytes)));
    assert!(bytes.len() >= 48 || refusal.is_err(), "accepted a header of only {} bytes", bytes.len());
    accepted
}

/// Like [`assert_round_trip`], but only the second round trip must keep the bytes.
pub(crate) fn assert_stable_encoding(bytes: &[u8], reencode: impl Fn(Bytes) -> Result<Vec<u8>, WireError>) -> bool {
    let Ok(once) = reencode(Bytes::copy_from_slice(bytes)) else { return false };
    assert_eq!(once.len(), bytes.len(), "round trip changed the length");
    assert_eq!(reencode(Bytes::from(once.clone())), Ok(once), "the second round trip changed the bytes");
    !bytes.is_empty()
}

/// Decodes a batch of Raft messages.
pub fn peer(bytes: &[u8]) -> bool {
    let messages = PeerMessage::decode_all(Bytes::copy_from_slice(bytes));
    assert_round_trip(
        bytes,
        messages.map(|messages| {
            let length: usize = messages.iter().map(PeerMessage::encoded_bytes).sum();
            assert!(length >= bytes.len(), "encoded_bytes is less than the encoded length");
            encoded(|out| messages.iter().for_each(|message| message.encode(out)))
        }),
    )
}

/// Decodes a snapshot transfer message.
pub fn snapshot(bytes: &[u8]) -> bool {
    let message = SnapshotMessage::decode(Bytes::copy_from_slice(bytes));
    assert_round_trip(bytes, message.map(|message| encoded(|out| message.encode(out))))
}

/// Decodes the input as a cluster map and as a Raft configuration. Only a map counts as accepted.
pub fn map(bytes: &[u8]) -> bool {
    let body = Bytes::copy_from_slice(bytes);
    let map = ClusterMap::decode(body.clone()).map(|map| {
        let locator = map.shard_locator();
        for keyspace in &map.keyspaces {
            let located = locator.find(keyspace.id, bytes).map(|at| &map.shards[at]);
            assert!(located.is_some() && located == map.shard_of(keyspace.id, bytes), "a key has no single shard");
        }
        for (at, shard) in map.shards.iter().enumerate() {
            assert!(map.hash_range(shard.id).contains(&shard.start) && map.shard_index(shard.id) == Some(at));
        }
        encoded(|out| map.encode(out))
    });
    assert_round_trip(bytes, Configuration::decode(body).map(|config| encoded(|out| config.encode(out))));
    assert_round_trip(bytes, map)
}

/// Decodes the input as an admin request and as an admin reply.
///
/// One message has many JSON texts, so the round trip must keep the value instead of the bytes.
pub fn admin(bytes: &[u8]) -> bool {
    let request = AdminRequest::decode(bytes).map(|request| {
        // Optional fields that the input omits make the text longer.
        let text = encoded(|out| request.encode(out));
        assert!(text.len() > ADMIN_REQUEST_BYTES_MAX || AdminRequest::decode(&text) == Ok(request));
    });
    let Ok(reply) = AdminReply::decode(bytes) else { return request.is_ok() };
    assert_eq!(AdminReply::decode(&encoded(|out| reply.encode(out))), Ok(reply));
    true
}

/// Decodes a store heartbeat, which must encode to the same bytes, and lets a store judge itself by it.
pub fn heartbeat(bytes: &[u8]) -> bool {
    let Ok(heartbeat) = StoreHeartbeat::decode(Bytes::copy_from_slice(bytes)) else { return false };
    assert_eq!(encoded(|out| heartbeat.encode(out)), bytes);
    let mut monitor = ringkv_core::leadership::Monitor::new(0);
    let peers = [Default::default()].into();
    for now_ns in [1, 1 << 40] {
        monitor.on_heartbeat(now_ns, Default::default(), heartbeat.clone());
        monitor.tick(now_ns + 1, &peers, Default::default(), |_| false);
    }
    monitor.heartbeats(0, &[]).count() == 1
}

/// Decodes a greeting, which must encode to the same bytes, and compares its histories.
pub fn greeting(bytes: &[u8]) -> bool {
    let Ok(greeting) = Greeting::decode(Bytes::copy_from_slice(bytes)) else { return false };
    assert_eq!(encoded(|out| greeting.encode(out)), bytes);
    greeting.seen.iter().for_each(|(_, seen)| assert_eq!(seen.fork(&greeting.history), greeting.history.fork(seen)));
    true
}

/// Decodes a meta message. The round trip must keep its value.
pub fn meta(bytes: &[u8]) -> bool {
    let Ok(message) = MetaMessage::decode(Bytes::copy_from_slice(bytes)) else { return false };
    assert_eq!(MetaMessage::decode(encoded(|out| message.encode(out)).into()), Ok(message));
    true
}

/// Decodes the input as a Raft log entry and as the operations in an entry's body.
pub fn operations(bytes: &[u8]) -> bool {
    let body = Bytes::copy_from_slice(bytes);
    let mut reader = Reader::new(body.clone());
    let is_entry = Entry::decode(&mut reader).is_ok_and(|entry| {
        assert_eq!(entry.encoded_bytes() + reader.remaining(), bytes.len());
        assert_round_trip(&bytes[..entry.encoded_bytes()], Ok(encoded(|out| entry.encode(out))))
    });
    let requests = Operations::decode_all(&body);
    for op in requests.iter().flatten().flat_map(|operations| &operations.ops) {
        if let Ok(command) = Command::decode(&op.key, op.value.clone()) {
            assert_eq!(command.encode(), (op.key.clone(), op.value.clone()));
            // Evaluation must not panic, whatever the keys hold.
            let stored = Stored::new(1, u64::MAX - 1, op.key.clone());
            let results =
                evaluate(&command, |_| Some(&stored), 2, op.expiry_ms).map(|it| it.results).unwrap_or_default();
            assert_eq!(decode_results(encode_results(&results), results.len()), Ok(results));
        }
    }
    let reencoded = requests.map(|all| encoded(|out| all.iter().for_each(|request| request.encode(out))));
    assert_round_trip(bytes, reencoded) || is_entry
}

/// Decodes a shard's session table.
pub fn sessions(bytes: &[u8]) -> bool {
    let Ok(mut table) = StoredState::decode(bytes, BUDGET_BYTES) else { return false };
    assert!(table.encode() == bytes, "round trip changed the bytes");
    table.sessions.set_log_time(u64::MAX);
    true
}

/// Parses the identity file of a data directory. The round trip must keep its value.
pub fn identity(bytes: &[u8]) -> bool {
    let Ok(identity) = Identity::decode(&String::from_utf8_lossy(bytes)) else { return false };
    assert_eq!(Identity::decode(&identity.encode()), Ok(identity));
    true
}

/// Parses a `lincheck` history, which must survive a round trip. A history of up to 64 operations is also checked, with
/// a step limit.
pub fn history(bytes: &[u8]) -> bool {
    let Ok(history) = lincheck::read(bytes) else { return false };
    let mut text = Vec::new();
    assert!(lincheck::write(&history, &mut text).is_ok());
    let reencoded = lincheck::read(text.as_slice());
    assert!(reencoded.is_ok_and(|reencoded| reencoded == history), "round trip changed the history");
    if history.len() <= 64 {
        let report = lincheck::check_with(&history, 10_000);
        assert_eq!(report.operations, history.len());
        for finding in report.findings {
            assert!(!finding.to_string().is_empty());
        }
    }
    !history.is_empty()
}
