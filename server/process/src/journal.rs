//! Standard error as a stream to systemd's journal, which takes the priority of a line from a prefix (`sd-daemon(3)`).

use std::io::{self, Write};
use std::sync::OnceLock;
use tracing::Level;

/// Returns whether standard error goes to the journal. A child process inherits `JOURNAL_STREAM` even if its stream is
/// redirected, so the variable must match the stream's device and inode (`systemd.exec(5)`).
pub(crate) fn is_stderr() -> bool {
    static IS_JOURNAL: OnceLock<bool> = OnceLock::new();
    *IS_JOURNAL.get_or_init(|| {
        let Ok(journal) = std::env::var("JOURNAL_STREAM") else { return false };
        rustix::fs::fstat(io::stderr()).is_ok_and(|stream| journal == format!("{}:{}", stream.st_dev, stream.st_ino))
    })
}

/// Returns the prefix of a line of `level`.
pub(crate) fn priority(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

/// Prints `text` to standard error, and ignores errors. In the journal, each line has the priority of `level`.
pub(crate) fn print(level: Level, text: &str) {
    let prefix = if is_stderr() { priority(level) } else { "" };
    let lines = String::from_iter(text.split_inclusive('\n').flat_map(|line| [prefix, line]));
    let _ = io::stderr().write_all(lines.as_bytes());
}

/// Like [`errln!`](crate::errln), for the error with which a tool ends.
pub fn print_error(error: impl std::fmt::Display) {
    print(Level::ERROR, &format!("{error}\n"));
}

/// Returns the remedy, with its separator, if the sandbox of a systemd service may have caused `error` on a directory.
pub fn sandbox_remedy(error: &io::Error) -> Option<&'static str> {
    std::env::var_os("INVOCATION_ID")?;
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => Some(
            "; create the directory for the service's user, and add `ReadWritePaths=DIRECTORY` under `[Service]` with \
             `systemctl edit UNIT`; if it is listed there, mount its file system for writing",
        ),
        io::ErrorKind::PermissionDenied => Some(
            "; give the user of this process access to the directory and its files; `ProtectHome=` in a systemd unit \
             also hides /home and /root",
        ),
        _ => None,
    }
}
