//! One entry of the log, and its encoding as a line of text or JSON.

use crate::journal::priority;
use std::fmt::{self, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

/// Size at which a message is cut. A peer can choose parts of a message, and a pipe keeps only 4 KiB writes whole.
const MESSAGE_BYTES_MAX: usize = 2000;
/// The last second of the year 9999, which is the last one that RFC 3339 can express.
const TIME_MAX: Duration = Duration::from_secs(253_402_300_799);

/// The encoding of lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Plain,
    Color,
    Json,
    /// A priority in place of the time, which the journal records itself.
    Journal,
    JournalJson,
}

#[derive(Clone, Debug)]
pub(super) struct Record {
    pub time: SystemTime,
    pub level: Level,
    /// The module that logged the record.
    pub target: &'static str,
    /// The text, followed by the event's other fields. It has no control characters.
    pub message: String,
    /// The number of suppressed lines for which this record stands, or 0.
    pub suppressed: u64,
}

impl Record {
    pub fn new(level: Level, message: &str) -> Record {
        let target = "ringkv_process::log";
        Record { time: SystemTime::now(), level, target, message: sanitize(message), suppressed: 0 }
    }

    pub fn of(event: &Event<'_>) -> Record {
        let mut text = EventText::default();
        event.record(&mut text);
        let level = *event.metadata().level();
        let target = event.metadata().target();
        Record { target, ..Record::new(level, &(text.message + &text.fields)) }
    }

    /// Returns the record that reports `count` suppressed lines, of which this record was the last.
    pub fn into_summary(self, count: u64) -> Record {
        let lines = if count == 1 { "line" } else { "lines" };
        let at = rfc3339(self.time);
        let message = format!("{} ({count} similar {lines} suppressed, the last at {at})", self.message);
        Record { time: SystemTime::now(), message, suppressed: count, ..self }
    }

    /// Returns the line, with its line feed.
    pub fn encode(&self, style: Style) -> String {
        let time = rfc3339(self.time);
        let level = self.level.as_str();
        let message = &self.message;
        match style {
            Style::Plain => format!("{time} {level:>5} {message}\n"),
            Style::Journal => format!("{}{level} {message}\n", priority(self.level)),
            Style::JournalJson => priority(self.level).to_owned() + &self.encode(Style::Json),
            Style::Color => {
                let color = match self.level {
                    Level::ERROR => 31,
                    Level::WARN => 33,
                    Level::INFO => 32,
                    _ => 34,
                };
                format!("\x1b[2m{time}\x1b[0m \x1b[{color}m{level:>5}\x1b[0m {message}\n")
            }
            Style::Json => {
                let [message, target] = [message.as_str(), self.target].map(serde_json::Value::from);
                let mut line = format!(r#"{{"timestamp":"{time}","level":"{level}","message":{message}"#);
                if self.suppressed > 0 {
                    line += &format!(r#","suppressed":{}"#, self.suppressed);
                }
                format!("{line},\"target\":{target}}}\n")
            }
        }
    }
}

/// Formats `time` in UTC. The formatter fails outside the years 1970 to 9999, so a wrong clock is clamped.
fn rfc3339(time: SystemTime) -> impl fmt::Display {
    humantime::format_rfc3339_millis(time.clamp(UNIX_EPOCH, UNIX_EPOCH + TIME_MAX))
}

/// Cuts `text`, and escapes the characters with which a peer could start a line or control a terminal.
fn sanitize(text: &str) -> String {
    let mut clean = String::with_capacity(text.len().min(MESSAGE_BYTES_MAX));
    for c in text.chars() {
        if clean.len() >= MESSAGE_BYTES_MAX {
            return clean + "...";
        }
        // The ranges hold Unicode's line separators and its controls of the text direction.
        if c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            clean.extend(c.escape_default());
        } else {
            clean.push(c);
        }
    }
    clean
}

#[derive(Default)]
struct EventText {
    message: String,
    fields: String,
}

impl Visit for EventText {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // A value that fails to format leaves a shorter message.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_text_stays_one_short_line_without_escape_codes() {
        let record = Record::new(Level::WARN, &format!("a\n\r\x1b[2J\u{9b}\u{2028}\"{}", "é".repeat(5000)));
        for style in [Style::Plain, Style::Json] {
            let line = record.encode(style);
            assert!(line.len() < 4096 && !line.trim_end().contains(char::is_control), "{line}");
        }
        assert!(record.message.starts_with(r#"a\n\r\u{1b}[2J\u{9b}\u{2028}"é"#), "{}", record.message);
        let json: serde_json::Value = serde_json::from_str(&record.into_summary(7).encode(Style::Json)).unwrap();
        assert_eq!((json["level"].as_str(), json["suppressed"].as_u64()), (Some("WARN"), Some(7)));
    }

    #[test]
    fn wrong_clock_is_clamped() {
        let record = Record { time: UNIX_EPOCH - Duration::from_secs(1), ..Record::new(Level::INFO, "up") };
        assert_eq!(record.encode(Style::Plain), "1970-01-01T00:00:00.000Z  INFO up\n");
    }
}
