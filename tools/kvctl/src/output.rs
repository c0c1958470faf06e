//! Formatting that the online subcommands share.

use std::fmt::Display;

use comfy_table::{Row, Table, TableStyle};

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
    table.load_style(TableStyle::new()).set_header(Row::from(header.into_iter().map(|name| name.to_string())));
    table
}

/// Returns the text of a table cell that may be empty.
pub fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Returns a number with a regular noun, such as `1 shard` or `2 shards`.
pub fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
