//! Limits files to 1,000 lines, functions to 70 lines, and `ARCHITECTURE.md` to 20 KB.
//!
//! `tools/tidy/long-functions.txt` lists the exceptions for functions. It is a ratchet: a listed function must not
//! grow, its entry must be lowered when it shrinks, and no entry may be added.

use std::collections::BTreeMap;

use crate::functions::functions;
use crate::{Finding, Tree};

const FILE_LINES_MAX: usize = 1_000;
const FUNCTION_LINES_MAX: usize = 70;
const ARCHITECTURE: &str = "ARCHITECTURE.md";
const ARCHITECTURE_BYTES_MAX: usize = 20_000;
/// The list of exceptions, with one `path name lines` entry per line.
const RATCHET: &str = "tools/tidy/long-functions.txt";

pub fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in tree.rust_files().filter(|file| file.lines() > FILE_LINES_MAX) {
        let message = format!("file has {} lines, the limit is {FILE_LINES_MAX}; split it into modules", file.lines());
        findings.push(Finding::for_file(&file.path, message));
    }
    let bytes = tree.get(ARCHITECTURE).map_or(0, |page| page.text.len());
    if bytes > ARCHITECTURE_BYTES_MAX {
        let message =
            format!("page has {bytes} bytes, the limit is {ARCHITECTURE_BYTES_MAX}; move details to docs/design");
        findings.push(Finding::for_file(ARCHITECTURE, message));
    }
    let allowlist = parse_ratchet(tree, &mut findings);
    let mut seen: BTreeMap<(&str, String), usize> = BTreeMap::new();
    for file in tree.rust_files() {
        for function in functions(file).into_iter().filter(|function| function.lines > FUNCTION_LINES_MAX) {
            let allowed =
                allowlist.get(&(file.path.as_str(), function.name.as_str())).copied().unwrap_or(FUNCTION_LINES_MAX);
            if function.lines > allowed {
                let message =
                    format!("`{}` has {} lines but may have at most {allowed}", function.name, function.lines);
                findings.push(Finding::new(file, function.offset, message));
            }
            let longest = seen.entry((file.path.as_str(), function.name)).or_default();
            *longest = function.lines.max(*longest);
        }
    }
    // Report entries that allow more lines than the function has, so that it cannot grow back.
    for ((path, name), allowed) in allowlist {
        let current = seen.get(&(path, name.to_owned())).copied().unwrap_or_default();
        if current < allowed {
            let message = match current {
                0 => format!("`{name}` in {path} is no longer too long; remove its entry"),
                _ => format!("`{name}` in {path} shrank to {current} lines; update its entry"),
            };
            findings.push(Finding::for_file(RATCHET, message));
        }
    }
    findings
}

fn parse_ratchet<'t>(tree: &'t Tree, findings: &mut Vec<Finding>) -> BTreeMap<(&'t str, &'t str), usize> {
    let text = tree.get(RATCHET).map_or("", |file| file.text.as_str());
    let mut allowlist = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
        let mut words = line.split_whitespace();
        match (words.next(), words.next(), words.next().and_then(|lines| lines.parse().ok())) {
            (Some(path), Some(name), Some(lines)) => {
                allowlist.insert((path, name), lines);
            }
            _ => findings.push(Finding::for_file(RATCHET, format!("expected `path name lines`, found: {line}"))),
        }
    }
    allowlist
}

#[cfg(test)]
mod tests {
    use super::*;

    fn long(lines: usize) -> String {
        format!("fn long() {{{}}}", "\n".repeat(lines - 1))
    }

    #[test]
    fn canary_long_file() {
        assert_eq!(check(&Tree::from_files(&[("a.rs", &"\n".repeat(1_001))])).len(), 1);
        assert_eq!(check(&Tree::from_files(&[("a.rs", &"\n".repeat(1_000))])), vec![]);
    }

    #[test]
    fn canary_long_architecture_page() {
        assert_eq!(check(&Tree::from_files(&[(ARCHITECTURE, &"a".repeat(20_001))])).len(), 1);
        assert_eq!(check(&Tree::from_files(&[(ARCHITECTURE, &"a".repeat(20_000))])), vec![]);
    }

    #[test]
    fn canary_long_function() {
        assert_eq!(check(&Tree::from_files(&[("a.rs", &long(71))])).len(), 1);
        assert_eq!(check(&Tree::from_files(&[("a.rs", &long(70))])), vec![]);
    }

    #[test]
    fn canary_the_ratchet_only_shrinks() {
        let listed =
            |lines: usize| check(&Tree::from_files(&[("a.rs", &long(lines)), (RATCHET, "# known\na.rs long 80\n")]));
        assert_eq!(listed(80), vec![]);
        assert!(listed(81).iter().any(|finding| finding.message.contains("at most 80")));
        assert!(listed(75).iter().any(|finding| finding.message.contains("shrank to 75")));
        assert!(listed(60).iter().any(|finding| finding.message.contains("no longer")));
        assert_eq!(check(&Tree::from_files(&[(RATCHET, "a.rs long many")])).len(), 1);
    }
}
