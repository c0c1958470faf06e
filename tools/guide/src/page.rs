//! Finds the guide's pages, and splits a page into the steps that a reader would run.
//!
//! The build script and the tests share this module. `docs/design/guide.md` describes the notation.

use std::path::Path;

/// Parts of `docs` without steps of this crate. The two folders are about the source tree and its benchmarks, and the
/// examples of the page are doctests of `ringkv-testing`.
const NOT_RUN: [&str; 3] = ["docs/design", "docs/project", "docs/use/test-cluster.md"];

/// A code block, one command of a `console` block, or a hidden command.
#[derive(Debug, PartialEq)]
pub struct Step {
    /// The 1-based number of the step's first line.
    pub line: usize,
    pub kind: Kind,
    pub code: String,
    /// The output that a `console` block shows.
    pub shown: Vec<String>,
    /// The reason why the test leaves the step out. Rust code is compiled all the same.
    pub not_run: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    Shell,
    /// A shell command that runs until the reader interrupts it.
    Endless,
    Rust,
}

/// Returns the paths of the pages, relative to the repository's `root`.
pub fn pages(root: &Path) -> std::io::Result<Vec<String>> {
    let mut pages = vec!["README.md".to_owned()];
    let mut folders = vec!["docs".to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(root.join(&folder))? {
            let path = format!("{folder}/{}", entry?.file_name().to_string_lossy());
            if NOT_RUN.contains(&path.as_str()) {
                continue;
            }
            if path.ends_with(".md") {
                pages.push(path);
            } else if root.join(&path).is_dir() {
                folders.push(path);
            }
        }
    }
    pages.sort();
    Ok(pages)
}

/// Returns the steps of a page, in order.
pub fn steps(page: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut lines = (1..).zip(page.lines());
    let mut not_run = None;
    let mut hidden_rust = String::new();
    let mut shell = Kind::Shell;
    let step = |line, kind, code| Step { line, kind, code, shown: Vec::new(), not_run: None };
    while let Some((line, text)) = lines.next() {
        let comment = text.trim().strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->"));
        match comment.map(|comment| comment.split_once(": ").unwrap_or((comment, ""))) {
            Some(("run", command)) => steps.push(step(line, Kind::Shell, command.to_owned())),
            Some(("rust", code)) => hidden_rust.extend([code, "\n"]),
            Some(("not run", reason)) => not_run = Some(reason.to_owned()),
            Some(("until Ctrl-C", _)) => shell = Kind::Endless,
            _ => {}
        }
        let Some((indent, language)) = text.split_once("```").filter(|(indent, _)| indent.trim().is_empty()) else {
            continue;
        };
        let block = lines.by_ref().take_while(|(_, text)| text.trim() != "```");
        let block: Vec<_> = block.map(|(line, text)| (line, text.trim_prefix(indent))).collect();
        let whole = || block.iter().flat_map(|(_, text)| [*text, "\n"]).collect::<String>();
        let found = match (language.split(',').next().unwrap_or_default(), shell) {
            ("rust", _) => vec![step(line, Kind::Rust, format!("{hidden_rust}{}", whole()))],
            ("sh" | "bash", Kind::Endless) => commands(&block, "", shell),
            ("sh" | "bash", _) => vec![step(line, shell, whole())],
            ("console", _) => commands(&block, "$ ", shell),
            _ => Vec::new(),
        };
        steps.extend(found.into_iter().map(|step| Step { not_run: not_run.clone(), ..step }));
        not_run = None;
        hidden_rust = String::new();
        shell = Kind::Shell;
    }
    steps
}

/// Splits a block into the commands that start with `prompt`, each with the output below it.
fn commands(block: &[(usize, &str)], prompt: &str, kind: Kind) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for &(line, text) in block {
        match (steps.last_mut(), text.strip_prefix(prompt)) {
            (Some(last), _) if last.code.ends_with('\\') => last.code.extend(["\n", text]),
            (Some(last), None) => last.shown.push(text.to_owned()),
            // A first line without a prompt becomes a command too, so that the mistake fails the test.
            (_, command) => {
                let code = command.unwrap_or(text).to_owned();
                steps.push(Step { line, kind, code, shown: Vec::new(), not_run: None });
            }
        }
    }
    steps
}
