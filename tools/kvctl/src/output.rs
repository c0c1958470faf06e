//! Formatting that the online subcommands share.

use std::fmt::Display;

use comfy_table::{Table, TableStyle};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
pub use ringkv_admin::text::{count, names, time_text};
pub use ringkv_backup::line::{escaped, write_escaped};
use ringkv_wire::ring::topology::ReplicaRole;
use serde_json::json;

use crate::ClusterArgs;

/// Prints the result of a command, as JSON if `--json` was given.
///
/// Errors are ignored, because the exit code must report the command's outcome even if the pipe is closed.
pub fn print_result(args: &ClusterArgs, json: serde_json::Value, text: impl Display) {
    if args.json { crate::print_best_effort(format_args!("{json:#}")) } else { crate::print_best_effort(text) }
}

/// Returns an empty table without borders.
pub fn table(header: impl IntoIterator<Item: Display>) -> Table {
    let mut table = Table::new();
    table.load_style(TableStyle::new()).set_header(strings(header));
    table
}

/// Returns the text of each item.
pub fn strings(items: impl IntoIterator<Item: Display>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

/// Returns the text of a table cell that may be empty.
pub fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Returns `bytes` as a string, or as an array of bytes if they are not UTF-8.
pub fn bytes_json(bytes: &[u8]) -> serde_json::Value {
    str::from_utf8(bytes).map_or_else(|_| json!(bytes), |text| json!(text))
}

/// Returns a progress bar on standard error. It shows only on a terminal, and disappears when it is dropped.
pub fn progress_bar(length: Option<u64>, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    length.map_or_else(ProgressBar::no_length, ProgressBar::new).with_style(style).with_finish(ProgressFinish::AndClear)
}

/// Returns a [progress bar](progress_bar) without a length, which turns by itself.
pub fn spinner(template: &str) -> ProgressBar {
    let bar = progress_bar(None, template);
    bar.enable_steady_tick(std::time::Duration::from_millis(100));
    bar
}

/// Returns the word for a replica's part in a move, if it has one.
pub fn move_label(role: ReplicaRole) -> Option<&'static str> {
    match role {
        ReplicaRole::Staying => None,
        ReplicaRole::Joining => Some("joining"),
        ReplicaRole::Leaving => Some("leaving"),
        ReplicaRole::Survivor => Some("recovering"),
    }
}

/// Returns the name that a variant without fields has in the JSON.
pub fn word(value: impl serde::Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}
