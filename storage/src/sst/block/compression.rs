//! Block compression with LZ4 or Zstandard. A block that shrinks by less than 12.5% is stored uncompressed.

use crate::sst::block::{LARGE_BLOCK_BYTES, large};
use crate::throttle::yield_budget::YieldBudget;

/// Zstandard compression level: the fastest level whose ratio is clearly better than that of LZ4.
const ZSTD_LEVEL: i32 = 1;
/// Zstandard level that replaces LZ4 for large values. Like LZ4, it stores literals without entropy coding.
const ZSTD_FAST_LEVEL: i32 = -1;
/// Maximum number of blocks stored without a compression attempt after an incompressible block.
const SKIP_MAX: u32 = 15;

/// A compression codec for blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// No compression.
    #[default]
    None = 0,
    /// LZ4, which decompresses fastest. Values above 1 MiB get a fast level of Zstandard, which can work in steps.
    Lz4 = 1,
    /// Zstandard, which compresses better than LZ4 but decompresses several times slower.
    Zstd = 2,
}

impl Compression {
    /// Returns the number that identifies this codec in a block trailer.
    pub fn kind(self) -> u8 {
        self as u8
    }

    /// Returns the codec with the trailer number `kind`, or `None` if the number is unknown.
    pub fn from_kind(kind: u8) -> Option<Compression> {
        [Compression::None, Compression::Lz4, Compression::Zstd].into_iter().find(|codec| codec.kind() == kind)
    }

    /// Returns the maximum uncompressed size of `stored_bytes` bytes. Zstandard has no limit and returns `usize::MAX`.
    pub fn max_raw_bytes(self, stored_bytes: usize) -> usize {
        match self {
            Compression::None => stored_bytes,
            // LZ4 needs 1 byte for every 255 bytes of match length.
            Compression::Lz4 => stored_bytes.saturating_mul(255).saturating_add(255),
            Compression::Zstd => usize::MAX,
        }
    }

    /// Decompresses `stored`. Returns `None` if the data is invalid or does not yield exactly `raw_bytes` bytes.
    pub fn decompress(self, stored: &[u8], raw_bytes: usize) -> Option<Vec<u8>> {
        let mut raw = vec![0; raw_bytes];
        let got = match self {
            Compression::None => return (stored.len() == raw_bytes).then(|| stored.to_vec()),
            Compression::Lz4 => lz4_flex::block::decompress_into(stored, &mut raw).ok()?,
            Compression::Zstd => zstd::bulk::decompress_to_buffer(stored, &mut raw[..]).ok()?,
        };
        (got == raw_bytes).then_some(raw)
    }
}

/// Compresses the blocks of one table in sequence, and backs off while the data is incompressible.
#[derive(Default)]
pub struct Compressor {
    codec: Compression,
    zstd: Option<zstd::bulk::Compressor<'static>>,
    buf: Vec<u8>,
    /// Number of upcoming blocks to store without a compression attempt.
    blocks_to_skip: u32,
    /// Length of the latest backoff, in blocks.
    backoff_blocks: u32,
}

impl Compressor {
    /// Creates a compressor that uses `codec`.
    pub fn new(codec: Compression) -> Compressor {
        Compressor { codec, ..Compressor::default() }
    }

    /// Returns the codec and the compressed bytes, or `None` if the caller should store `raw` uncompressed.
    ///
    /// Compression must save at least 12.5%. After consecutive failures, the next 1, 3, 7 and then 15 blocks are
    /// skipped to save CPU time. One success resets the backoff.
    pub fn compress(&mut self, raw: &[u8]) -> Option<(Compression, &[u8])> {
        if self.skip_block() {
            return None;
        }
        let compressed = self.try_compress(raw).unwrap_or(usize::MAX);
        self.accept(raw.len(), compressed).then(|| (self.codec, &self.buf[..compressed]))
    }

    /// Like [`Compressor::compress`], for a large block in two parts. Yields, and always returns a Zstandard frame.
    pub(crate) async fn compress_large(&mut self, raw: [&[u8]; 2], budget: &mut YieldBudget) -> Option<Vec<u8>> {
        if self.skip_block() {
            return None;
        }
        let level = if self.codec == Compression::Zstd { ZSTD_LEVEL } else { ZSTD_FAST_LEVEL };
        let frame = large::compress(raw, level, budget).await.ok()?;
        self.accept(raw[0].len() + raw[1].len(), frame.len()).then_some(frame)
    }

