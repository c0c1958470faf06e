//! Fuzz tests with arbitrary bytes. Recovery must never panic or return a record that was not written.

use super::harness::{SEGMENT_BYTES, copy_journal, image_of, recover, segment_files};
use super::power::{Machine, one_in};
use crate::journal::frame::{FRAME_HEADER_BYTES, FrameHeader, decode_op};
use crate::journal::header::{Activation, HEADER_BYTES, SegmentHeader};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use ringkv_storage::error::StorageError;

/// Returns either uniformly random bytes, or small values that resemble length fields.
fn noise(rng: &mut ChaCha8Rng, bytes: usize) -> Vec<u8> {
    let mut out = vec![0; bytes];
    rng.fill_bytes(&mut out);
    if one_in(rng, 2) {
        out.iter_mut().for_each(|byte| *byte = if *byte < 128 { 0 } else { *byte % 5 });
    }
    out
}

/// Writes a header with valid checksums over the start of `frame`.
fn write_frame_header(frame: &mut [u8], offset: usize, salt: u32, ops: u32, first_seq: u64, synced: u64) {
    let body = &frame[FRAME_HEADER_BYTES..];
    let crc = crc32c::crc32c_append(salt, body);
    let bytes = body.len() as u32;
    frame[4..8].copy_from_slice(&crc.to_le_bytes());
    frame[8..12].copy_from_slice(&bytes.to_le_bytes());
    frame[12..16].copy_from_slice(&ops.to_le_bytes());
    frame[16..24].copy_from_slice(&first_seq.to_le_bytes());
    frame[24..32].copy_from_slice(&synced.to_le_bytes());
    let crc = crc32c::crc32c_append(salt.wrapping_add(offset as u32 / 8), &frame[4..FRAME_HEADER_BYTES]);
    frame[..4].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn decoders_survive_random_bytes() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..20_000 {
        let length = (rng.next_u64() % 200) as usize;
        let bytes = noise(&mut rng, length);
        assert!(FrameHeader::read(&bytes, (rng.next_u64() % 256) as usize, 5).is_none());
        assert!(SegmentHeader::decode(&bytes, "x", 1).is_err());
        let mut rest = bytes.as_slice();
        while let Some(op) = decode_op(&mut rest) {
            assert!(op.key.len() + op.value.map_or(0, <[u8]>::len) <= bytes.len());
        }
    }
}

/// Returns a frame with valid checksums whose body is one put followed by `more`. Its header claims `ops` operations.
fn put_frame(ops: u32, first_seq: u64, synced: u64, more: &[u8]) -> Vec<u8> {
    let mut frame = vec![0; FRAME_HEADER_BYTES];
    frame.extend_from_slice(&[1, 0, 1, 0, 7, 0, 0, 0, 1, 0, 0, 0, b'k', b'v']);
    frame.extend_from_slice(more);
    write_frame_header(&mut frame, HEADER_BYTES, 9, ops, first_seq, synced);
    frame
}

#[test]
fn one_inconsistent_frame_field_is_corruption() {
    let header = SegmentHeader { number: 1, salt: 9, activation: Some(Activation { first_seq: 1, synced: 0 }) };
    assert_eq!(recover_one_frame(header, &put_frame(1, 1, 0, &[])).expect("valid frame"), 1);
    let wrong = [
        put_frame(1, 2, 0, &[]),
        put_frame(1, 1, 1, &[]),
        put_frame(0, 1, 0, &[]),
        put_frame(2, 1, 0, &[]),
        put_frame(u32::MAX, 1, 0, &[]),
        put_frame(1, 1, 0, &[0]),
    ];
    for frame in wrong {
        let result = recover_one_frame(header, &frame);
        assert!(
            result.as_ref().is_err_and(StorageError::is_corruption),
            "{:?}: {result:?}",
            &frame[..FRAME_HEADER_BYTES]
        );
    }
}

