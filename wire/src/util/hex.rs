//! Hexadecimal text, with 2 digits for each byte.

/// Returns `bytes` in lowercase digits.
pub fn encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Reverses [`encode`], for digits of either case. Returns `None` for an odd length or any other character.
pub fn decode(text: &str) -> Option<Vec<u8>> {
    text.as_bytes().chunks(2).map(|pair| byte(pair[0], *pair.get(1)?)).collect()
}

/// Returns the byte that 2 ASCII digits stand for, or `None` if either is no digit.
pub fn byte(high: u8, low: u8) -> Option<u8> {
    Some((char::from(high).to_digit(16)? * 16 + char::from(low).to_digit(16)?) as u8)
}
