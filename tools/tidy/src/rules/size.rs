//! Limits the [tokens](crate::tokens) of files and functions, and the bytes of `ARCHITECTURE.md`.

use crate::functions::functions;
use crate::tokens::outside_tests;
use crate::{Finding, Tree};

/// The limit for any Rust file. Its `#[cfg(test)]` items may have as many tokens again.
const FILE_TOKENS_MAX: usize = 6_000;
const FUNCTION_TOKENS_MAX: usize = 1_200;
const ARCHITECTURE: &str = "ARCHITECTURE.md";
const ARCHITECTURE_BYTES_MAX: usize = 20_000;

pub fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let bytes = tree.get(ARCHITECTURE).map_or(0, |page| page.text.len());
    if bytes > ARCHITECTURE_BYTES_MAX {
        let message =
            format!("page has {bytes} bytes, the limit is {ARCHITECTURE_BYTES_MAX}; move details to docs/design");
        findings.push(Finding::for_file(ARCHITECTURE, message));
    }
    for file in tree.rust_files() {
        let code_tokens = outside_tests(file);
        for (part, tokens) in [("file has", code_tokens), ("inline tests have", file.tokens.count() - code_tokens)] {
            if tokens > FILE_TOKENS_MAX {
                let message = format!("{part} {tokens} tokens, the limit is {FILE_TOKENS_MAX}; split the module");
                findings.push(Finding::for_file(&file.path, message));
            }
        }
        for function in functions(file).into_iter().filter(|function| function.tokens > FUNCTION_TOKENS_MAX) {
            let message = format!(
                "`{}` has {} tokens, the limit is {FUNCTION_TOKENS_MAX}; split it",
                function.name, function.tokens
            );
            findings.push(Finding::new(file, function.offset, message));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_findings(path: &str, text: &str) -> usize {
        check(&Tree::from_files(&[("Cargo.toml", ""), (path, text)])).len()
    }

    #[test]
    fn canary_long_file() {
        for path in ["src/lib.rs", "tests/a.rs"] {
            assert_eq!(count_findings(path, &"a ".repeat(FILE_TOKENS_MAX + 1)), 1);
            assert_eq!(count_findings(path, &"long_name // Why.\n".repeat(FILE_TOKENS_MAX)), 0);
        }
    }

    #[test]
    fn inline_tests_have_a_limit_of_their_own() {
        let full = "a ".repeat(FILE_TOKENS_MAX);
        assert_eq!(count_findings("a.rs", &format!("{full} #[cfg(test)] mod tests {{ a }}")), 0);
        assert_eq!(count_findings("a.rs", &format!("#[cfg(test)] mod tests {{ {full} }}")), 1);
    }

    #[test]
    fn canary_long_architecture_page() {
        assert_eq!(check(&Tree::from_files(&[(ARCHITECTURE, &"a".repeat(20_001))])).len(), 1);
        assert_eq!(check(&Tree::from_files(&[(ARCHITECTURE, &"a".repeat(20_000))])), vec![]);
    }

    #[test]
    fn canary_long_function() {
        // The signature and the braces have 6 tokens.
        let function = |step: &str, tokens: usize| format!("fn f() {{ {} }}", step.repeat(tokens - 6));
        assert_eq!(count_findings("a.rs", &function("a ", FUNCTION_TOKENS_MAX + 1)), 1);
        assert_eq!(count_findings("a.rs", &function("long_name // Why.\nassert!(a);\n", FUNCTION_TOKENS_MAX)), 0);
    }
}
