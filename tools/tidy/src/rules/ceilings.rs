//! Keeps the size of the product under its ceiling. The size is the number of [tokens](crate::tokens) outside tests.

use crate::modules::reachable_files;
use crate::tokens::outside_tests;
use crate::{Finding, Tree};

const PRODUCT_FOLDERS: [&str; 5] = ["wire/", "storage/", "server/", "client/", "tools/kvctl/"];
/// The ceiling of [`product_tokens`]. It never rises.
pub const PRODUCT_TOKENS_MAX: usize = 1_547_000;

pub fn check(tree: &Tree) -> Vec<Finding> {
    let tokens = product_tokens(tree);
    if tokens <= PRODUCT_TOKENS_MAX {
        return Vec::new();
    }
    let message = format!(
        "{tokens} tokens in the product, of at most {PRODUCT_TOKENS_MAX}; the ceiling never rises, so delete something"
    );
    vec![Finding::for_file(".", message)]
}

/// Returns the size of the product.
pub fn product_tokens(tree: &Tree) -> usize {
    let is_test_only = reachable_files(tree);
    tree.rust_files()
        .filter(|file| PRODUCT_FOLDERS.iter().any(|folder| file.path.starts_with(folder)))
        .filter(|file| is_test_only.get(&file.path) == Some(&false))
        .map(outside_tests)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_omits_tests_and_other_tools() {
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
        ]);
        assert_eq!(product_tokens(&tree), 15);
    }

    #[test]
    fn canary_one_above_the_ceiling() {
        for (excess, findings) in [(0, 0), (1, 1)] {
            let code = ";".repeat(PRODUCT_TOKENS_MAX + excess);
            let tree = Tree::from_files(&[("wire/Cargo.toml", ""), ("wire/src/lib.rs", &code)]);
            assert_eq!(check(&tree).len(), findings);
        }
    }
}
