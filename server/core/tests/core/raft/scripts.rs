//! Data-driven Raft tests. Each `tests/scripts/*.txt` file drives a few replicas step by step and records their output.
//!
//! Lines that start with `> ` are commands (see `driver.rs`), and lines that start with `#` are comments. The other
//! lines are golden output. Set `RINGKV_REWRITE=1` to regenerate it.

use crate::raft::driver;
use std::path::PathBuf;

#[test]
fn scripts_match_their_golden_output() {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut paths: Vec<_> = std::fs::read_dir(folder)
        .expect("the scripts directory is readable")
        .map(|entry| entry.expect("the directory entry is readable").path())
        .filter(|path| path.extension().is_some_and(|ext| ext == "txt"))
        .collect();
    paths.sort();
    assert!(paths.len() >= 10, "expected at least 10 scripts");
    let mut mismatches = Vec::new();
    for path in paths {
        let golden = std::fs::read_to_string(&path).expect("the script is readable");
        let actual = driver::run(&golden);
        if actual == golden {
            continue;
        }
        if std::env::var_os("RINGKV_REWRITE").is_some() {
            std::fs::write(&path, actual).expect("the script is writable");
            continue;
        }
        let line = actual.lines().zip(golden.lines()).position(|(a, b)| a != b).unwrap_or(0);
        let got = actual.lines().nth(line);
        let expected = golden.lines().nth(line);
        mismatches.push(format!("{}:{}: expected {expected:?}, got {got:?}", path.display(), line + 1));
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
