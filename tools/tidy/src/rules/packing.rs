//! Reports packed bindings such as `let (a, b) = (x, y);`, whose reader must pair names and values by position.
//!
//! A pattern that can fail, in `let`-`else`, `if let` or `while let`, tests several values at once and is allowed.

use crate::functions::group_end;
use crate::{Finding, Tree};

pub fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in tree.rust_files() {
        // rustfmt puts exactly one space after the keyword.
        for (offset, _) in file.code.match_indices("let (") {
            if is_packed(&file.code[offset + "let ".len()..]) {
                findings.push(Finding::new(file, offset, "packed binding; give each value its own `let`"));
            }
        }
    }
    findings
}

/// Returns whether `binding`, the masked code after a `let`, binds a tuple pattern to a tuple expression.
fn is_packed(binding: &str) -> bool {
    let after_value = || {
        let mut rest = skip_tuple(binding)?;
        if let Some(annotation) = rest.strip_prefix(':') {
            // A tuple type may contain `=` and `;`.
            rest = skip_tuple(annotation).unwrap_or(annotation).trim_start_matches(|c| c != '=' && c != ';');
        }
        skip_tuple(rest.strip_prefix('=')?)
    };
    after_value().is_some_and(|rest| rest.starts_with(';'))
}

/// Returns the code after the parentheses with which `code` starts. They hold a tuple, or rustc would warn about them.
fn skip_tuple(code: &str) -> Option<&str> {
    if !code.trim_start().starts_with('(') {
        return None;
    }
    group_end(code, 0, b"()").map(|end| code[end..].trim_start())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_findings(text: &str) -> usize {
        check(&Tree::from_files(&[("a.rs", text)])).len()
    }

    #[test]
    fn canary_packed_binding() {
        for packed in [
            "let (a, b) = (x, y);",
            "let (mut a, (b, c)) = (\")\", f(x, y));",
            "let (a, b) =\n    (\n        x, // Why.\n        { f(); y },\n    );",
            "let (a, b): ([u8; 2], &dyn Iterator<Item = u8>) = (x, y);",
            "let (a, b): Pair<u8> = (x, y);",
        ] {
            assert_eq!(count_findings(packed), 1, "{packed}");
        }
    }

    #[test]
    fn other_uses_of_tuples_are_allowed() {
        for allowed in [
            "let (Some(a), Some(b)) = (x, y) else { return };",
            "if let (Some(a), 1) = (x, y) { f(); }",
            "let (a, b) = f(x, y);",
            "let (a, b) = (x, y).max(z);",
            "let (a, b) = (self.split)(x, y);",
            "let (a, b) = if c { (x, y) } else { (y, x) };",
            "let (a, b): Pair; let pair = (x, y);",
            "// let (a, b) = (x, y);",
        ] {
            assert_eq!(count_findings(allowed), 0, "{allowed}");
        }
    }
}
