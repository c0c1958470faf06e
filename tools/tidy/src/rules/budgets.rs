//! Compares the size of each crate, and of the guide, with its budget, so that no growth goes unnoticed.
//!
//! A crate's size is the number of its [tokens](crate::tokens) outside tests. The size of `docs` is the number of words
//! in its Markdown files, as `wc -w` counts them.

use std::collections::BTreeMap;

use crate::markdown::lines;
use crate::modules::reachable_files;
use crate::tokens::outside_tests;
use crate::{Finding, Tree};

const BUDGETS: &str = "tools/tidy/budgets.txt";
const DOCS: &str = "docs";
const RAISING: &str = "a commit that adds or raises a budget must say what it could not delete";

pub fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut budgets = read_budgets(tree, &mut findings);
    for (folder, size) in measure(tree) {
        let problem = match budgets.remove(folder) {
            Some(budget) if size <= budget => continue,
            Some(budget) => format!("its budget is {budget}"),
            None => "no budget".to_owned(),
        };
        let message = format!("`{folder}` has {size} {}, but {problem}; {RAISING}", unit(folder));
        findings.push(Finding::for_file(BUDGETS, message));
    }
    for folder in budgets.keys() {
        findings.push(Finding::for_file(BUDGETS, format!("`{folder}` is not a crate; remove its budget")));
    }
    findings
}

/// Returns a table with the size and the budget of each crate and of `docs`.
pub fn budget_table(tree: &Tree) -> String {
    let budgets = read_budgets(tree, &mut Vec::new());
    let mut table = format!("{:<20} {:>8} {:>8}\n", "folder", "size", "budget");
    for (folder, size) in measure(tree) {
        let budget = budgets.get(folder).map_or("none".to_owned(), usize::to_string);
        table += &format!("{folder:<20} {size:>8} {budget:>8} {}\n", unit(folder));
    }
    table
}

fn unit(folder: &str) -> &'static str {
    if folder == DOCS { "words" } else { "tokens" }
}

/// Returns the budget of each folder, and adds the invalid lines to `findings`.
fn read_budgets<'t>(tree: &'t Tree, findings: &mut Vec<Finding>) -> BTreeMap<&'t str, usize> {
    let mut budgets = BTreeMap::new();
    let Some(file) = tree.get(BUDGETS) else { return budgets };
    for (offset, line) in lines(&file.text).filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        if let Some((folder, number)) = line.split_once(' ')
            && let Ok(budget) = number.trim().replace(',', "").parse()
            && !budgets.contains_key(folder)
        {
            budgets.insert(folder, budget);
        } else {
            findings.push(Finding::new(file, offset, "expected a folder that is not listed yet, and a number"));
        }
    }
    budgets
}

/// Returns the size of each crate and of `docs`, by folder.
fn measure(tree: &Tree) -> BTreeMap<&str, usize> {
    let crates = tree.files.iter().filter_map(|file| file.path.strip_suffix("/Cargo.toml"));
    let mut sizes: BTreeMap<&str, usize> = crates.map(|folder| (folder, 0)).collect();
    let is_test_only = reachable_files(tree);
    for file in tree.rust_files().filter(|file| is_test_only.get(&file.path) == Some(&false)) {
        // Crates can be nested, and a file belongs to the innermost one.
        let mut parents = file.path.rmatch_indices('/').map(|(end, _)| &file.path[..end]);
        if let Some(folder) = parents.find(|folder| sizes.contains_key(folder)) {
            *sizes.entry(folder).or_default() += outside_tests(file);
        }
    }
    let pages = tree.markdown_files().filter(|page| page.path.split('/').next() == Some(DOCS));
    sizes.insert(DOCS, pages.map(|page| page.text.split_whitespace().count()).sum());
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(budgets: &str) -> Tree {
        Tree::from_files(&[
            (BUDGETS, budgets),
            ("Cargo.toml", ""),
            ("a/Cargo.toml", ""),
            ("a/README.md", "not counted"),
            ("a/src/lib.rs", "mod part;\n#[cfg(test)]\nmod tests;"),
            ("a/src/part.rs", "/// Why.\nfn f() { assert!(true); }"),
            ("a/src/tests.rs", "fn unit() {}"),
            ("a/tests/all.rs", "fn integration() {}"),
            ("a/b/Cargo.toml", ""),
            ("a/b/src/main.rs", "fn main() {}"),
            ("docs/book.toml", "not counted"),
            ("docs/index.md", "# Title\n"),
            ("docs/use/page.md", "key-value  store\n\n`put`"),
        ])
    }

    fn assert_reports(budgets: &str, expected: &str) {
        let findings = check(&tree(budgets));
        assert!(matches!(&findings[..], [only] if only.message.contains(expected)), "{findings:?}");
    }

    #[test]
    fn sizes_omit_tests_and_nested_crates() {
        assert_eq!(Vec::from_iter(measure(&tree(""))), [("a", 9), ("a/b", 6), ("docs", 5)]);
        assert_eq!(check(&tree("# Comment\n\na 9\na/b   1,000\ndocs 5\n")), []);
    }

    #[test]
    fn canary_exceeded_budget() {
        assert_reports("a 8\na/b 6\ndocs 5", "`a` has 9 tokens, but its budget is 8");
        assert_reports("a 9\na/b 6\ndocs 4", "`docs` has 5 words, but its budget is 4");
        assert_reports("a 9\na/b 5\ndocs 5", "must say what it could not delete");
    }

    #[test]
    fn canary_budgets_that_do_not_match_the_crates() {
        assert_reports("a 9\ndocs 5", "`a/b` has 6 tokens, but no budget");
        assert_reports("a 9\na/b 6\ndocs 5\nc 1", "`c` is not a crate");
        assert_reports("a 9\na/b 6\ndocs 5\na 10", "expected a folder");
        assert_reports("a 9\na/b 6\ndocs 5\nc many", "expected a folder");
    }

    #[test]
    fn table_shows_sizes_and_budgets() {
        let table = budget_table(&tree("a 10\ndocs 4"));
        let words = Vec::from_iter(table.split_whitespace()).join(" ");
        assert_eq!(words, "folder size budget a 9 10 tokens a/b 6 none tokens docs 5 4 words");
    }
}
