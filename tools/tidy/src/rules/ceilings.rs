//! Keeps the size of the product, and that of the guide, under their ceilings.
//!
//! The product's size is the number of its [tokens](crate::tokens) outside tests. The size of `docs` is the number of
//! words in its Markdown files. Both ceilings are 1% above release 0.3, and never rise.

use std::fmt;

use crate::modules::reachable_files;
use crate::tokens::outside_tests;
use crate::{Finding, Tree};

const PRODUCT_FOLDERS: [&str; 5] = ["wire/", "storage/", "server/", "client/", "tools/kvctl/"];
const PRODUCT_TOKENS_MAX: usize = 1_502_018;
const DOCS_WORDS_MAX: usize = 95_516;

/// A measured size and its ceiling.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    unit: &'static str,
    count: usize,
    ceiling: usize,
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}, of at most {}", self.count, self.unit, self.ceiling)
    }
}

pub fn check(tree: &Tree) -> Vec<Finding> {
    let exceeded = sizes(tree).into_iter().filter(|size| size.count > size.ceiling);
    exceeded
        .map(|size| Finding::for_file(".", format!("{size}; the ceiling never rises, so delete something")))
        .collect()
}

/// Returns the sizes of the product and of `docs`.
pub fn sizes(tree: &Tree) -> [Size; 2] {
    [
        Size { unit: "tokens in the product", count: product_tokens(tree), ceiling: PRODUCT_TOKENS_MAX },
        Size { unit: "words in docs", count: docs_words(tree), ceiling: DOCS_WORDS_MAX },
    ]
}

fn product_tokens(tree: &Tree) -> usize {
    let is_test_only = reachable_files(tree);
    tree.rust_files()
        .filter(|file| PRODUCT_FOLDERS.iter().any(|folder| file.path.starts_with(folder)))
        .filter(|file| is_test_only.get(&file.path) == Some(&false))
        .map(outside_tests)
        .sum()
}

fn docs_words(tree: &Tree) -> usize {
    let pages = tree.markdown_files().filter(|page| page.path.starts_with("docs/"));
    pages.map(|page| page.text.split_whitespace().count()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_omit_tests_and_other_tools() {
        let tree = Tree::from_files(&[
            ("client/Cargo.toml", ""),
            ("client/README.md", "not counted"),
            ("client/src/lib.rs", "mod part;\n#[cfg(test)]\nmod tests;"),
            ("client/src/part.rs", "/// Why.\nfn f() { assert!(true); }"),
            ("client/src/tests.rs", "fn unit() {}"),
            ("client/tests/all.rs", "fn integration() {}"),
            ("tools/kvctl/Cargo.toml", ""),
            ("tools/kvctl/src/main.rs", "fn main() {}"),
            ("tools/kvsim/Cargo.toml", ""),
            ("tools/kvsim/src/main.rs", "fn main() {}"),
            ("docs/book.toml", "not counted"),
            ("docs/index.md", "# Title\n"),
            ("docs/use/page.md", "key-value  store\n\n`put`"),
        ]);
        assert_eq!(sizes(&tree).map(|size| size.count), [15, 5]);
    }

    #[test]
    fn canary_one_above_each_ceiling() {
        for (excess, findings) in [(0, 0), (1, 2)] {
            let code = ";".repeat(PRODUCT_TOKENS_MAX + excess);
            let page = "a ".repeat(DOCS_WORDS_MAX + excess);
            let tree =
                Tree::from_files(&[("wire/Cargo.toml", ""), ("wire/src/lib.rs", &code), ("docs/index.md", &page)]);
            assert_eq!(check(&tree).len(), findings);
        }
    }
}
