//! Keys and values in a form that is safe to show.

use serde::Serialize;

/// The most bytes of [`Text::text`].
const TEXT_BYTES_MAX: usize = 1024;

/// A key or a value for display.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Text {
    /// The first 1 KiB. HTML is not escaped, so the page must set it as text.
    pub text: String,
    /// Whether `text` has escapes such as `\xff`, for invalid UTF-8, control characters and characters that reorder
    /// text. A backslash is then doubled.
    pub is_binary: bool,
    /// The size of the whole key or value.
    pub bytes: usize,
}

impl Text {
    /// Returns the text of a whole key or value.
    pub fn new(bytes: &[u8]) -> Text {
        Text::from_prefix(bytes, bytes.len())
    }

    /// Returns the text of a key or value of `bytes` bytes, which starts with `prefix`.
    pub fn from_prefix(prefix: &[u8], bytes: usize) -> Text {
        let mut shown = &prefix[..prefix.len().min(TEXT_BYTES_MAX)];
        // A cut in the middle of a character does not make the text binary.
        if let Some(error) = str::from_utf8(shown).err().filter(|e| shown.len() < bytes && e.error_len().is_none()) {
            shown = &shown[..error.valid_up_to()];
        }
        if let Some(text) = str::from_utf8(shown).ok().filter(|text| !text.contains(needs_escape)) {
            return Text { text: text.to_owned(), is_binary: false, bytes };
        }
        let pieces = shown.utf8_chunks().flat_map(|chunk| {
            let valid = chunk.valid().chars().map(|c| match c == '\\' || needs_escape(c) {
                true => c.to_string().as_bytes().escape_ascii().to_string(),
                false => c.to_string(),
            });
            valid.chain([chunk.invalid().escape_ascii().to_string()])
        });
        let mut length = 0;
        let fits = |piece: &String| {
            length += piece.len();
            length <= TEXT_BYTES_MAX
        };
        Text { text: pieces.take_while(fits).collect(), is_binary: true, bytes }
    }
}

/// Returns whether `c` is a control character, a line separator or a bidirectional control (Unicode annex 9).
fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_binary_text_is_escaped() {
        for (bytes, text, is_binary) in [
            (&b"<b>\\n"[..], "<b>\\n", false),
            ("grüß".as_bytes(), "grüß", false),
            (b"a\xff\0\\\n", r"a\xff\x00\\\n", true),
            ("a\u{202e}b".as_bytes(), r"a\xe2\x80\xaeb", true),
            (b"a\xc3", r"a\xc3", true),
        ] {
            assert_eq!(Text::new(bytes), Text { text: text.to_owned(), is_binary, bytes: bytes.len() });
        }
    }

    #[test]
    fn long_text_is_cut_between_characters() {
        let long = Text::new("€".repeat(1000).as_bytes());
        assert_eq!((long.text.len(), long.is_binary, long.bytes), (1023, false, 3000));
        assert_eq!(Text::new(&[0xff; 5000]).text, r"\xff".repeat(256));
    }
}
