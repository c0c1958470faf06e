//! A minimal Rust lexer that masks comments and literals, so that rules can search the code as plain text.
//!
//! Masking preserves byte offsets and newlines. The same pass finds the tokens by which sizes are measured.

use std::ops::Range;

/// The result of lexing a Rust file.
#[derive(Default)]
pub struct Lexed {
    /// The text with every byte of a comment, string or character literal replaced by a space, except newlines.
    pub code: String,
    /// The byte ranges of the comments.
    pub comments: Vec<Range<usize>>,
    /// The byte offset of each word, literal and punctuation character.
    pub tokens: Vec<usize>,
}

/// Lexes `text`. A comma before a closing bracket is no token, because rustfmt adds it when it wraps a line.
pub fn lex(text: &str) -> Lexed {
    let bytes = text.as_bytes();
    let mut code = bytes.to_vec();
    let mut comments = Vec::new();
    let mut tokens = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let masked_len = match bytes[at] {
            b' ' | b'\t' | b'\r' | b'\n' => {
                at += 1;
                continue;
            }
            b'/' => comment_len(&text[at..]),
            b'"' => string_len(&text[at..]),
            b'\'' => char_literal_len(&text[at..]),
            b'r' | b'b' | b'c' => raw_string_len(&text[at..]),
            _ => 0,
        };
        match bytes[at] {
            b'/' if masked_len > 0 => comments.push(at..at + masked_len),
            b')' | b']' | b'}' => {
                tokens.pop_if(|last| bytes[*last] == b',');
                tokens.push(at);
            }
            _ => tokens.push(at),
        }
        if masked_len == 0 {
            at = word_end(bytes, at).max(at + 1);
        } else {
            code[at..at + masked_len].iter_mut().filter(|byte| **byte != b'\n').for_each(|byte| *byte = b' ');
            at += masked_len;
        }
    }
    let code = String::from_utf8(code).expect("masking replaces whole characters");
    Lexed { code, comments, tokens }
}

/// Returns the end of the identifier, keyword or number at `start`, or `start` if there is none.
pub fn word_end(bytes: &[u8], start: usize) -> usize {
    let mut end = start;
    while end < bytes.len() && matches!(bytes[end], b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | 0x80..) {
        end += 1;
    }
    end
}

/// Returns the length of the comment at the start of `rest`, or 0 if there is none.
fn comment_len(rest: &str) -> usize {
    match rest.as_bytes() {
        [b'/', b'/', ..] => rest.find('\n').unwrap_or(rest.len()),
        [b'/', b'*', ..] => block_comment_len(rest),
        _ => 0,
    }
}

/// Returns the length of the block comment at the start of `rest`. Block comments can nest.
fn block_comment_len(rest: &str) -> usize {
    let bytes = rest.as_bytes();
    let mut depth = 0;
    let mut at = 0;
    while at < bytes.len() {
        match bytes.get(at..at + 2) {
            Some(b"/*") => (depth, at) = (depth + 1, at + 2),
            Some(b"*/") => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            break;
        }
    }
    at
}

/// Returns the length of the string literal at the start of `rest`, including its quotes.
fn string_len(rest: &str) -> usize {
    let mut escaped = false;
    for (at, byte) in rest.bytes().enumerate().skip(1) {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return at + 1,
            _ => {}
        }
    }
    rest.len()
}

/// Returns the length of the character literal at the start of `rest`, or 0 for a lifetime.
fn char_literal_len(rest: &str) -> usize {
    let mut chars = rest.char_indices().skip(1);
    match (chars.next(), chars.next()) {
        (Some((_, '\\')), Some((at, escaped))) => {
            let from = at + escaped.len_utf8();
            rest.get(from..).and_then(|tail| tail.find('\'')).map_or(0, |end| from + end + 1)
        }
        (Some(_), Some((at, '\''))) => at + 1,
        _ => 0,
    }
}

/// Returns the length of the raw string (such as `r"` or `br#"`) at the start of `rest`, or 0 if there is none.
fn raw_string_len(rest: &str) -> usize {
    let prefix = match rest.as_bytes() {
        [b'r', ..] => 1,
        [b'b' | b'c', b'r', ..] => 2,
        _ => return 0,
    };
    let hashes = rest.bytes().skip(prefix).take_while(|byte| *byte == b'#').count();
    let open = prefix + hashes;
    if rest.as_bytes().get(open) != Some(&b'"') {
        return 0;
    }
    let close = format!("\"{}", "#".repeat(hashes));
    rest.get(open + 1..).and_then(|tail| tail.find(&close)).map_or(rest.len(), |end| open + 1 + end + close.len())
}

#[cfg(test)]
mod tests {
    fn code(text: &str) -> String {
        super::lex(text).code
    }

    #[test]
    fn comments_and_literals_are_blanked_in_place() {
        assert_eq!(code("a // b {\nc"), "a       \nc");
        assert_eq!(code("a /* b /* c */ d */ e"), "a                   e");
        assert_eq!(code(r#"f("x \" {", 1)"#), "f(        , 1)");
        assert_eq!(code("let c = '{'; let d: &'a str = '\\'';"), "let c =    ; let d: &'a str =     ;");
        assert_eq!(code("r#\"a \" b\"# x"), "           x");
        assert_eq!(code("br\"a\" r#type bar"), "      r#type bar");
        assert_eq!(code("'§' é").len(), "'§' é".len());
    }
}
