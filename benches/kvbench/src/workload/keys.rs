//! Formats key numbers as 16-byte keys without allocating.

/// Size of every key.
pub const KEY_BYTES: usize = 16;
/// Maximum size of the key prefix.
pub const PREFIX_BYTES_MAX: usize = 8;

/// A key: the prefix followed by a zero-padded decimal number.
pub type Key = [u8; KEY_BYTES];

/// Converts between key numbers and keys.
pub struct KeyFormatter {
    /// The prefix bytes as a little-endian integer.
    prefix: u128,
    /// Mask of the bytes after the prefix.
    digit_mask: u128,
    prefix_bytes: usize,
}

/// Returns the 8 ASCII digits of a number below 10^8, with the most significant digit in the lowest byte.
///
/// The conversion is SWAR (SIMD within a register): it splits the number into lanes of 4, then 2, then 1 digits. The
/// multiplications and shifts divide all lanes by 100 and by 10.
#[inline]
fn eight_digits(number: u32) -> u64 {
    let number = u64::from(number);
    let fours = (number / 10_000) | ((number % 10_000) << 32);
    let hundreds = ((fours * 10_486) >> 20) & 0x0000_007f_0000_007f;
    let twos = hundreds | ((fours - 100 * hundreds) << 16);
    let tens = ((twos * 103) >> 10) & 0x000f_000f_000f_000f;
    (tens | ((twos - 10 * tens) << 8)) + u64::from_le_bytes([b'0'; 8])
}

impl KeyFormatter {
    /// Creates a formatter that uses at most the first 8 bytes of `prefix`.
    pub const fn new(prefix: &str) -> KeyFormatter {
        let prefix_bytes = if prefix.len() < PREFIX_BYTES_MAX { prefix.len() } else { PREFIX_BYTES_MAX };
        let mut key = [0; KEY_BYTES];
        key.split_at_mut(prefix_bytes).0.copy_from_slice(prefix.as_bytes().split_at(prefix_bytes).0);
        KeyFormatter { prefix: u128::from_le_bytes(key), digit_mask: u128::MAX << (8 * prefix_bytes), prefix_bytes }
    }

    /// Returns the key for `number`. High digits that do not fit after the prefix are dropped.
    #[inline]
    pub fn key(&self, number: u64) -> Key {
        // Build the key in registers. Storing single bytes and reloading them as a word stalls store forwarding.
        let upper = eight_digits((number / 100_000_000 % 100_000_000) as u32);
        let digits = u128::from(upper) | (u128::from(eight_digits((number % 100_000_000) as u32)) << 64);
        ((digits & self.digit_mask) | self.prefix).to_le_bytes()
    }

    /// Returns a bound that sorts just after all keys with this prefix.
    pub fn end(&self) -> Key {
        ((u128::from_le_bytes([b'9' + 1; KEY_BYTES]) & self.digit_mask) | self.prefix).to_le_bytes()
    }

    /// Parses the number from a key.
    pub fn number(&self, key: &[u8]) -> u64 {
        let digits = key.get(self.prefix_bytes..).unwrap_or_default();
        digits.iter().fold(0, |number: u64, digit| number.wrapping_mul(10).wrapping_add(u64::from(digit & 0x0f)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_16_bytes_and_round_trip_their_number() {
        assert_eq!(KeyFormatter::new("k").key(7), *b"k000000000000007");
        assert_eq!(KeyFormatter::new("12345678").key(99_999_999), *b"1234567899999999");
        for number in [0, 1, 9_999, 10_000, 12_345_678, 99_999_999, 100_000_000, 9_999_999_999_999_999, u64::MAX] {
            let digits = format!("{number:016}");
            assert_eq!(KeyFormatter::new("").key(number), digits.as_bytes()[digits.len() - KEY_BYTES..]);
        }
        let formatter = KeyFormatter::new("k9");
        for number in (0..10_000).chain([123_456_789_012]) {
            let key = formatter.key(number);
            assert_eq!(key.len(), KEY_BYTES);
            assert_eq!(formatter.number(&key), number);
        }
    }
}
