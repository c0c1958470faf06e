//! Reports Rust files that no `mod` declaration reaches. Such files are never compiled, so they go stale unnoticed.

use crate::modules::reachable_files;
use crate::{Finding, Tree};

pub fn check(tree: &Tree) -> Vec<Finding> {
    let reached = reachable_files(tree);
    let dead = tree.rust_files().filter(|file| !reached.contains_key(&file.path));
    dead.map(|file| Finding::for_file(&file.path, "no `mod` reaches this file: delete it or declare it")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canary_dead_file() {
        let files =
            [("a/Cargo.toml", ""), ("a/src/lib.rs", "mod b; // mod c;"), ("a/src/b.rs", ""), ("a/src/c.rs", "")];
        let found = check(&Tree::from_files(&files));
        assert_eq!(found.iter().map(|finding| finding.path.as_str()).collect::<Vec<_>>(), ["a/src/c.rs"]);
    }
}
