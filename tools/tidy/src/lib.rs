//! A repository linter for the rules that the compiler and Clippy do not check.
//!
//! It reads the source tree as text and reports:
//!
//! - a product that exceeds its ceiling;
//! - files, functions, comment lines and Markdown lines that are too long;
//! - too many crates in the README's build, and too many methods or files of `Store` or `Session`;
//! - packed bindings, such as `let (a, b) = (x, y);`;
//! - placeholder macros, `allow` attributes and reminder markers;
//! - imports that cross a crate or module boundary;
//! - Rust files that no `mod` declaration reaches;
//! - limits and magic strings on which the format documents and the code disagree;
//! - repository paths in Markdown files, and pages of `docs` in other files, that do not exist;
//! - paths and registry hosts that are specific to one machine.
//!
//! `cargo test -p tidy` checks the tree. `cargo run -p tidy` also prints the product's size and its ceiling.
//! Each rule has a canary test: a known-bad input that the rule must report.

mod functions;
mod markdown;
mod mask;
mod modules;
mod paths;
mod rules;
mod tokens;
mod tree;

pub use rules::ceilings::{PRODUCT_TOKENS_MAX, product_tokens};
pub use tree::{File, Tree};

use std::fmt;

/// A rule violation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// The file, relative to the repository root.
    pub path: String,
    /// The 1-based line number, or 0 if the finding applies to the whole file.
    pub line: usize,
    /// A description of the violation and its remedy.
    pub message: String,
}

impl Finding {
    pub(crate) fn new(file: &File, offset: usize, message: impl Into<String>) -> Finding {
        Finding { path: file.path.clone(), line: file.line_of(offset), message: message.into() }
    }

    pub(crate) fn for_file(path: &str, message: impl Into<String>) -> Finding {
        Finding { path: path.to_owned(), line: 0, message: message.into() }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}: {}", self.path, self.message),
            line => write!(f, "{}:{}: {}", self.path, line, self.message),
        }
    }
}

/// Runs all rules on `tree` and returns the findings, sorted by path and line.
pub fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for rule in rules::ALL {
        findings.extend(rule(tree));
    }
    findings.sort();
    findings.dedup();
    findings
}
