//! The log: a `tracing` subscriber that never blocks its callers. `docs/operate/logging.md` describes its output.
//!
//! The calling thread turns an event into a `record`. The rate `limit` of the event's call site may suppress the
//! record. Otherwise it enters a bounded `queue`, from which one thread writes to standard error. `settings` selects
//! the levels and the format.
//!
//! ```
//! use ringkv_process::log::{self, Level, Settings};
//!
//! let _flush_on_exit = log::start(Settings::default(), Settings::default(), Level::Info);
//! tracing::warn!("cannot reach db1:7400: connection refused; is kvnode running?");
//! ```

mod limit;
mod queue;
mod record;
mod settings;

pub use settings::{Format, Level, Settings};

use crate::journal;
use crate::stream::RawStream;
use queue::Queue;
use record::{Record, Style};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal;
use std::sync::{Arc, OnceLock};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// The target of the lines that record administrative commands.
const AUDIT_TARGET: &str = "audit";

static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();

/// Calls [`flush`] when it is dropped. `main` keeps it until it returns.
#[must_use = "the last lines are lost unless the guard lives until the process exits"]
pub struct FlushGuard(());

impl Drop for FlushGuard {
    fn drop(&mut self) {
        flush();
    }
}

/// Starts the log of this process. Later calls change nothing.
///
/// The level is the first one that is set by `flags`, by `RUST_LOG`, by the configuration `file` or by `default`. An
/// invalid part of `RUST_LOG` is reported and ignored.
pub fn start(flags: Settings, file: Settings, default: Level) -> FlushGuard {
    let variable = |name| std::env::var_os(name).unwrap_or_default().to_string_lossy().into_owned();
    let has_color = std::io::stderr().is_terminal() && variable("NO_COLOR").is_empty() && variable("TERM") != "dumb";
    let style = match flags.format.or(file.format) {
        Some(Format::Json) if journal::is_stderr() => Style::JournalJson,
        Some(Format::Json) => Style::Json,
        _ if journal::is_stderr() => Style::Journal,
        _ if has_color => Style::Color,
        _ => Style::Plain,
    };
    let queue = QUEUE.get_or_init(|| Queue::start(style, RawStream(libc::STDERR_FILENO)));
    let (filter, invalid) = settings::filter(flags.level, &variable("RUST_LOG"), file.level.unwrap_or(default));
    let subscriber = tracing_subscriber::registry().with(filter).with(QueueLayer(queue.clone()));
    if tracing::subscriber::set_global_default(subscriber).is_ok() && !invalid.is_empty() {
        let message = format!(
            "ignored `{}` in RUST_LOG; use a level or MODULE=LEVEL, such as `debug` or `info,ringkv_shard=debug`",
            invalid.join(",")
        );
        queue.push(&Record::new(tracing::Level::WARN, &message));
    }
    FlushGuard(())
}

/// Logs the error with which the process ends. Neither the level nor the rate limit suppresses it.
pub fn fatal(error: impl std::fmt::Display) {
    if let Some(queue) = QUEUE.get() {
        queue.push_summaries();
        queue.push(&Record::new(tracing::Level::ERROR, &error.to_string()));
    }
}

/// Writes the queued lines, and the counts of suppressed and dropped lines. Call it only before the process ends.
///
/// The call gives up after one write has blocked for 2 s, and after 5 s in total.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush();
    }
}

/// Returns the number of lines since the start that standard error did not take. Suppressed lines do not count.
pub fn dropped_lines() -> u64 {
    QUEUE.get().map_or(0, |queue| queue.dropped_lines())
}

/// Makes every panic log its message and abort the process, whose memory cannot be trusted after a bug.
///
/// The default hook would block on a full standard error. `tools/chaos` searches logs for `a panic in thread`.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map_or_else(String::new, |location| format!(" at {location}"));
        fatal(format_args!(
            "aborting after a panic in thread {}{place}: {}; restart the process, and please report this bug",
            std::thread::current().name().unwrap_or("without a name"),
            panic.payload_as_str().unwrap_or("no message"),
        ));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            backtrace.to_string().lines().for_each(fatal);
        }
        flush();
        std::process::abort();
    }));
}

struct QueueLayer(Arc<Queue>);

impl<S: Subscriber> Layer<S> for QueueLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        // A rate limit would let an administrator hide a command behind others.
        if event.metadata().target() == AUDIT_TARGET {
            return self.0.push(&Record::of(event));
        }
        // The address of the static metadata identifies the call site.
        self.0.push_limited(std::ptr::from_ref(event.metadata()).addr(), Record::of(event));
    }
}
