//! Checks that the repository paths in Markdown files exist, as files or as directories.
//!
//! A link target is resolved against the directory of the Markdown file. A word in backticks is a path if it starts
//! with one of [`TOP_LEVEL_DIRS`] and a slash; it is resolved against the root or the file's directory. `:line` and
//! `#anchor` suffixes are removed first. URLs, words with wildcards or placeholders, and fenced code blocks are not
//! checked.
//!
//! In other files, the pages of `docs` that comments and messages name must exist.

use crate::markdown::unfenced_lines;
use crate::tree::{File, resolve};
use crate::{Finding, Tree};

const TOP_LEVEL_DIRS: [&str; 8] = ["client", "server", "storage", "wire", "benches", "tools", "docs", ".ci"];
/// Characters that mark a word as a pattern or template.
const PLACEHOLDER_CHARS: [char; 10] = ['*', '?', '[', ']', '{', '}', '<', '>', '$', '…'];
/// Uppercase words that stand for a variable part of a path, as in `NAME.rs`.
const PLACEHOLDER_WORDS: [&str; 6] = ["NAME", "FILE", "DIR", "DATE", "YYYY", "TARGET"];

pub fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in tree.markdown_files() {
        check_file(tree, file, &mut findings);
    }
    // The canaries of this crate name missing pages on purpose.
    for file in tree.files.iter().filter(|file| !file.path.ends_with(".md") && !file.path.starts_with("tools/tidy/")) {
        check_named_pages(tree, file, &mut findings);
    }
    findings
}

fn check_named_pages(tree: &Tree, file: &File, findings: &mut Vec<Finding>) {
    // A crate can have its own `docs` folder.
    let parents = || file.path.match_indices('/').map(|(end, _)| &file.path[..end]);
    for (offset, _) in file.text.match_indices("docs/") {
        let (_, rest) = file.text.split_at(offset);
        let word = rest.split(|c: char| !c.is_ascii_alphanumeric() && !"/-_.".contains(c)).next();
        let path = word.unwrap_or_default().trim_end_matches('.');
        if path.ends_with(".md") && !tree.exists(path) && !parents().any(|dir| tree.exists(&format!("{dir}/{path}"))) {
            findings.push(Finding::new(file, offset, format!("page `{path}` does not exist; update or remove it")));
        }
    }
}

fn check_file(tree: &Tree, file: &File, findings: &mut Vec<Finding>) {
    let dir = file.path.rsplit_once('/').map_or("", |(dir, _)| dir);
    let exists = |base: &str, path: &str| resolve(base, path).is_some_and(|path| tree.exists(&path));
    let mut open_span = None;
    for (offset, line) in unfenced_lines(&file.text) {
        // A code span can continue on the next line, but not in the next paragraph.
        if line.trim().is_empty() {
            open_span = None;
        }
        let (prose, code) = split_code_spans(line, &mut open_span);
        for path in link_targets(&prose).filter(|path| !exists(dir, path)) {
            let message = format!("link target `{path}` does not exist; links are relative to this file");
            findings.push(Finding::new(file, offset, message));
        }
        for path in code.split_whitespace().filter_map(quoted_path) {
            if !exists("", path) && !exists(dir, path) {
                findings.push(Finding::new(file, offset, format!("path `{path}` does not exist; update or remove it")));
            }
        }
    }
}

/// Returns the text of `line` outside code spans, and the text inside them.
///
/// `open_span` is the number of backticks that opened the current span. Only a run of the same length closes it.
fn split_code_spans(line: &str, open_span: &mut Option<usize>) -> (String, String) {
    let mut prose = String::new();
    let mut code = String::new();
    let mut rest = line;
    while !rest.is_empty() {
        let (text, tail) = rest.split_at(rest.find('`').unwrap_or(rest.len()));
        let output = if open_span.is_some() { &mut code } else { &mut prose };
        output.extend([text, " "]);
        rest = tail.trim_start_matches('`');
        let backticks = tail.len() - rest.len();
        if *open_span == Some(backticks) {
            *open_span = None;
        } else if open_span.is_none() && backticks > 0 {
            *open_span = Some(backticks);
        }
    }
    (prose, code)
}

