//! The project's own tree obeys its rules.

use std::path::Path;

use tidy::{Metrics, Tree};

#[test]
fn source_tree_has_no_findings() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let tree = Tree::read(&root).expect("the source tree can be read");
    assert!(tree.rust_files().count() > 10, "this is not the source tree: {}", root.display());
    let findings = tidy::check(&tree);
    print!("{}", Metrics::of(&tree));
    let messages: Vec<String> = findings.iter().map(ToString::to_string).collect();
    assert!(findings.is_empty(), "{} broken rules:\n{}", messages.len(), messages.join("\n"));
}
