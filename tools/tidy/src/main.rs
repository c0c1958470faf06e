//! The `tidy [--budgets] [ROOT]` command, which checks a source tree and prints the findings and size metrics.
//! With `--budgets`, it only prints the size and the budget of each crate and of `docs`.
//!
//! The exit status is 1 if there are findings, and 2 if the tree cannot be read.

use std::path::PathBuf;
use std::process::ExitCode;

use tidy::{Metrics, Tree};

fn main() -> ExitCode {
    let here = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let mut args = std::env::args_os().skip(1).peekable();
    let shows_budgets = args.next_if(|arg| arg == "--budgets").is_some();
    let root = args.next().map_or_else(|| PathBuf::from(here), PathBuf::from);
    let tree = match Tree::read(&root) {
        Ok(tree) => tree,
        Err(error) => {
            eprintln!("tidy: cannot read {}: {error}", root.display());
            return ExitCode::from(2);
        }
    };
    if shows_budgets {
        print!("{}", tidy::budget_table(&tree));
        return ExitCode::SUCCESS;
    }
    let findings = tidy::check(&tree);
    for finding in &findings {
        println!("{finding}");
    }
    print!("{}", Metrics::of(&tree));
    println!("tidy: {} findings", findings.len());
    if findings.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
