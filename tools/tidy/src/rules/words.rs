//! Reports leftovers of unfinished work: placeholder and debug macros, `allow` attributes, reminder markers and unused
//! `matches!` results.

use crate::functions::{group_end, is_word_byte};
use crate::tree::File;
use crate::{Finding, Tree};

/// Tokens that are banned in Rust code, each with its remedy.
const BANNED_IN_CODE: [(&str, &str); 5] = [
    ("todo!", "implement this code or remove it"),
    ("unimplemented!", "implement this code or remove it"),
    ("dbg!", "remove it, or use `tracing`"),
    ("#[allow(", "use `#[expect(lint, reason = \"..\")]`, which warns once it is no longer needed"),
    ("#![allow(", "use `#![expect(lint, reason = \"..\")]`, which warns once it is no longer needed"),
];

/// Reminder markers, banned in all text. The literals are split so that this file passes its own check.
const BANNED_MARKERS: [&str; 4] = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("HA", "CK")];

pub fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in tree.files.iter().filter(|file| !file.path.ends_with(".lock")) {
        for (word, advice) in BANNED_IN_CODE {
            for offset in word_offsets(&file.code, word) {
                findings.push(Finding::new(file, offset, format!("`{word}`: {advice}")));
            }
        }
        for marker in BANNED_MARKERS {
            for offset in word_offsets(&file.text, marker) {
                let message = format!("`{marker}` marker: do the work or track it elsewhere");
                findings.push(Finding::new(file, offset, message));
            }
        }
        check_bare_matches(file, &mut findings);
    }
    findings
}

/// Yields the offsets at which `word` occurs other than as part of a longer identifier.
fn word_offsets<'f>(text: &'f str, word: &'f str) -> impl Iterator<Item = usize> + 'f {
    text.match_indices(word).map(|(offset, _)| offset).filter(move |offset| {
        let before = offset.checked_sub(1).and_then(|at| text.as_bytes().get(at)).copied();
        let after = text.as_bytes().get(offset + word.len()).copied();
        let open_ended = word.ends_with(['(', '!']);
        !is_word_byte(before) && (open_ended || !is_word_byte(after))
    })
}

/// Reports `matches!(..);` used as a statement. It discards its result, so it looks like an assertion but cannot fail.
fn check_bare_matches(file: &File, findings: &mut Vec<Finding>) {
    for offset in word_offsets(&file.code, "matches!") {
        let before = file.code.get(..offset).unwrap_or_default().trim_end();
        let starts_statement = before.is_empty() || before.ends_with([';', '{', '}']);
        let end = group_end(&file.code, offset, b"()");
        let after = end.and_then(|end| file.code.get(end..)).unwrap_or_default();
        if starts_statement && after.trim_start().starts_with(';') {
            findings.push(Finding::new(file, offset, "a bare `matches!(..);` checks nothing; wrap it in `assert!`"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_findings(path: &str, text: &str) -> usize {
        check(&Tree::from_files(&[(path, text)])).len()
    }

    #[test]
    fn canary_banned_calls() {
        assert_eq!(count_findings("a.rs", "fn f() { todo!() }"), 1);
        assert_eq!(count_findings("a.rs", "fn f() { unimplemented!(\"x\") }"), 1);
        assert_eq!(count_findings("a.rs", "fn f() { dbg!(1); }"), 1);
        assert_eq!(count_findings("a.rs", "#[allow(dead_code)]\nfn f() {}"), 1);
        assert_eq!(count_findings("a.rs", "#![allow(dead_code)]"), 1);
        assert_eq!(count_findings("a.rs", "// todo! and #[allow( in prose are fine\nfn not_a_todo!() {}"), 0);
    }

    #[test]
    fn canary_markers() {
        for marker in BANNED_MARKERS {
            assert_eq!(count_findings("a.rs", &format!("// {marker}: later")), 1, "{marker}");
            assert_eq!(count_findings("a.md", &format!("{marker} later")), 1, "{marker}");
            assert_eq!(count_findings("a.md", &format!("x{marker}y")), 0, "{marker}");
        }
    }

    #[test]
    fn canary_bare_matches() {
        assert_eq!(count_findings("a.rs", "fn f() { g();\n matches!(x, Some((_, 1))); }"), 1);
        assert_eq!(count_findings("a.rs", "fn f() { assert!(matches!(x, Some(_))); let y = matches!(x, 1); }"), 0);
        assert_eq!(count_findings("a.rs", "fn f() -> bool { matches!(x, 1) }"), 0);
    }
}
