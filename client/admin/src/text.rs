//! Formatting for the messages of this crate and of kvctl.

use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

/// The most stores or shards that one line names.
const NAMES_MAX: usize = 16;

/// Returns a number with a regular noun, such as `1 shard` or `2 shards`.
pub fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Joins the first few names, and counts the others.
pub fn names(items: impl IntoIterator<Item: Display>) -> String {
    let mut items = items.into_iter().fuse();
    let mut names: Vec<String> = items.by_ref().take(NAMES_MAX).map(|item| item.to_string()).collect();
    let more = items.count();
    if more > 0 {
        names.push(format!("and {more} more"));
    }
    names.join(" ")
}

/// Formats a time in ms since the Unix epoch as in RFC 3339, which ends with the year 9999.
pub fn time_text(ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms.min(253_402_300_799_000))).to_string()
}
