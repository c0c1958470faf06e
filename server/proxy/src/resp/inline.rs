//! Parser for inline commands: one line of words separated by whitespace.
//!
//! A word may be quoted. Double quotes allow escapes such as `\n` and `\x41`; single quotes allow only `\'`.

use super::{ProtocolError, write};
use ringkv_wire::hex;

/// Encodes an inline command as a RESP array. Returns `None` if the line is blank.
///
/// # Errors
/// If a quote is not closed, a closing quote is not followed by whitespace, or a `\x` escape is invalid.
pub fn as_array(line: &[u8]) -> Result<Option<Vec<u8>>, ProtocolError> {
    let words = words(line)?;
    Ok((!words.is_empty()).then(|| write::command(&words)))
}

fn words(line: &[u8]) -> Result<Vec<Vec<u8>>, ProtocolError> {
    let mut words = Vec::new();
    let mut bytes = line.iter().copied().peekable();
    loop {
        while bytes.next_if(u8::is_ascii_whitespace).is_some() {}
        if bytes.peek().is_none() {
            return Ok(words);
        }
        let mut word = Vec::new();
        while let Some(byte) = bytes.next_if(|byte| !byte.is_ascii_whitespace()) {
            match byte {
                b'"' | b'\'' => {
                    parse_quoted(byte, &mut bytes, &mut word)?;
                    if bytes.peek().is_some_and(|next| !next.is_ascii_whitespace()) {
                        return Err(ProtocolError::UnbalancedQuotes);
                    }
                }
                other => word.push(other),
            }
        }
        words.push(word);
    }
}

/// Appends the unescaped text up to the closing `quote` to `word`, and consumes that quote.
fn parse_quoted(
    quote: u8,
    bytes: &mut std::iter::Peekable<impl Iterator<Item = u8>>,
    word: &mut Vec<u8>,
) -> Result<(), ProtocolError> {
    loop {
        let byte = bytes.next().ok_or(ProtocolError::UnbalancedQuotes)?;
        if byte == quote {
            return Ok(());
        }
        if byte != b'\\' {
            word.push(byte);
            continue;
        }
        let escaped = bytes.next().ok_or(ProtocolError::UnbalancedQuotes)?;
        match (quote, escaped) {
            (b'\'', b'\'') => word.push(b'\''),
            (b'\'', other) => word.extend([b'\\', other]),
            (_, b'n') => word.push(b'\n'),
            (_, b'r') => word.push(b'\r'),
            (_, b't') => word.push(b'\t'),
            (_, b'a') => word.push(7),
            (_, b'b') => word.push(8),
            (_, b'x') => {
                let byte = bytes.next().zip(bytes.next()).and_then(|(high, low)| hex::byte(high, low));
                word.push(byte.ok_or(ProtocolError::UnbalancedQuotes)?);
            }
            (_, other) => word.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_split_at_spaces_outside_quotes() {
        let text = |line: &str| {
            words(line.as_bytes()).map(|w| w.into_iter().map(|w| String::from_utf8(w).unwrap()).collect::<Vec<_>>())
        };
        assert_eq!(text(" get  a \r\n").unwrap(), ["get", "a"]);
        assert_eq!(text("set a \"b \\\"c\\\" \\x41\\n\"").unwrap(), ["set", "a", "b \"c\" A\n"]);
        assert_eq!(text("set a 'b \\' \\n'").unwrap(), ["set", "a", "b ' \\n"]);
        assert_eq!(text("set a ''").unwrap(), ["set", "a", ""]);
        assert_eq!(text("\r\n").unwrap(), Vec::<String>::new());
        for bad in ["get \"a", "get 'a", "get \"a\"b", "get \"\\x4\"", "get \"\\"] {
            assert_eq!(text(bad), Err(ProtocolError::UnbalancedQuotes), "{bad}");
        }
        assert_eq!(as_array(b"get a\r\n").unwrap().unwrap(), b"*2\r\n$3\r\nget\r\n$1\r\na\r\n");
    }
}
