//! Tests of the guide. Build `kvnode`, `kvctl`, `kvproxy` and `kvbench` first.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

mod contents;
mod output;
#[path = "../../src/page.rs"]
mod page;
mod session;

/// One test for each page.
mod pages {
    include!(concat!(env!("OUT_DIR"), "/pages.rs"));
}

use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

/// Returns the directory of the programs, which must be up to date.
fn programs() -> &'static Path {
    let example = Path::new(env!("CARGO_BIN_EXE_guide-example"));
    for name in ["kvnode", "kvctl", "kvproxy", "kvbench"] {
        ringkv_testbed::fresh_program(name, example);
    }
    example.parent().unwrap()
}