/// Recovers a journal of one segment that consists of `header` and `frame`.
fn recover_one_frame(header: SegmentHeader, frame: &[u8]) -> Result<u64, StorageError> {
    let mut bytes = header.encode().to_vec();
    bytes.extend_from_slice(frame);
    bytes.resize(SEGMENT_BYTES as usize, 0);
    let dir = image_of(&[(format!("{:016x}.wal", header.number), bytes)].into());
    recover(dir.path(), 0).map(|(_, last)| last)
}

#[test]
fn valid_checksums_with_invalid_fields_are_corruption() {
    let mut rng = ChaCha8Rng::seed_from_u64(2);
    let header = SegmentHeader { number: 1, salt: 9, activation: Some(Activation { first_seq: 1, synced: 0 }) };
    let words = [0, 1, 2, 7, u64::MAX / 2, u64::MAX - 1, u64::MAX];
    let word = |rng: &mut ChaCha8Rng| words[(rng.next_u64() % words.len() as u64) as usize];
    for _ in 0..300 {
        let length = FRAME_HEADER_BYTES + (rng.next_u64() % 60) as usize;
        let mut frame = noise(&mut rng, length);
        let ops = word(&mut rng) as u32;
        let first_seq = word(&mut rng);
        let synced = word(&mut rng);
        write_frame_header(&mut frame, HEADER_BYTES, header.salt, ops, first_seq, synced);
        match recover_one_frame(header, &frame) {
            Ok(last) => assert!(last == u64::from(ops) && ops < 8 || first_seq == 0, "{ops} {first_seq} {last}"),
            Err(error) => assert!(error.is_corruption(), "{error}"),
        }
    }
    let mut marker = vec![0; FRAME_HEADER_BYTES];
    write_frame_header(&mut marker, HEADER_BYTES, header.salt, 0, 1, 0);
    assert_eq!(recover_one_frame(header, &marker).expect("valid frame"), 0);
}

#[test]
fn extreme_header_numbers_do_not_panic() {
    for first_seq in [1, 2, u64::MAX / 2, u64::MAX] {
        for number in [1, u64::MAX / 2, u64::MAX] {
            let header =
                SegmentHeader { number, salt: 9, activation: Some(Activation { first_seq, synced: first_seq - 1 }) };
            let result = recover_one_frame(header, &[]);
            assert!(result.is_ok() == (first_seq == 1 && number == 1), "{first_seq} {number}: {result:?}");
        }
    }
}

#[test]
fn randomly_spliced_segments_yield_only_written_records() {
    let mut rng = ChaCha8Rng::seed_from_u64(4);
    let mut machine = Machine::new();
    machine.append_random(&mut rng, 40);
    let written = machine.written.clone();
    for _ in 0..300 {
        let copy = copy_journal(machine.dir.path());
        let files = segment_files(copy.path());
        let pick = |rng: &mut ChaCha8Rng| &files[(rng.next_u64() % files.len() as u64) as usize];
        for _ in 0..1 + rng.next_u64() % 3 {
            let from = pick(&mut rng);
            let to = pick(&mut rng);
            let source = std::fs::read(from).expect("read");
            let mut bytes = std::fs::read(to).expect("read");
            let length = (rng.next_u64() % 2000) as usize & !7;
            let at = (rng.next_u64() as usize % (bytes.len() - 2000)) & !7;
            let start = (rng.next_u64() as usize % (source.len() - 2000)) & !7;
            let patch =
                if one_in(&mut rng, 4) { noise(&mut rng, length) } else { source[start..start + length].to_vec() };
            bytes[at..at + length].copy_from_slice(&patch);
            if one_in(&mut rng, 8) {
                bytes.truncate(at.max(4096));
            }
            std::fs::write(to, bytes).expect("written");
        }
        match recover(copy.path(), 0) {
            Ok((records, last)) => {
                assert_eq!(records.len() as u64, last);
                assert!(records.iter().zip(&written).all(|((_, record), op)| record == op));
            }
            Err(error) => assert!(error.is_corruption(), "{error}"),
        }
    }
}
