//! Keeps the lines of the client's log until `ringkv._log` takes them.

use std::fmt::{Debug, Write};
use std::sync::Mutex;

use pyo3::prelude::*;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

/// The number of lines that are kept. Later ones are dropped.
const LINES_MAX: usize = 1_024;

type Line = (u32, &'static str, String);

/// No thread waits for this lock, because a forked child may have inherited it from a thread that it lacks. A holder
/// only moves a few words, so a line is rarely dropped for that.
static LINES: Mutex<Vec<Line>> = Mutex::new(Vec::new());

struct Recorder;

impl Subscriber for Recorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |_: &Field, value: &dyn Debug| _ = write!(text, "{value:?}"));
        let line = (std::process::id(), event.metadata().level().as_str(), text);
        if let Some(mut lines) = LINES.try_lock().ok().filter(|lines| lines.len() < LINES_MAX) {
            lines.push(line);
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Starts to keep the lines of the log. Only the first call has an effect.
#[pyfunction]
pub fn start_log() {
    let _may_be_started = tracing::subscriber::set_global_default(Recorder);
}

/// Removes the kept lines, and returns each as its process ID, its level and its text.
#[pyfunction]
pub fn take_log() -> Vec<Line> {
    LINES.try_lock().map(|mut lines| std::mem::take(&mut *lines)).unwrap_or_default()
}
