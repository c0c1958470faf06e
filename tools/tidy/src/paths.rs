//! Extracts Rust paths from masked code: flattened `use` trees, and inline paths such as `a::b::c`.

use crate::mask::word_end;

/// An occurrence of a Rust path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathRef {
    /// The segments, joined with `::`.
    pub path: String,
    /// Byte offset of the path, or of the `use` keyword that imports it.
    pub offset: usize,
}

impl PathRef {
    /// Returns whether this path equals `prefix` or names an item inside it.
    pub fn is_under(&self, prefix: &str) -> bool {
        self.path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
    }
}

/// Returns every imported path in `code`, and every inline path with at least two segments. `code` must be masked.
pub fn paths(code: &str) -> Vec<PathRef> {
    let mut found = Vec::new();
    let mut at = 0;
    while let Some(word) = next_word(code, at) {
        let text = code.get(word.clone()).unwrap_or_default();
        at = word.end;
        if text == "use" {
            let rest = code.get(at..).unwrap_or_default();
            let end = rest.find(';').unwrap_or(rest.len());
            let tree = rest.get(..end).unwrap_or_default();
            expand("", tree, &mut |path| found.push(PathRef { path, offset: word.start }));
            at += end;
            continue;
        }
        let mut path = text.to_owned();
        while let Some(tail) = code.get(at..).and_then(|rest| rest.strip_prefix("::")) {
            let Some(next) = next_word(tail, 0).filter(|next| next.start == 0) else { break };
            path.push_str("::");
            path.push_str(tail.get(next.clone()).unwrap_or_default());
            at += 2 + next.end;
        }
        // A leading `::`, as in `<T>::a::b`, means that the first segment is missing. Skip such a path.
        let continues = code.get(..word.start).is_some_and(|before| before.ends_with("::"));
        if path.contains("::") && !continues {
            found.push(PathRef { path, offset: word.start });
        }
    }
    found
}

/// Returns the byte range of the first word at or after `from`.
fn next_word(code: &str, from: usize) -> Option<std::ops::Range<usize>> {
    let bytes = code.as_bytes();
    let mut start = from;
    while start < bytes.len() {
        let end = word_end(bytes, start);
        if end > start {
            return Some(start..end);
        }
        start += 1;
    }
    None
}

/// Flattens a `use` tree: for `a::{b, c::d as e}`, calls `found` with `a::b` and `a::c::d`.
fn expand(prefix: &str, tree: &str, found: &mut impl FnMut(String)) {
    for branch in branches(tree) {
        let branch = branch.trim().trim_start_matches("::");
        let unaliased = branch.split(" as ").next().unwrap_or_default();
        match branch.split_once('{') {
            Some((head, inner)) => {
                let inner = inner.rsplit_once('}').map_or(inner, |(inner, _)| inner);
                let head = head.trim().trim_end_matches("::");
                expand(&join_path(prefix, head), inner, found);
            }
            None if unaliased.trim() == "self" => found(prefix.to_owned()),
            None if !unaliased.trim().is_empty() => found(join_path(prefix, unaliased.trim().trim_end_matches("::*"))),
            None => {}
        }
    }
}

fn join_path(prefix: &str, head: &str) -> String {
    match (prefix, head) {
        ("", head) => head.to_owned(),
        (prefix, "") => prefix.to_owned(),
        (prefix, head) => format!("{prefix}::{head}"),
    }
}

/// Splits `tree` at the commas that are outside braces.
fn branches(tree: &str) -> Vec<&str> {
    let mut depth = 0;
    let mut start = 0;
    let mut found = Vec::new();
    for (at, byte) in tree.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' => depth -= 1,
            b',' if depth == 0 => {
                found.push(tree.get(start..at).unwrap_or_default());
                start = at + 1;
            }
            _ => {}
        }
    }
    found.push(tree.get(start..).unwrap_or_default());
    found
}

#[cfg(test)]
mod tests {
    use super::paths;

    #[test]
    fn use_trees_and_inline_paths_are_expanded() {
        let code =
            "use std::{fs, time::{self, Instant as I}};\nuse a::*;\nfn f() { tokio::spawn(x); y.b(crate::net::z()) }";
        let names: Vec<String> = paths(code).into_iter().map(|path_ref| path_ref.path).collect();
        assert_eq!(names, ["std::fs", "std::time", "std::time::Instant", "a", "tokio::spawn", "crate::net::z"]);
    }
}
