//! Compresses and verifies blocks above 1 MiB in steps, so that a large value does not stall the event loop.
//!
//! The LZ4 library cannot pause within a block, so the writer compresses large values with Zstandard's streaming API.

use super::compression::Compression;
use super::{Block, LARGE_BLOCK_BYTES, RAW_BYTES_MAX, Trailer, checksummed};
use crate::error::StorageError;
use crate::sst::TableId;
use crate::throttle::yield_budget::{LARGE_STEP_BYTES, YieldBudget, yield_now};
use bytes::Bytes;
use std::io::{self, Read, Write};
use zerocopy::FromBytes;

/// Limits the decoder's window to 8 MiB, as RFC 8878 recommends. The writer's levels use 512 KiB.
const WINDOW_LOG_MAX: u32 = 23;

/// Returns whether the unverified trailer of the block `stored` claims a large raw block.
pub(crate) fn is_large(stored: &[u8]) -> bool {
    Trailer::ref_from_suffix(stored).is_ok_and(|(_, trailer)| trailer.raw_bytes.get() as usize > LARGE_BLOCK_BYTES)
}

/// Like [`Block::verify`], but yields.
pub(crate) async fn verify(bytes: Bytes, id: TableId, offset: u64, path: &str) -> Result<Block, StorageError> {
    let mut crc = id.seed(offset);
    for step in checksummed(&bytes).chunks(LARGE_STEP_BYTES) {
        crc = crc32c::crc32c_append(crc, step);
        yield_now().await;
    }
    let is_intact_zstd =
        |trailer: &Trailer| trailer.crc.get() == crc && trailer.compression == Compression::Zstd.kind();
    let parts = Trailer::read_from_suffix(&bytes[..]).ok();
    let Some((frame, trailer)) = parts.filter(|(_, trailer)| is_intact_zstd(trailer)) else {
        return Block::verify_with(bytes, crc, offset, path, Compression::decompress);
    };
    // `verify_with` rejects a length above the maximum.
    let raw = decompress(frame, RAW_BYTES_MAX.min(trailer.raw_bytes.get() as usize)).await;
    Block::verify_with(bytes, crc, offset, path, |_, _, _| raw)
}

/// Compresses the two parts of a raw block into one Zstandard frame.
pub(super) async fn compress(raw: [&[u8]; 2], level: i32, budget: &mut YieldBudget) -> io::Result<Vec<u8>> {
    let raw_bytes = raw[0].len() + raw[1].len();
    let frame = Vec::with_capacity(zstd::zstd_safe::compress_bound(raw_bytes));
    let mut encoder = zstd::stream::write::Encoder::new(frame, level)?;
    encoder.set_pledged_src_size(Some(raw_bytes as u64))?;
    for step in raw.into_iter().flat_map(|part| part.chunks(LARGE_STEP_BYTES)) {
        encoder.write_all(step)?;
        budget.consume(step.len()).await;
    }
    encoder.finish()
}

/// Returns `None` if `frame` is invalid or does not hold exactly `raw_bytes` bytes.
async fn decompress(frame: &[u8], raw_bytes: usize) -> Option<Vec<u8>> {
    let mut decoder = zstd::stream::read::Decoder::with_buffer(frame).ok()?;
    decoder.window_log_max(WINDOW_LOG_MAX).ok()?;
    let mut raw = Vec::with_capacity(raw_bytes);
    for start in (0..raw_bytes).step_by(LARGE_STEP_BYTES) {
        raw.resize(raw_bytes.min(start + LARGE_STEP_BYTES), 0);
        decoder.read_exact(&mut raw[start..]).ok()?;
        yield_now().await;
    }
    let excess_bytes = decoder.read(&mut [0]).ok()?;
    (excess_bytes == 0).then_some(raw)
}
