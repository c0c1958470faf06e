//! Tests of framing, chunk reassembly and size limits, including input that violates the protocol.

use bytes::Bytes;
use ringkv_wire::codec::WireError;
use ringkv_wire::entry::{OpKind, Operation, Operations};
use ringkv_wire::frame::{Decoder, FRAME_HEADER_BYTES, Kind, Message, encode, encode_with};
use ringkv_wire::ids::{ClientId, KeyspaceId};
use ringkv_wire::limits;

const VERSION: u8 = ringkv_wire::frame::LAYOUT;

/// Builds a frame with valid checksums and arbitrary header fields.
fn frame(version: u8, kind: u8, flags: u8, message_bytes: u32, id: u64, body: &[u8]) -> Vec<u8> {
    let mut out = b"RKVF".to_vec();
    out.extend([version, kind, flags, 0]);
    out.extend((body.len() as u32).to_le_bytes());
    out.extend(message_bytes.to_le_bytes());
    out.extend(id.to_le_bytes());
    out.extend(crc32c::crc32c(body).to_le_bytes());
    out.extend(crc32c::crc32c(&out).to_le_bytes());
    out.extend(body);
    out
}

fn feed(frames: &[Vec<u8>]) -> Result<Vec<Message>, WireError> {
    let mut decoder = Decoder::new(limits::MESSAGE_BYTES_MAX);
    let mut messages = Vec::new();
    for frame in frames {
        decoder.feed(frame);
        while let Some(message) = decoder.next()? {
            messages.push(message);
        }
    }
    Ok(messages)
}

#[test]
fn stream_split_at_any_offset_decodes_the_same() {
    let mut stream = Vec::new();
    encode(Kind::Read, 1, b"first", &mut stream);
    encode(Kind::Write, 2, b"", &mut stream);
    encode(Kind::MapReply, 3, &[7; 1000], &mut stream);
    let whole = feed(&[stream.clone()]).expect("a complete message");
    assert_eq!(whole.len(), 3);
    for cut in 0..stream.len() {
        assert_eq!(
            feed(&[stream[..cut].to_vec(), stream[cut..].to_vec()]).as_ref(),
            Ok(&whole),
            "split at offset {cut}"
        );
    }
}

#[test]
fn stream_fed_in_small_chunks_decodes_the_same() {
    let mut stream = Vec::new();
    (0..20).for_each(|id| encode(Kind::Read, id, &vec![id as u8; id as usize * 13], &mut stream));
    let whole = feed(&[stream.clone()]).expect("a complete message");
    for step in [1, 7, 32, 33, 100] {
        let chunks: Vec<Vec<u8>> = stream.chunks(step).map(<[u8]>::to_vec).collect();
        assert_eq!(feed(&chunks).as_ref(), Ok(&whole), "{step} bytes at a time");
        let mut decoder = Decoder::new(limits::MESSAGE_BYTES_MAX);
        chunks.iter().for_each(|chunk| decoder.feed_shared(Bytes::copy_from_slice(chunk)));
        let decoded: Vec<Message> = std::iter::from_fn(|| decoder.next().expect("valid frames")).collect();
        assert_eq!(decoded, whole, "all input fed before decoding, {step} bytes at a time");
    }
}

#[test]
fn complete_frames_are_decoded_without_copying() {
    let mut stream = Vec::new();
    encode(Kind::Read, 1, b"first", &mut stream);
    encode(Kind::Read, 2, b"second", &mut stream);
    let stream = Bytes::from(stream);
    let mut decoder = Decoder::new(limits::MESSAGE_BYTES_MAX);
    decoder.feed_shared(stream.slice(..stream.len() - 1));
    let first = decoder.next().expect("valid frames").expect("a complete message");
    assert_eq!(first.body.as_ptr(), stream[FRAME_HEADER_BYTES..].as_ptr());
    assert_eq!(decoder.next(), Ok(None));
    drop(first);
    assert!(stream.slice(..0).is_empty() && stream.is_unique(), "a partial frame must not retain the input buffer");
    decoder.feed_shared(stream.slice(stream.len() - 1..));
    assert_eq!(&decoder.next().expect("valid frames").expect("a complete message").body[..], b"second");
}

#[test]
fn encode_with_matches_encode() {
    for bytes in [0, 1, 1000, limits::FRAME_BYTES_MAX - FRAME_HEADER_BYTES, limits::FRAME_BYTES_MAX, 600_000] {
        let body: Vec<u8> = (0..bytes).map(|i| i as u8).collect();
        let mut copied = b"before".to_vec();
        let mut in_place = b"before".to_vec();
        encode(Kind::ReadReply, 7, &body, &mut copied);
        let returned = encode_with(Kind::ReadReply, 7, &mut in_place, |out| {
            out.extend_from_slice(&body);
            "result"
        });
        assert_eq!(returned, "result");
        assert!(copied == in_place, "{bytes} bytes");
    }
}

