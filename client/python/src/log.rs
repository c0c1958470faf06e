//! Passes the client's log to Python, through a datagram socket that `ringkv._log` connects and reads.

use std::fmt::{Debug, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixDatagram;

use pyo3::prelude::*;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

/// A subscriber that holds no lock, so a fork cannot block it. It drops a line if the socket is full.
struct Sender(UnixDatagram);

impl Subscriber for Sender {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = event.metadata().level().to_string();
        event.record(&mut |_: &Field, value: &dyn Debug| _ = write!(line, " {value:?}"));
        let _may_be_full = self.0.send(line.as_bytes());
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Sends each later line of the log to the returned descriptor, as its level, a space and its text. The caller must
/// replace the descriptor by a connected socket that does not block. A second call fails.
#[pyfunction]
pub fn start_log() -> PyResult<RawFd> {
    let socket = UnixDatagram::unbound()?;
    let descriptor = socket.as_raw_fd();
    tracing::subscriber::set_global_default(Sender(socket)).map_err(crate::arguments::invalid)?;
    Ok(descriptor)
}
