//! CRC-32C, the checksum used on the network and on disk.
//!
//! The `crc32c` crate spends about 150 instructions on aligning and dividing its input, which is several times the work
//! for a header. Short inputs therefore use the CPU's instruction directly.

#![cfg_attr(target_arch = "x86_64", expect(unsafe_code, reason = "calls a function that needs a CPU feature"))]

/// Returns the CRC-32C of `bytes`.
#[inline]
pub fn checksum(bytes: &[u8]) -> u32 {
    checksum_append(0, bytes)
}

/// Returns the CRC-32C of the data whose checksum is `crc`, followed by `bytes`.
#[inline]
pub fn checksum_append(crc: u32, bytes: &[u8]) -> u32 {
    // From 768 bytes on, the crate computes three streams in parallel.
    #[cfg(target_arch = "x86_64")]
    if bytes.len() < 768 && is_x86_feature_detected!("sse4.2") {
        // SAFETY: the CPU has SSE 4.2.
        return unsafe { append_short(crc, bytes) };
    }
    crc32c::crc32c_append(crc, bytes)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn append_short(crc: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64};
    let (words, rest) = bytes.as_chunks();
    let (half, rest) = rest.as_chunks();
    let crc = words.iter().fold(u64::from(!crc), |crc, word| _mm_crc32_u64(crc, u64::from_le_bytes(*word))) as u32;
    let crc = half.first().map_or(crc, |half| _mm_crc32_u32(crc, u32::from_le_bytes(*half)));
    !rest.iter().fold(crc, |crc, byte| _mm_crc32_u8(crc, *byte))
}

#[cfg(test)]
mod tests {
    #[test]
    fn checksum_of_every_length_and_alignment_is_that_of_the_crate() {
        let data = Vec::from_iter((0..800).map(|n| crate::splitmix::mix(n) as u8));
        for bytes in (0..8).flat_map(|start| (start..800).map(move |end| start..end)).map(|range| &data[range]) {
            assert_eq!(super::checksum_append(7, bytes), crc32c::crc32c_append(7, bytes));
        }
    }
}
