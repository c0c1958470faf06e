//! Limits Rust comment lines and Markdown prose lines to 120 columns, which rustfmt does not enforce.
//!
//! Columns are counted in characters. Table rows, fenced code blocks and lines that consist of one URL cannot be
//! wrapped, so they are exempt, both in Markdown files and in comments.

use crate::markdown::{Fences, lines, unfenced_lines};
use crate::tree::File;
use crate::{Finding, Tree};

const COLUMNS_MAX: usize = 120;

pub fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in tree.rust_files() {
        check_comments(file, &mut findings);
    }
    for file in tree.markdown_files() {
        for (offset, line) in unfenced_lines(&file.text).filter(|(_, line)| !is_unwrappable(line)) {
            findings.extend(check_line(file, offset, line));
        }
    }
    findings
}

/// Checks every line that contains a comment, including comments that follow code.
fn check_comments(file: &File, findings: &mut Vec<Finding>) {
    let mut comments = file.comments.iter().peekable();
    let mut fences = Fences::default();
    for (offset, line) in lines(&file.text) {
        while comments.next_if(|comment| comment.end <= offset).is_some() {}
        if comments.peek().is_none_or(|comment| comment.start > offset + line.len()) {
            // An unclosed code block ends with its comment.
            fences = Fences::default();
            continue;
        }
        let content = line.trim_start().strip_prefix("//").map(|rest| rest.trim_start_matches(['/', '!']));
        if !content.is_some_and(|content| fences.is_code(content) || is_unwrappable(content)) {
            findings.extend(check_line(file, offset, line));
        }
    }
}

/// Returns whether `line` is a table row or a single URL.
fn is_unwrappable(line: &str) -> bool {
    let line = line.trim();
    let is_url = ["http://", "https://"].iter().any(|scheme| line.trim_start_matches('<').starts_with(scheme));
    line.starts_with('|') || (is_url && !line.contains(char::is_whitespace))
}

fn check_line(file: &File, offset: usize, line: &str) -> Option<Finding> {
    let columns = line.chars().count();
    (columns > COLUMNS_MAX)
        .then(|| Finding::new(file, offset, format!("line has {columns} columns, the limit is {COLUMNS_MAX}; wrap it")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reported line numbers, after replacing each `@` in `text` with `width` two-byte characters.
    fn reported(path: &str, text: &str, width: usize) -> Vec<usize> {
        let text = text.replace('@', &"é".repeat(width));
        check(&Tree::from_files(&[(path, &text)])).iter().map(|finding| finding.line).collect()
    }

    #[test]
    fn canary_long_comment() {
        assert_eq!(reported("a.rs", "fn f() {}\n// @", 118), [2]);
        assert_eq!(reported("a.rs", "fn f() {}\n// @", 117), [0; 0]);
        assert_eq!(reported("a.rs", "//! @\nfn f() {} // @\n/*\n@\n*/", 121), [1, 2, 4]);
        assert_eq!(reported("a.rs", "// a\nconst A: &str = \"// @\n// @\";\n// b", 121), [0; 0]);
        assert_eq!(reported("a.rs", "/// ```\n/// @\n/// ```\n/// | @ |\n/// <https://@>\n/// @", 121), [6]);
        assert_eq!(reported("a.rs", "/// ```\nfn f() {}\n/// @", 121), [3]);
    }

    #[test]
    fn canary_long_markdown_line() {
        assert_eq!(reported("a.md", "a\n@", 121), [2]);
        assert_eq!(reported("a.md", "a\n@", 120), [0; 0]);
        assert_eq!(reported("a.md", "| @ |\n```sh\n@\n```\nhttps://@\nhttps://@ and text", 121), [6]);
        assert_eq!(reported("a.txt", "@", 121), [0; 0]);
    }
}
