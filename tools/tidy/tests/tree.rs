//! Runs all rules on this repository.

use std::path::Path;

use tidy::Tree;

#[test]
fn source_tree_has_no_findings() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let tree = Tree::read(&root).expect("the source tree is readable");
    assert!(tree.rust_files().count() > 10, "too few Rust files: {} is not the repository root", root.display());
    assert!(tree.get(".ci/run").is_some(), "the CI scripts were not read");
    let findings = tidy::check(&tree);
    let messages: Vec<String> = findings.iter().map(ToString::to_string).collect();
    assert!(findings.is_empty(), "{} findings:\n{}", messages.len(), messages.join("\n"));
}
