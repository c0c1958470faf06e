//! Unsigned LEB128 varints: 7 bits per byte, least significant group first, with bit 7 set on all bytes but the last.

/// Maximum encoded length of a `u64` in bytes.
pub(crate) const VARINT_BYTES_MAX: usize = 10;

/// Appends the encoding of `number` to `out`.
pub(crate) fn encode(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Returns the encoded length of `number` in bytes.
pub(crate) fn encoded_len(number: u64) -> usize {
    let bits = (number | 1).bit_width();
    // This equals `bits.div_ceil(7)` for 1 to 64 bits, and needs only a multiplication and a shift.
    (bits * 9 + 64) as usize / 64
}

/// Decodes a varint from the start of `bytes` and advances past it. Returns `None` if it is truncated or exceeds 64
/// bits.
#[inline]
pub(crate) fn decode(bytes: &mut &[u8]) -> Option<u64> {
    let (&first, rest) = bytes.split_first()?;
    if first < 0x80 {
        *bytes = rest;
        return Some(u64::from(first));
    }
    if let Some(word) = bytes.first_chunk::<8>() {
        // Fast path for up to 8 bytes, which covers most versions: load one word and decode it without a loop.
        let word = u64::from_le_bytes(*word);
        let ends = !word & 0x8080_8080_8080_8080;
        if ends != 0 {
            // Keep the payload bits up to the last byte, the first one whose bit 7 is clear. Then pack the 7-bit groups
            // into groups of 14, 28 and 56 bits.
            let parts = word & (ends ^ (ends - 1)) & 0x7f7f_7f7f_7f7f_7f7f;
            let pairs = (parts & 0x007f_007f_007f_007f) | (parts & 0x7f00_7f00_7f00_7f00) >> 1;
            let fours = (pairs & 0x0000_3fff_0000_3fff) | (pairs & 0x3fff_0000_3fff_0000) >> 2;
            *bytes = &bytes[ends.trailing_zeros() as usize / 8 + 1..];
            return Some((fours & 0x0fff_ffff) | (fours & 0x0fff_ffff_0000_0000) >> 4);
        }
    }
    decode_slow(bytes)
}

fn decode_slow(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for (at, &byte) in bytes.iter().enumerate().take(VARINT_BYTES_MAX) {
        let part = u64::from(byte & 0x7f);
        number |= part << (7 * at);
        if byte < 0x80 {
            *bytes = &bytes[at + 1..];
            // The 10th byte may hold only bit 63.
            return (at + 1 < VARINT_BYTES_MAX || part <= 1).then_some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_and_truncation_is_detected() {
        let edges = (0..64).flat_map(|bit| [(1u64 << bit) - 1, 1 << bit, (1 << bit) + 1]).chain([u64::MAX]);
        for number in edges {
            let mut out = Vec::new();
            encode(number, &mut out);
            assert_eq!(out.len(), encoded_len(number), "{number}");
            let mut left = out.as_slice();
            assert_eq!((decode(&mut left), left.len()), (Some(number), 0));
            for trailing in [0, 0x7f, 0xff] {
                let more = [&out[..], &[trailing; 9]].concat();
                let mut left = more.as_slice();
                assert_eq!(
                    (decode(&mut left), left),
                    (Some(number), &[trailing; 9][..]),
                    "{number} followed by {trailing:#x}"
                );
            }
            for cut in 0..out.len() {
                assert_eq!(decode(&mut &out[..cut]), None, "{number} truncated to {cut} bytes");
            }
        }
        assert_eq!(decode(&mut [0x80; 11].as_slice()), None, "too long");
        assert_eq!(decode(&mut [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2].as_slice()), None, "65 bits");
    }
}
