//! Finds the functions of a Rust file and measures their length by brace matching.

use crate::tree::File;

/// A function that has a body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Function {
    /// The unqualified name.
    pub name: String,
    /// Byte offset of the `fn` keyword.
    pub offset: usize,
    /// Number of tokens from `fn` to the closing brace, outside assertions.
    pub tokens: usize,
}

/// Returns the functions of a Rust file, including nested ones.
pub fn functions(file: &File) -> Vec<Function> {
    let code = file.code.as_str();
    let mut found = Vec::new();
    for (offset, _) in code.match_indices("fn ") {
        if is_word_byte(code.as_bytes().get(offset.wrapping_sub(1)).copied()) {
            continue;
        }
        let after = code.get(offset + 3..).unwrap_or_default();
        let name: String = after.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
        if name.is_empty() {
            continue;
        }
        if let Some(end) = body_end(after) {
            found.push(Function { name, offset, tokens: file.tokens.count_in(offset..offset + 3 + end) });
        }
    }
    found
}

/// Returns the end offset of the body in `after` (the text that follows `fn `), or `None` if there is no body.
fn body_end(after: &str) -> Option<usize> {
    let mut depth = 0i32;
    for (at, byte) in after.bytes().enumerate() {
        match byte {
            b'(' | b'[' => depth += 1,
            b')' | b']' => depth -= 1,
            b';' if depth == 0 => return None,
            b'{' if depth == 0 => return closing_brace(after, at),
            _ => {}
        }
    }
    None
}

/// Returns the offset just past the brace that matches the opening brace at `open`.
pub fn closing_brace(code: &str, open: usize) -> Option<usize> {
    group_end(code, open, b"{}")
}

/// Returns the offset just past the first pair of the brackets `left` and `right` that opens at or after `from`.
pub fn group_end(code: &str, from: usize, &[left, right]: &[u8; 2]) -> Option<usize> {
    let mut depth = 0i32;
    for (at, byte) in code.bytes().enumerate().skip(from) {
        match byte {
            _ if byte == left => depth += 1,
            _ if byte == right => depth -= 1,
            _ => continue,
        }
        if depth == 0 {
            return Some(at + 1);
        }
    }
    None
}

/// Returns whether `byte` can be part of an ASCII identifier.
pub fn is_word_byte(byte: Option<u8>) -> bool {
    byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn function_length_spans_fn_to_closing_brace() {
        let file = File::new("a.rs", "trait T {\n  fn a();\n  fn b(x: [u8; 2]) -> u8\n  {\n  1 }\n}\nlet f: fn(u8);\n");
        assert_eq!(functions(&file), vec![Function { name: "b".into(), offset: 22, tokens: 17 }]);
    }
}
