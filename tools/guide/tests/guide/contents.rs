//! Checks that the table of contents and the reference pages are complete.

use crate::{page, programs, read, root};
use std::process::Command;

fn help(program: &str) -> String {
    let output = Command::new(programs().join(program)).arg("-h").output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

#[track_caller]
fn assert_mentions(path: &str, texts: impl Iterator<Item = String>) {
    let page = read(path);
    let texts: Vec<_> = texts.collect();
    assert!(texts.len() > 10, "too little was found to check: {texts:?}");
    let missing: Vec<_> = texts.iter().filter(|text| !page.contains(*text)).collect();
    assert!(missing.is_empty(), "{path} lacks {missing:?}");
}

#[test]
fn summary_lists_every_page() {
    let pages = page::pages(&root()).unwrap();
    let names = pages.iter().filter_map(|page| page.strip_prefix("docs/")).filter(|name| *name != "SUMMARY.md");
    assert_mentions("docs/SUMMARY.md", names.map(|name| format!("]({name})")));
}

#[test]
fn blocks_are_left_out_only_for_an_accepted_reason() {
    const REASONS: [&str; 5] = ["systemd", "Docker", "Kubernetes", "an S3 server", ".ci/"];
    for path in page::pages(&root()).unwrap() {
        for step in page::steps(&read(&path)) {
            let is_accepted = |reason: &String| REASONS.iter().any(|accepted| reason.contains(accepted));
            assert!(step.not_run.as_ref().is_none_or(is_accepted), "{path}:{}: name one of {REASONS:?}", step.line);
        }
    }
}

#[test]
fn reference_lists_every_command_of_kvctl() {
    let help = help("kvctl");
    let list = help.lines().take_while(|line| !line.starts_with("Options"));
    let names = list.filter_map(|line| line.strip_prefix("  ")?.split("  ").next()).flat_map(|row| row.split(", "));
    assert_mentions(
        "docs/reference/commands.md",
        names.filter(|name| !["", "help"].contains(name)).map(|name| format!("`{name}")),
    );
}

#[test]
fn reference_lists_every_flag_of_kvnode() {
    let help = help("kvnode");
    let flags = help.lines().filter_map(|line| line.strip_prefix("      --")?.split(' ').next());
    let settings = flags.filter(|flag| !["completions", "man-pages"].contains(flag));
    assert_mentions("docs/reference/configuration.md", settings.map(|flag| format!("`--{flag}")));
}

#[test]
fn reference_lists_every_error_of_the_client() {
    let source = read("client/src/error.rs");
    let body = source.lines().skip_while(|line| *line != "pub enum ErrorKind {").take_while(|line| *line != "}");
    let variants =
        body.filter_map(|line| line.strip_prefix("    ")).filter(|line| line.starts_with(char::is_uppercase));
    let names = variants.filter_map(|line| line.split(|c: char| !c.is_alphanumeric()).next());
    assert_mentions("docs/reference/errors.md", names.map(|name| format!("`{name}`")));
}