#[test]
fn interleaved_chunks_are_reassembled() {
    let long = vec![1u8; 600_000];
    let other = vec![2u8; 300_000];
    let mut a = Vec::new();
    let mut b = Vec::new();
    encode(Kind::Write, 1, &long, &mut a);
    encode(Kind::Write, 2, &other, &mut b);
    let frames = |bytes: &[u8]| bytes.chunks(limits::FRAME_BYTES_MAX).map(<[u8]>::to_vec).collect::<Vec<_>>();
    let a = frames(&a);
    let b = frames(&b);
    assert_eq!((a.len(), b.len()), (3, 2));
    let messages = feed(&[a[0].clone(), b[0].clone(), a[1].clone(), b[1].clone(), a[2].clone()]).expect("two messages");
    assert_eq!(messages[0], Message { kind: Kind::Write, id: 2, body: other.into() });
    assert_eq!(messages[1], Message { kind: Kind::Write, id: 1, body: long.into() });
}

#[test]
fn invalid_chunk_sequences_are_rejected() {
    let assert_rejected = |what: &str, frames: &[Vec<u8>]| assert!(feed(frames).is_err(), "{what}");
    assert_rejected("continuation without a first chunk", &[frame(VERSION, 1, 2, 4, 9, b"abcd")]);
    assert_rejected(
        "duplicate first chunk",
        &[frame(VERSION, 1, 1, 8, 9, b"abcd"), frame(VERSION, 1, 1, 8, 9, b"abcd")],
    );
    assert_rejected("first chunk contains the whole message", &[frame(VERSION, 1, 1, 4, 9, b"abcd")]);
    assert_rejected("empty first chunk", &[frame(VERSION, 1, 1, 4, 9, b"")]);
    assert_rejected("empty middle chunk", &[frame(VERSION, 1, 1, 8, 9, b"abcd"), frame(VERSION, 1, 3, 8, 9, b"")]);
    assert_rejected(
        "more bytes than announced",
        &[frame(VERSION, 1, 1, 6, 9, b"abcd"), frame(VERSION, 1, 2, 6, 9, b"abcd")],
    );
    assert_rejected(
        "fewer bytes than announced",
        &[frame(VERSION, 1, 1, 9, 9, b"abcd"), frame(VERSION, 1, 2, 9, 9, b"abcd")],
    );
    assert_rejected(
        "last chunk has the more flag",
        &[frame(VERSION, 1, 1, 8, 9, b"abcd"), frame(VERSION, 1, 3, 8, 9, b"abcd")],
    );
    assert_rejected(
        "kind changes between chunks",
        &[frame(VERSION, 1, 1, 8, 9, b"abcd"), frame(VERSION, 3, 2, 8, 9, b"abcd")],
    );
    assert_rejected(
        "length changes between chunks",
        &[frame(VERSION, 1, 1, 8, 9, b"abcd"), frame(VERSION, 1, 2, 9, 9, b"abcd")],
    );
    assert_rejected("unknown flag", &[frame(VERSION, 1, 4, 4, 9, b"abcd")]);
    assert_rejected("single frame with a wrong message length", &[frame(VERSION, 1, 0, 5, 9, b"abcd")]);
    assert_rejected("unknown kind", &[frame(VERSION, 99, 0, 4, 9, b"abcd")]);
    assert_eq!(feed(&[frame(1, 1, 0, 4, 9, b"abcd")]), Err(WireError::UnsupportedVersion { got: 1 }));
    let joined =
        feed(&[frame(VERSION, 1, 1, 8, 9, b"abcd"), frame(VERSION, 1, 2, 8, 9, b"efgh")]).expect("valid chunks");
    assert_eq!(joined[0].body, Bytes::from_static(b"abcdefgh"));
}

#[test]
fn oversized_frame_is_rejected_from_its_header() {
    let mut long = frame(VERSION, 1, 0, 0, 1, b"");
    let body_bytes = (limits::FRAME_BYTES_MAX - FRAME_HEADER_BYTES + 1) as u32;
    long[8..12].copy_from_slice(&body_bytes.to_le_bytes());
    let crc = crc32c::crc32c(&long[..28]).to_le_bytes();
    long[28..32].copy_from_slice(&crc);
    assert!(matches!(feed(&[long]), Err(WireError::LimitExceeded { what: "frame body bytes", .. })));
    let message = frame(VERSION, 1, 1, limits::MESSAGE_BYTES_MAX as u32 + 1, 1, b"a");
    assert!(matches!(feed(&[message]), Err(WireError::LimitExceeded { what: "message bytes", .. })));
}

