//! Parses the times and durations of all commands. A text that has two likely meanings is refused.

use std::time::{Duration, SystemTime};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Parses a time in RFC 3339. The offset is required, because a user may mean either UTC or the local time.
pub fn parse_time(text: &str) -> Result<SystemTime, String> {
    let remedy = "write seconds and an offset exactly as in 2026-12-27T13:00:00+02:00, or 2026-12-27T11:00:00Z for UTC";
    OffsetDateTime::parse(text, &Rfc3339).map(SystemTime::from).map_err(|error| format!("{error}; {remedy}"))
}

/// Parses a duration with units, such as `1h 30m`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if text.contains('M') {
        return Err("the unit M is ambiguous; write m for minutes, or months".to_owned());
    }
    humantime::parse_duration(text).map_err(|error| error.to_string())
}
