//! Retries with exponential backoff for file operations that a signal or a brief lack of kernel resources has stopped.
//!
//! Such an operation has lost nothing. That holds for a sync too: writeback blocks and takes no signals, so it never
//! records these errors. After any other error of a sync, a retry could report success for pages that are lost.

use std::io::{self, ErrorKind};
use std::time::Duration;

/// Returns whether `error` is `EINTR` or `EAGAIN`.
pub(super) fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock)
}

/// Returns the pause before each retry. An error that outlasts their sum, 13 s, counts as permanent.
pub(super) fn pauses() -> impl Iterator<Item = Duration> {
    (0..17).map(|retry| Duration::from_micros(100 << retry))
}

/// Repeats the blocking system call `call` while it fails with `EINTR` or `EAGAIN`, for up to 13 s.
#[expect(clippy::disallowed_methods, reason = "only real disks block, and the simulator uses none")]
pub fn retry<T, E: Into<io::Error>>(mut call: impl FnMut() -> Result<T, E>) -> io::Result<T> {
    let mut pauses = pauses();
    loop {
        match call().map_err(Into::into) {
            Err(error)
                if is_transient(&error)
                    && let Some(pause) = pauses.next() =>
            {
                std::thread::sleep(pause)
            }
            result => return result,
        }
    }
}
