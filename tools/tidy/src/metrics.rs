//! Size and assertion-density metrics of the source tree. They are informational: no rule depends on them.

use std::fmt;

use crate::functions::functions;
use crate::modules::{reachable_files, test_ranges};
use crate::tree::{File, Tree};

/// Directories in which assertions are counted.
const ASSERTION_DIRS: [&str; 2] = ["storage/src/", "server/core/src/"];

/// Summary statistics of the Rust files in a source tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metrics {
    /// Number of Rust files.
    pub files: usize,
    /// Total number of lines in those files.
    pub lines: usize,
    /// Median file size, in tokens.
    pub file_tokens_median: usize,
    /// Median function size, in tokens.
    pub function_tokens_median: usize,
    /// For each measured crate: its directory, its number of assertions and its lines of code, excluding tests.
    pub assertions: Vec<(String, usize, usize)>,
}

impl Metrics {
    /// Computes the metrics of `tree`.
    pub fn of(tree: &Tree) -> Metrics {
        let files: Vec<&File> = tree.rust_files().collect();
        let reached = reachable_files(tree);
        let assertions = ASSERTION_DIRS.map(|folder| {
            let production =
                files.iter().filter(|file| file.path.starts_with(folder) && reached.get(&file.path) == Some(&false));
            let mut assertions = 0;
            let mut lines = 0;
            for file in production {
                let code = without_tests(file);
                assertions += ["assert!", "assert_eq!", "assert_ne!"]
                    .map(|word| code.matches(word).count())
                    .iter()
                    .sum::<usize>();
                lines += code.lines().filter(|line| !line.trim().is_empty()).count();
            }
            (folder.trim_end_matches("/src/").to_owned(), assertions, lines)
        });
        Metrics {
            files: files.len(),
            lines: files.iter().map(|file| file.lines()).sum(),
            file_tokens_median: median(files.iter().map(|file| file.tokens.count()).collect()),
            function_tokens_median: median(files.iter().flat_map(|file| functions(file)).map(|f| f.tokens).collect()),
            assertions: assertions.to_vec(),
        }
    }
}

/// Returns the masked code of `file` without its `#[cfg(test)]` items.
fn without_tests(file: &File) -> String {
    let tests = test_ranges(file);
    let kept = file.code.char_indices().filter(|(at, _)| !tests.iter().any(|range| range.contains(at)));
    kept.map(|(_, char)| char).collect()
}

fn median(mut values: Vec<usize>) -> usize {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or_default()
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} Rust files, {} lines; median file {} tokens, median function {} tokens",
            self.files, self.lines, self.file_tokens_median, self.function_tokens_median
        )?;
        for (folder, assertions, lines) in &self.assertions {
            let per_thousand = (assertions * 1_000).checked_div(*lines).unwrap_or_default();
            writeln!(f, "{folder}: {assertions} assertions in {lines} lines of code, {per_thousand} per 1,000")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assertions_in_tests_are_not_counted() {
        let text =
            "fn f() { assert!(x); debug_assert_eq!(a, b); }\n#[cfg(test)]\nmod tests { fn t() { assert!(y); } }\n";
        let metrics = Metrics::of(&Tree::from_files(&[("storage/Cargo.toml", ""), ("storage/src/lib.rs", text)]));
        assert_eq!(metrics.assertions.first(), Some(&("storage".to_owned(), 2, 1)));
    }
}
