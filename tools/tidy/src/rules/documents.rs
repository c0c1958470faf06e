//! Checks that the format documents agree with the code.
//!
//! `wire/PROTOCOL.md` must state every constant of `wire/src/types/limits.rs`. Every magic string in
//! `wire/PROTOCOL.md` and `storage/FORMAT.md` must occur in the source of the same crate.

use crate::tree::File;
use crate::{Finding, Tree};

const LIMITS: &str = "wire/src/types/limits.rs";
const PROTOCOL: &str = "wire/PROTOCOL.md";
const FORMAT: &str = "storage/FORMAT.md";

/// The phrase in which PROTOCOL.md states each limit, with `{}` for the value. For a constant that is not listed here,
/// its name or value may appear anywhere in the document.
const LIMIT_PHRASES: [(&str, &str); 10] = [
    ("VERSION", "specifies protocol version {},"),
    ("KEY_BYTES_MAX", "key bytes, 1..={}"),
    ("VALUE_BYTES_MAX", "value bytes, at most {}"),
    ("FRAME_BYTES_MAX", "body bytes in this frame, at most {} - 32"),
    ("MESSAGE_BYTES_MAX", "bytes of the whole message, at most {}"),
    ("ENTRY_BODY_BYTES_MAX", "body bytes, at most {}"),
    ("OPERATIONS_MAX", "operations, 1..={}"),
    ("EXPIRY_WINDOW_MS", "rejects an expiry outside (L, L + {}]"),
    ("EXPIRY_DEFAULT_MS", "The expiry is that estimate plus {}"),
    ("HELLO_TIMEOUT_MS", "The hello must arrive within {}"),
];

pub fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let (Some(limits), Some(page)) = (tree.get(LIMITS), tree.get(PROTOCOL)) {
        check_limits(limits, page, &mut findings);
    }
    for path in [PROTOCOL, FORMAT] {
        if let Some(page) = tree.get(path) {
            check_magics(tree, page, &mut findings);
        }
    }
    findings
}

fn check_limits(limits: &File, page: &File, findings: &mut Vec<Finding>) {
    let words = collapse_whitespace(&page.text);
    for (name, value, offset) in constants(limits) {
        let Some(value) = value else {
            let message = format!("cannot evaluate `{name}`: use only integer literals, `<<` and `*`");
            findings.push(Finding::new(limits, offset, message));
            continue;
        };
        let forms = spellings(&name, value);
        let phrase = LIMIT_PHRASES.iter().find(|(stated, _)| *stated == name).map(|(_, phrase)| *phrase);
        let documented = match phrase {
            Some(phrase) => forms.iter().any(|number| words.contains(&phrase.replace("{}", number))),
            None => words.contains(&name) || forms.iter().any(|number| has_number(&words, number)),
        };
        if !documented {
            let first = forms.first().cloned().unwrap_or_default();
            let expected = phrase.map_or(format!("`{name}` or {first}"), |phrase| phrase.replace("{}", &first));
            let message = format!("{PROTOCOL} does not state this limit: expected `{expected}`");
            findings.push(Finding::new(limits, offset, message));
        }
    }
}

/// Replaces every run of whitespace with one space, so that phrases match across line breaks.
fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the name, value and offset of each `pub const` in `file`. The value is `None` unless it is a literal, or a
/// shift or product of literals.
fn constants(file: &File) -> Vec<(String, Option<u64>, usize)> {
    let mut found = Vec::new();
    for (offset, _) in file.code.match_indices("pub const ") {
        let rest = file.code.get(offset + "pub const ".len()..).unwrap_or_default();
        let Some((name, rest)) = rest.split_once(':') else { continue };
        let Some((_, value)) = rest.split_once('=') else { continue };
        let value = value.split(';').next().unwrap_or_default();
        found.push((name.trim().to_owned(), evaluate(value), offset));
    }
    found
}

fn evaluate(text: &str) -> Option<u64> {
    if let Some((left, right)) = text.split_once("<<") {
        return evaluate(left)?.checked_shl(u32::try_from(evaluate(right)?).ok()?);
    }
    if let Some((left, right)) = text.split_once('*') {
        return evaluate(left)?.checked_mul(evaluate(right)?);
    }
    text.trim().replace('_', "").parse().ok()
}

