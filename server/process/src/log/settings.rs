//! The log's settings, and the filter that they form together with `RUST_LOG`.

use clap::ValueEnum;
use serde::Deserialize;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

/// The log settings from one source: the command line or a configuration file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::Args)]
#[command(about = None, long_about = None)]
pub struct Settings {
    /// Format of the log on standard error; json writes one object per line [default: text]
    #[arg(long = "log-format", id = "log_format", value_name = "text|json", hide_possible_values = true)]
    pub format: Option<Format>,
    /// Least severe level to log: error, warn, info, debug or trace [default: $RUST_LOG, or else info]
    #[arg(long = "log-level", id = "log_level", value_name = "LEVEL", hide_possible_values = true)]
    pub level: Option<Level>,
}

/// The format of the log's lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// The time, the level and the message, with color on a terminal.
    Text,
    /// One JSON object per line.
    Json,
}

/// The least severe level that is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Failures that need an operator.
    Error,
    /// Problems that the program works around.
    Warn,
    /// Starts, stops and changes of the cluster.
    Info,
    /// Details for developers, without a rate limit.
    Debug,
    /// Everything.
    Trace,
}

impl From<Level> for LevelFilter {
    fn from(level: Level) -> LevelFilter {
        match level {
            Level::Error => LevelFilter::ERROR,
            Level::Warn => LevelFilter::WARN,
            Level::Info => LevelFilter::INFO,
            Level::Debug => LevelFilter::DEBUG,
            Level::Trace => LevelFilter::TRACE,
        }
    }
}

/// Returns the filter, and the invalid parts of `rust_log`.
///
/// `EnvFilter` would take a misspelled level for a module, and then silence all other modules.
pub(super) fn filter(flag: Option<Level>, rust_log: &str, default: Level) -> (Targets, Vec<String>) {
    let mut targets = Targets::new();
    let mut level = LevelFilter::from(default);
    let mut invalid = Vec::new();
    for part in rust_log.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (module, word) = part.split_once('=').unwrap_or(("", part));
        let is_module = module.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | ':'));
        match word.parse::<LevelFilter>().ok().filter(|_| is_module && !word.is_empty()) {
            Some(parsed) if module.is_empty() => level = parsed,
            Some(parsed) => targets = targets.with_target(module, parsed),
            None => invalid.push(part.to_owned()),
        }
    }
    (targets.with_default(flag.map_or(level, LevelFilter::from)), invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_overrides_rust_log_which_overrides_the_default() {
        let level = |flag, rust_log| filter(flag, rust_log, Level::Info).0.default_level().unwrap();
        assert_eq!([level(None, ""), level(None, "WARN")], [LevelFilter::INFO, LevelFilter::WARN]);
        assert_eq!(level(Some(Level::Error), "debug"), LevelFilter::ERROR);
    }

    #[test]
    fn invalid_parts_are_ignored_and_other_modules_keep_their_level() {
        let (targets, invalid) = filter(None, "debgu, a::b=debug,c=loud,d=,[x{=info", Level::Info);
        assert_eq!(invalid, ["debgu", "c=loud", "d=", "[x{=info"]);
        assert!(targets.would_enable("a::b", &tracing::Level::DEBUG));
        assert!(targets.would_enable("c", &tracing::Level::INFO) && !targets.would_enable("c", &tracing::Level::DEBUG));
    }
}
