//! The `tidy [ROOT]` command, which checks a source tree, and prints the findings and the product's size.
//!
//! The exit status is 1 if there are findings, and 2 if the tree cannot be read.

use std::path::PathBuf;
use std::process::ExitCode;

use tidy::Tree;

fn main() -> ExitCode {
    let here = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let root = std::env::args_os().nth(1).map_or_else(|| PathBuf::from(here), PathBuf::from);
    let tree = match Tree::read(&root) {
        Ok(tree) => tree,
        Err(error) => {
            eprintln!("tidy: cannot read {}: {error}", root.display());
            return ExitCode::from(2);
        }
    };
    let findings = tidy::check(&tree);
    for finding in &findings {
        println!("{finding}");
    }
    println!("tidy: {} tokens in the product, of at most {}", tidy::product_tokens(&tree), tidy::PRODUCT_TOKENS_MAX);
    println!("tidy: {} findings", findings.len());
    if findings.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
