//! Splits a line of the shell into words.
//!
//! POSIX rules would remove the backslashes and quotes of a key that is pasted from `scan`, and those of a JSON value.

use crate::data::notation::key_text;

/// A word without its quotes.
#[derive(Debug, Default)]
pub struct Word {
    pub text: String,
    /// The byte offsets of the word in the line, with its quotes.
    pub span: std::ops::Range<usize>,
    /// Whether the closing quote or bracket is missing, or text follows the closing quote.
    pub is_open: bool,
}

/// Returns the words of `line`. A quote or a bracket counts only at the start of a word, or after `--option=`.
/// A `#` at the start of a word begins a comment.
pub fn split(line: &str) -> Vec<Word> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    let plain_length = |text: &str| text.find(char::is_whitespace).unwrap_or(text.len());
    while !rest.is_empty() && !rest.starts_with('#') {
        let equals = rest[..plain_length(rest)].find('=').filter(|_| rest.starts_with("--"));
        let (option, body) = rest.split_at(equals.map_or(0, |at| at + 1));
        let is_quoted = body.starts_with(['\'', '"']);
        let (body, closed) = match body.chars().next() {
            Some(quote @ ('\'' | '"')) => (&body[1..], body[1..].split_once(quote)),
            Some('(' | '[' | '{') => (body, bracket_length(body).map(|length| body.split_at(length))),
            _ => (body, Some(("", body))),
        };
        let (enclosed, after) = closed.unwrap_or((body, ""));
        let (tail, after) = after.split_at(plain_length(after));
        let span = line.len() - rest.len()..line.len() - after.len();
        let is_open = closed.is_none() || (is_quoted && !tail.is_empty());
        words.push(Word { text: [option, enclosed, tail].concat(), span, is_open });
        rest = after.trim_start();
    }
    words
}

/// Returns the length of `text` up to the bracket that closes its first. Those in JSON strings do not count.
fn bracket_length(text: &str) -> Option<usize> {
    let mut bytes = text.bytes().enumerate();
    let mut depth = 0usize;
    let mut is_in_string = false;
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' if depth <= 1 => return Some(at + 1),
            b')' | b']' | b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Returns the text form of `key`, with the further escapes that make it one word of the shell.
pub fn key_word(key: &[u8]) -> String {
    let text = key_text(key);
    if matches!(&split(&text)[..], [word] if word.text == text && !word.is_open) {
        return text;
    }
    let escape = |(at, c): (usize, char)| match c.is_whitespace() || (at == 0 && "'\"([{#".contains(c)) {
        true => c.to_string().bytes().map(|byte| format!("\\x{byte:02x}")).collect(),
        false => c.to_string(),
    };
    text.char_indices().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::notation::Key;

    #[test]
    fn escapes_tuples_and_json_stay_as_they_are() {
        let texts = |line: &str| Vec::from_iter(split(line).into_iter().map(|word| word.text));
        let words = [r"é\xff", r#"("a\") b", 1)"#, r#"{"a": [1, 2]}"#, "{tag}:it's", r#"--prefix=("a", 1)"#];
        assert_eq!(texts(&words.join("  ")), words);
        assert_eq!(texts(r#" 'a "b"' "it's é" '' --end='a b'"#), [r#"a "b""#, "it's é", "", "--end=a b"]);
        assert!(["'", "(1, 2", "{\"}", "(\\"].iter().all(|line| split(line)[0].is_open));
        assert_eq!(texts("del a#b '#c' # but keep d"), ["del", "a#b", "#c"]);
        assert!(split(r#""say \"hi\"""#)[0].is_open);
    }

    #[test]
    fn every_printed_key_is_one_word_that_names_the_key() {
        let parts = ["", "q", " ", "\u{a0}", "'", "\"", "(", ")", "{", "}", "#", "\\", "-", "\u{2}", "\0"];
        for key in parts[1..].iter().flat_map(|a| parts.map(|b| parts.map(|c| [a, b, c].concat()))).flatten() {
            let words = split(&key_word(key.as_bytes()));
            assert!(words.len() == 1 && !words[0].is_open, "{key:?}");
            assert_eq!(Key::parse(words[0].text.as_bytes()).unwrap().as_bytes(), key.as_bytes());
        }
    }
}