    /// Counts a block, and returns whether it is stored without a compression attempt.
    fn skip_block(&mut self) -> bool {
        let is_skipped = self.codec == Compression::None || self.blocks_to_skip > 0;
        self.blocks_to_skip = self.blocks_to_skip.saturating_sub(1);
        is_skipped
    }

    /// Returns whether an attempt has saved enough, and updates the backoff.
    fn accept(&mut self, raw_bytes: usize, compressed_bytes: usize) -> bool {
        let saves_enough = compressed_bytes <= raw_bytes - raw_bytes / 8;
        self.backoff_blocks = if saves_enough { 0 } else { (2 * self.backoff_blocks + 1).min(SKIP_MAX) };
        self.blocks_to_skip = self.backoff_blocks;
        saves_enough
    }

    /// Frees the output buffer if a large block has grown it.
    pub(super) fn release_large_buffer(&mut self) {
        if self.buf.len() > LARGE_BLOCK_BYTES {
            self.buf = Vec::new();
        }
    }

    fn try_compress(&mut self, raw: &[u8]) -> Option<usize> {
        let max_bytes = match self.codec {
            Compression::Zstd => zstd::zstd_safe::compress_bound(raw.len()),
            Compression::None | Compression::Lz4 => lz4_flex::block::get_maximum_output_size(raw.len()),
        };
        if self.buf.len() < max_bytes {
            // A new zeroed allocation takes no memory for the pages that the codec does not write.
            // A large buffer serves only one block, so it needs no room to grow.
            let bytes = if max_bytes > LARGE_BLOCK_BYTES { max_bytes } else { max_bytes.next_power_of_two() };
            self.buf = vec![0; bytes];
        }
        match self.codec {
            Compression::None => None,
            Compression::Lz4 => lz4_flex::block::compress_into(raw, &mut self.buf).ok(),
            Compression::Zstd => {
                if self.zstd.is_none() {
                    self.zstd = zstd::bulk::Compressor::new(ZSTD_LEVEL).ok();
                }
                self.zstd.as_mut()?.compress_to_buffer(raw, &mut self.buf[..]).ok()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_round_trips_and_rejects_wrong_lengths() {
        let raw: Vec<u8> = (0..4000u32).map(|n| (n / 40) as u8).collect();
        for codec in [Compression::Lz4, Compression::Zstd] {
            let mut compressor = Compressor::new(codec);
            let (used, compressed) = compressor.compress(&raw).expect("the input is compressible");
            assert_eq!((used, Compression::from_kind(used.kind())), (codec, Some(codec)));
            assert!(compressed.len() < raw.len() / 2, "{codec:?}: {} bytes", compressed.len());
            assert_eq!(codec.decompress(compressed, raw.len()), Some(raw.clone()));
            assert_eq!(codec.decompress(compressed, raw.len() - 1), None, "{codec:?}: longer than declared");
            assert_eq!(codec.decompress(compressed, raw.len() + 1), None, "{codec:?}: shorter than declared");
            for cut in 0..compressed.len() {
                assert_ne!(
                    codec.decompress(&compressed[..cut], raw.len()),
                    Some(raw.clone()),
                    "{codec:?} truncated to {cut} bytes"
                );
            }
        }
        assert_eq!(Compression::from_kind(3), None);
    }

    #[test]
    fn incompressible_blocks_are_stored_raw_with_backoff() {
        let mut state = 1u64;
        let raw: Vec<u8> = (0..4000)
            .map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (state >> 33) as u8
            })
            .collect();
        let mut compressor = Compressor::new(Compression::Lz4);
        for _ in 0..40 {
            assert_eq!(compressor.compress(&raw), None);
        }
        let easy = vec![7; 4000];
        let tried = (0..16).position(|_| compressor.compress(&easy).is_some()).expect("1 in 16 blocks is tried");
        assert!((0..20).all(|_| compressor.compress(&easy).is_some()), "backoff did not reset after block {tried}");
    }
}