#[test]
fn partial_messages_are_limited_in_bytes_and_count() {
    let mut decoder = Decoder::new(1000);
    decoder.feed(&frame(VERSION, 1, 1, 600, 1, b"a"));
    assert_eq!(decoder.next(), Ok(None));
    decoder.feed(&frame(VERSION, 1, 1, 600, 2, b"a"));
    assert!(matches!(decoder.next(), Err(WireError::LimitExceeded { what: "partial message bytes", .. })));

    let many: Vec<_> = (0..65).map(|id| frame(VERSION, 1, 1, 2, id, b"a")).collect();
    assert!(feed(&many[..64]).is_ok());
    assert!(matches!(feed(&many), Err(WireError::LimitExceeded { what: "partial messages", .. })));

    // A completed message releases its share of the budget.
    let mut decoder = Decoder::new(10);
    for id in 0..100 {
        decoder.feed(&frame(VERSION, 1, 1, 8, id, b"abcd"));
        decoder.feed(&frame(VERSION, 1, 2, 8, id, b"efgh"));
        assert!(decoder.next().expect("within the budget").is_some());
    }
}

#[test]
fn maximum_size_message_round_trips() {
    let body = vec![3u8; limits::MESSAGE_BYTES_MAX];
    let mut stream = Vec::new();
    encode(Kind::ReadReply, 1, &body, &mut stream);
    assert_eq!(feed(&[stream]).expect("at the limit")[0].body, body);
}

fn put(key: usize, value: usize) -> Operations {
    let op = Operation {
        seq: 1,
        expiry_ms: 1,
        keyspace: KeyspaceId(1),
        kind: OpKind::Put,
        key: vec![b'k'; key].into(),
        value: vec![b'v'; value].into(),
    };
    Operations { client: ClientId::default(), first_open_seq: 1, ops: vec![op] }
}

#[test]
fn key_and_value_limits_are_enforced() {
    let bytes = |ops: &Operations| {
        let mut out = Vec::new();
        ops.encode(&mut out);
        out
    };
    let largest = put(limits::KEY_BYTES_MAX, limits::VALUE_BYTES_MAX);
    let encoded = bytes(&largest);
    assert!(encoded.len() <= limits::ENTRY_BODY_BYTES_MAX);
    assert_eq!(Operations::decode(encoded.into()), Ok(largest));

    let mut bad = bytes(&put(1, 1));
    bad[32 + 24..32 + 28].copy_from_slice(&(limits::VALUE_BYTES_MAX as u32 + 1).to_le_bytes());
    assert!(matches!(Operations::decode(bad.into()), Err(WireError::LimitExceeded { what: "value bytes", .. })));
    let mut bad = bytes(&put(1, 1));
    bad[32 + 22..32 + 24].copy_from_slice(&[0, 0]);
    assert!(matches!(Operations::decode(bad.into()), Err(WireError::InvalidValue { what: "key bytes", .. })));
    let mut bad = bytes(&put(1, 1));
    bad[24..28].copy_from_slice(&1025u32.to_le_bytes());
    assert!(matches!(Operations::decode(bad.into()), Err(WireError::LimitExceeded { what: "operations", .. })));
    let mut bad = bytes(&put(1, 1));
    bad[32 + 20] = 2;
    assert!(matches!(
        Operations::decode(bad.into()),
        Err(WireError::InvalidValue { what: "value bytes of a delete", .. })
    ));
}

#[test]
fn refused_messages_are_discarded_and_later_ones_arrive() {
    let sizes = [700_000, 100, 200_000, 5_000, 600_000, 0];
    let mut stream = Vec::new();
    for (id, bytes) in sizes.into_iter().enumerate() {
        encode_with(Kind::Write, id as u64, &mut stream, |body| body.extend(vec![id as u8; bytes]));
    }
    for piece_bytes in [7, 4_096, 100_000] {
        let mut decoder = Decoder::new(1 << 20);
        let mut refused = Vec::new();
        let mut decoded = Vec::new();
        for piece in stream.chunks(piece_bytes) {
            decoder.feed(piece);
            while let Some(message) = decoder.next_within(5_000, |_, id| refused.push(id)).unwrap() {
                assert_eq!(message.body, vec![message.id as u8; sizes[message.id as usize]]);
                decoded.push(message.id);
            }
            assert!(decoder.reserved_bytes() <= 5_000);
        }
        assert_eq!((refused, decoded), (vec![0, 2, 4], vec![1, 3, 5]), "pieces of {piece_bytes} bytes");
    }
}

#[test]
fn splitting_in_place_equals_encoding_a_copy() {
    let chunk_bytes = limits::FRAME_BYTES_MAX - FRAME_HEADER_BYTES;
    for bytes in [chunk_bytes, chunk_bytes + 1, 2 * chunk_bytes, 3 * chunk_bytes + 5] {
        let body: Vec<u8> = (0..bytes).map(|n| (n % 251) as u8).collect();
        let mut copied = vec![9];
        let mut in_place = vec![9];
        encode(Kind::ReadReply, 4, &body, &mut copied);
        encode_with(Kind::ReadReply, 4, &mut in_place, |out| out.extend(&body));
        assert!(copied == in_place, "a body of {bytes} bytes");
    }
}
