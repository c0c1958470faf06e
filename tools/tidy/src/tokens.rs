//! The measure of code size: words, literals and punctuation characters outside comments and assertions.
//!
//! A limit on lines rewards packed statements, short names, and the removal of comments and assertions. A limit on
//! these tokens does not.

use std::ops::Range;

use crate::functions::group_end;
use crate::modules::test_ranges;
use crate::tree::File;

const ASSERTIONS: [&str; 6] =
    ["assert", "assert_eq", "assert_ne", "debug_assert", "debug_assert_eq", "debug_assert_ne"];

/// The byte offsets of a file's tokens, in ascending order.
#[derive(Debug, Clone)]
pub struct Tokens(Vec<usize>);

impl Tokens {
    /// Takes the offsets of all tokens of the masked `code`, and drops each assertion with its semicolon.
    pub fn without_assertions(code: &str, offsets: Vec<usize>) -> Tokens {
        let mut tokens = Tokens(offsets);
        for (bang, _) in code.match_indices('!') {
            let start = code[..bang].trim_end_matches(|c: char| c.is_alphanumeric() || c == '_').len();
            let is_assertion = ASSERTIONS.contains(&&code[start..bang]) && code[bang..].starts_with("!(");
            if is_assertion && let Some(end) = group_end(code, bang, b"()") {
                let semicolon_len = usize::from(code[end..].starts_with(';'));
                let indexes = tokens.indexes_of(start..end + semicolon_len);
                tokens.0.drain(indexes);
            }
        }
        tokens
    }

    /// Returns the number of tokens.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the number of tokens that start within `bytes`.
    pub fn count_in(&self, bytes: Range<usize>) -> usize {
        self.indexes_of(bytes).len()
    }

    fn indexes_of(&self, bytes: Range<usize>) -> Range<usize> {
        self.0.partition_point(|&at| at < bytes.start)..self.0.partition_point(|&at| at < bytes.end)
    }
}

/// Returns the number of tokens of `file` outside its `#[cfg(test)]` items.
pub fn outside_tests(file: &File) -> usize {
    let in_tests: usize = test_ranges(file).into_iter().map(|item| file.tokens.count_in(item)).sum();
    file.tokens.count() - in_tests
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(text: &str) -> usize {
        outside_tests(&File::new("a.rs", text))
    }

    #[test]
    fn each_word_literal_and_punctuation_character_counts_once() {
        assert_eq!(count("let größe = 1_000 / b;"), 7);
        assert_eq!(count(r##"f("a // b", ')', r#"c " d"#)"##), 8);
    }

    #[test]
    fn packing_does_not_lower_the_count() {
        assert!(count("let (a, b) = (x, y);") >= count("let a = x;\nlet b = y;"));
        assert!(count("let (a, b, c) = (x, y, z);") >= count("let a = x;\nlet b = y;\nlet c = z;"));
        assert_eq!(count("f(a,b);g();"), count("f(\n    a,\n    b, // Why.\n);\n\ng();"));
    }

    #[test]
    fn short_names_and_messages_do_not_lower_the_count() {
        assert_eq!(count("let t = f(\"no\");"), count("let retry_at_ns = next_attempt(\"what failed, and why\");"));
    }

    #[test]
    fn deleting_comments_and_assertions_does_not_lower_the_count() {
        let bare = count("fn f() { g(); }");
        assert_eq!(count("//! A.\n/// B.\nfn f() { /* C. */ g(); // D.\n}"), bare);
        for name in ASSERTIONS {
            assert_eq!(count(&format!("fn f() {{ {name}!(a(!b),\n\")\"); g(); {name}!(c) }}")), bare, "{name}");
        }
        assert_eq!(count("reassert!(a); assert(a);"), 11);
    }

    #[test]
    fn deleting_tests_does_not_lower_the_count() {
        assert_eq!(count("#[cfg(test)]\nmod a;\nfn f() {}\n#[cfg(test)]\nmod b { #[cfg(test)] fn g() {} }"), 6);
        assert_eq!(count("enum A { #[cfg(test)] B }\nfn f() {}"), count("enum A { #[cfg(unix)] B }\nfn f() {}"));
    }
}