/// Returns the accepted spellings of `value`, such as `16 MiB` or `2 s`. The preferred one is first.
fn spellings(name: &str, value: u64) -> Vec<String> {
    let mut forms = Vec::new();
    if name.ends_with("_MS") && value.is_multiple_of(1_000) {
        forms.push(format!("{} s", value / 1_000));
    }
    if name.ends_with("_MS") {
        forms.push(format!("{} ms", with_commas(value)));
        return forms;
    }
    for (unit, bytes) in [("MiB", 1 << 20), ("KiB", 1 << 10)] {
        if value >= bytes && value.is_multiple_of(bytes) {
            forms.push(format!("{} {unit}", value / bytes));
        }
    }
    forms.push(with_commas(value));
    forms.push(value.to_string());
    forms
}

fn with_commas(value: u64) -> String {
    let digits = value.to_string();
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Returns whether `number` occurs in `words` other than as part of a longer number.
fn has_number(words: &str, number: &str) -> bool {
    words.match_indices(number).any(|(at, _)| {
        let before = at.checked_sub(1).and_then(|at| words.as_bytes().get(at)).copied();
        let after = words.as_bytes().get(at + number.len()).copied();
        !before.is_some_and(|b| b.is_ascii_digit() || b == b',') && !after.is_some_and(|b| b.is_ascii_digit())
    })
}

/// Checks that every "magic `NAME`" in `page` is a byte string literal in the crate that contains the page, or in the
/// embedded database or the server, which write some files themselves.
fn check_magics(tree: &Tree, page: &File, findings: &mut Vec<Finding>) {
    let folder = page.path.split('/').next().unwrap_or_default();
    for (offset, _) in page.text.match_indices("magic `") {
        let rest = page.text.get(offset + "magic `".len()..).unwrap_or_default();
        let magic = rest.split('`').next().unwrap_or_default();
        let literal = format!("b\"{magic}\"");
        let folders = [format!("{folder}/src/"), "storage/db/src/".to_owned(), "server/".to_owned()];
        let mut code = tree.rust_files().filter(|file| folders.iter().any(|folder| file.path.starts_with(folder)));
        if !code.any(|file| file.text.contains(&literal)) {
            let message = format!("magic `{magic}` does not occur in {folder}/src: expected the literal {literal}");
            findings.push(Finding::new(page, offset, message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_findings(limit: &str, page: &str) -> usize {
        check(&Tree::from_files(&[(LIMITS, limit), (PROTOCOL, page)])).len()
    }

    #[test]
    fn canary_limits() {
        assert_eq!(count_findings("pub const KEY_BYTES_MAX: usize = 65_535;", "key bytes,\n 1..=65,535 |"), 0);
        assert_eq!(count_findings("pub const KEY_BYTES_MAX: usize = 65_534;", "key bytes, 1..=65,535 |"), 1);
        assert_eq!(count_findings("pub const VALUE_BYTES_MAX: usize = 16 << 20;", "value bytes, at most 16 MiB"), 0);
        assert_eq!(count_findings("pub const VALUE_BYTES_MAX: usize = 17 << 20;", "value bytes, at most 16 MiB"), 1);
        assert_eq!(count_findings("pub const HELLO_TIMEOUT_MS: u64 = 3_000;", "The hello must arrive within 2 s"), 1);
        assert_eq!(count_findings("pub const NEW: u64 = 77;", "177 and 770"), 1);
        assert_eq!(count_findings("pub const NEW: u64 = 77;", "77 of them"), 0);
        assert_eq!(count_findings("pub const ODD: u64 = other();", "77"), 1);
    }

    #[test]
    fn canary_magics() {
        let with = |code: &str| {
            check(&Tree::from_files(&[(FORMAT, "| 4 | magic `RKLB` |"), ("storage/src/wal.rs", code)])).len()
        };
        assert_eq!(with("const MAGIC: [u8; 4] = *b\"RKLB\";"), 0);
        assert_eq!(with("const MAGIC: [u8; 4] = *b\"RKLC\";"), 1);
    }
}
