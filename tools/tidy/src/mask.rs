//! A minimal Rust lexer that masks comments and literals, so that rules can search the code as plain text.
//!
//! Masking preserves byte offsets and newlines.

/// Returns `text` with every byte of a comment, string or character literal replaced by a space, except newlines.
pub fn code(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let previous = out.chars().next_back();
        let blank = non_code_len(rest, previous);
        if blank > 0 {
            let (masked, after) = rest.split_at(blank);
            out.extend(masked.bytes().map(|byte| if byte == b'\n' { '\n' } else { ' ' }));
            rest = after;
        } else {
            out.push(first);
            rest = rest.get(first.len_utf8()..).unwrap_or_default();
        }
    }
    assert_eq!(out.len(), text.len(), "masking must preserve byte offsets");
    out
}

/// Returns the byte ranges of the comments in `text`. Comment markers inside literals are ignored.
pub fn comments(text: &str) -> Vec<std::ops::Range<usize>> {
    let mut ranges = Vec::new();
    let mut at = 0;
    while let Some(first) = text[at..].chars().next() {
        let len = non_code_len(&text[at..], text[..at].chars().next_back());
        if len > 0 && first == '/' {
            ranges.push(at..at + len);
        }
        at += len.max(first.len_utf8());
    }
    ranges
}

/// Returns the length of the comment or literal at the start of `rest`, or 0 if `rest` starts with code.
///
/// `previous` is the preceding character. It distinguishes a raw string prefix from the end of an identifier.
fn non_code_len(rest: &str, previous: Option<char>) -> usize {
    if rest.starts_with("//") {
        return rest.find('\n').unwrap_or(rest.len());
    }
    if rest.starts_with("/*") {
        return block_comment_len(rest);
    }
    if rest.starts_with('"') {
        return string_len(rest);
    }
    if rest.starts_with('\'') {
        return char_literal_len(rest);
    }
    let in_word = previous.is_some_and(|c| c.is_alphanumeric() || c == '_');
    if !in_word { raw_string_len(rest) } else { 0 }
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
    let prefix = if rest.starts_with('r') {
        1
    } else if rest.starts_with("br") || rest.starts_with("cr") {
        2
    } else {
        return 0;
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
    use super::code;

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
