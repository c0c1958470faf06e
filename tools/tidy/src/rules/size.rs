//! Limits files to 1,000 lines, functions to 70 lines, and `ARCHITECTURE.md` to 20 KB.

use crate::functions::functions;
use crate::{Finding, Tree};

const FILE_LINES_MAX: usize = 1_000;
const FUNCTION_LINES_MAX: usize = 70;
const ARCHITECTURE: &str = "ARCHITECTURE.md";
const ARCHITECTURE_BYTES_MAX: usize = 20_000;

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
    for file in tree.rust_files() {
        for function in functions(file).into_iter().filter(|function| function.lines > FUNCTION_LINES_MAX) {
            let message =
                format!("`{}` has {} lines but may have at most {FUNCTION_LINES_MAX}", function.name, function.lines);
            findings.push(Finding::new(file, function.offset, message));
        }
    }
    findings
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
}
