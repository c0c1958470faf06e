//! Raft by scripts: each `tests/scripts/*.txt` drives a few replicas by hand and holds what they said and did. Lines that
//! begin with `> ` are commands, `#` comments; everything else is golden output. `RINGKV_REWRITE=1` writes it anew.

use crate::driver;
use std::path::PathBuf;

#[test]
fn scripts_match_their_golden_output() {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut paths: Vec<_> = std::fs::read_dir(folder)
        .expect("the folder of scripts")
        .map(|entry| entry.expect("a file").path())
        .filter(|path| path.extension().is_some_and(|ext| ext == "txt"))
        .collect();
    paths.sort();
    assert!(paths.len() >= 10, "scripts are missing");
    let mut mismatches = Vec::new();
    for path in paths {
        let golden = std::fs::read_to_string(&path).expect("a script");
        let actual = driver::run(&golden);
        if actual == golden {
            continue;
        }
        if std::env::var_os("RINGKV_REWRITE").is_some() {
            std::fs::write(&path, actual).expect("to write the script");
            continue;
        }
        let line = actual.lines().zip(golden.lines()).position(|(a, b)| a != b).unwrap_or(0);
        let (got, expected) = (actual.lines().nth(line), golden.lines().nth(line));
        mismatches.push(format!("{}:{}: expected {expected:?}, got {got:?}", path.display(), line + 1));
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
