//! Tests with fixed histories: all in `histories/bad` must be rejected, and all in `histories/good` accepted.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

fn histories(dir: &str) -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("histories").join(dir);
    let mut files: Vec<PathBuf> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(files.len() >= 15, "{}: {} files", dir.display(), files.len());
    files
}

fn read(file: &Path) -> Vec<lincheck::Op> {
    lincheck::read(BufReader::new(File::open(file).unwrap())).unwrap()
}

#[test]
fn bad_histories_are_rejected() {
    for file in histories("bad") {
        let report = lincheck::check(&read(&file));
        assert!(report.has_violation(), "{} was accepted", file.display());
    }
}

#[test]
fn good_histories_are_accepted() {
    for file in histories("good") {
        let report = lincheck::check(&read(&file));
        let shown: String = report.findings.iter().map(|f| f.to_string()).collect();
        assert!(report.is_ok(), "{} was rejected:\n{shown}", file.display());
    }
}

/// Of the history's 600 operations, only those that contradict each other are reported.
#[test]
fn counterexample_is_minimized() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("histories/bad/needle_in_many.jsonl");
    let report = lincheck::check(&read(&file));
    let [lincheck::Finding::NotLinearizable { window, .. }] = &report.findings[..] else {
        panic!("{:?}", report.findings)
    };
    assert!(window.len() <= 3, "{}", report.findings[0]);
    assert!(window.iter().any(|op| op.value.as_deref() == Some("v215")), "{}", report.findings[0]);
}

#[test]
fn dead_end_shows_the_conflicting_operations() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("histories/bad/cas_by_version_ignores_a_rewrite.jsonl");
    let text = lincheck::check(&read(&file)).findings[0].to_string();
    assert!(text.contains("not linearizable") && text.contains(r#"set "b" if the version is 5"#), "{text}");
}

#[test]
fn parse_errors_report_the_line_number() {
    for (text, line) in [
        ("{\"client\":1}", 1),
        ("\n\nnonsense", 3),
        (r#"{"client":1,"key":"k","op":"put","call":0,"return":1,"outcome":"ok"}"#, 1),
        (r#"{"client":1,"key":"k","op":"get","call":5,"return":1,"outcome":"ok"}"#, 1),
        (r#"{"client":1,"key":"k","op":"get","call":5,"outcome":"ok"}"#, 1),
        (r#"{"client":1,"key":"k","op":"cas","value":"a","call":0,"outcome":"unknown"}"#, 1),
        (r#"{"client":1,"key":"k","op":"increment","call":0,"outcome":"unknown"}"#, 1),
        (r#"{"client":1,"key":"k","op":"delete","call":0,"return":1,"outcome":"mismatch"}"#, 1),
        (r#"{"client":1,"key":"k","op":"event","call":0,"return":0,"outcome":"ok"}"#, 1),
    ] {
        let error = lincheck::read(text.as_bytes()).unwrap_err().to_string();
        assert!(error.starts_with(&format!("line {line}: ")), "{text}: {error}");
    }
}