/// Yields the local paths that a line links to, as `[text](target)` or as `[label]: target`.
fn link_targets(prose: &str) -> impl Iterator<Item = &str> {
    let inline = prose.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let definition = prose.trim_start().strip_prefix('[').and_then(|rest| {
        let (label, rest) = rest.split_once(']')?;
        // `[^label]:` starts a footnote.
        rest.strip_prefix(':').filter(|_| !label.starts_with('^'))
    });
    // A title may follow the target.
    let targets = inline.chain(definition).filter_map(|target| target.split_whitespace().next());
    targets.filter(|target| !target.contains("://") && !target.starts_with("mailto:")).filter_map(literal_path)
}

/// Returns the repository path that a word in a code span names, if any.
fn quoted_path(word: &str) -> Option<&str> {
    let word = word.trim_start_matches(['"', '\'', '(']).trim_end_matches(['"', '\'', ')', ',', ';']);
    let (first, _) = word.split_once('/')?;
    literal_path(word).filter(|_| TOP_LEVEL_DIRS.contains(&first))
}

/// Removes a `:line` or `#anchor` suffix. Returns `None` for a bare anchor, a pattern or a template.
fn literal_path(word: &str) -> Option<&str> {
    let path = word.split([':', '#']).next()?;
    let has_ellipsis = path.split('/').any(|part| part != ".." && part.contains(".."));
    let has_variable = path.split(|c: char| !c.is_ascii_alphanumeric()).any(|part| PLACEHOLDER_WORDS.contains(&part));
    let is_template = path.contains(PLACEHOLDER_CHARS) || has_ellipsis || has_variable;
    (!path.is_empty() && !is_template).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_findings(text: &str) -> usize {
        let files = [("storage/README.md", text), ("storage/docs/a.md", ""), ("wire/src/lib.rs", ""), (".ci/run", "")];
        check(&Tree::from_files(&files)).len()
    }

    #[test]
    fn canary_broken_link() {
        assert_eq!(count_findings("[a](docs/b.md) and [`b`](../wire/b.rs#c)"), 2);
        assert_eq!(count_findings("[a](wire/src/lib.rs)"), 1);
        assert_eq!(count_findings("[a](../../wire)"), 1);
        assert_eq!(count_findings("[a]: docs/b.md"), 1);
        assert_eq!(count_findings("[a](docs/a.md#b) [b](../wire/ \"title\") [c](#d) [d](https://example.com/e)"), 0);
        assert_eq!(count_findings("`a[0](b)`\n```\n[a](b)\n```\n[^a]: A footnote."), 0);
    }

    #[test]
    fn canary_missing_page_in_code() {
        let count = |text| check(&Tree::from_files(&[("a.rs", text), ("docs/use/a.md", "")])).len();
        assert_eq!(count("// See docs/a.md. Or `docs/b.md`"), 2);
        assert_eq!(count("// See docs/use/a.md. Or `docs/*.md`"), 0);
    }

    #[test]
    fn canary_missing_quoted_path() {
        assert_eq!(count_findings("`wire/src/main.rs`"), 1);
        assert_eq!(count_findings("| `wire/sr` | `.ci/long:3` |"), 2);
        assert_eq!(count_findings("`sh\ntools/run.sh --all` tools/prose"), 1);
        assert_eq!(count_findings("`wire/src/lib.rs:7` `wire/src/` `wire/src` `.ci/run` `docs/a.md#b`"), 0);
        assert_eq!(count_findings("`wire/*.rs` `wire/{a,b}` `wire/<name>` `wire/NAME.rs` `wire/...` `target/dist`"), 0);
    }
}
