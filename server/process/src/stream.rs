//! Writes to standard output and standard error that do not panic.

#![expect(unsafe_code, reason = "writes to raw descriptors through libc")]

use std::io::{self, Write};

/// Prints a line to standard error. Unlike `eprintln!`, the macro ignores errors such as a closed pipe.
#[macro_export]
macro_rules! errln {
    ($($argument:tt)*) => {
        $crate::stream::print_to_stderr(format_args!("{}\n", format_args!($($argument)*)))
    };
}

/// Prints `text` to standard error, and ignores errors. The call blocks while the stream is full. In the
/// [journal](crate::journal), the lines are warnings.
pub fn print_to_stderr(text: impl std::fmt::Display) {
    crate::journal::print(tracing::Level::WARN, &text.to_string());
}

/// Prints `text` to standard output on a new thread, so that a full stream delays neither the caller nor the exit.
///
/// Errors are ignored. The order of two calls is not kept.
pub fn print_detached(text: String) {
    let print = move || drop(RawStream(libc::STDOUT_FILENO).write_all(text.as_bytes()));
    let _ = std::thread::Builder::new().name("stdout".to_owned()).spawn(print);
}

/// A standard stream without the standard library's lock, which a blocked write would hold against other threads.
pub(crate) struct RawStream(pub libc::c_int);

impl Write for RawStream {
    /// Blocks even if another process has made the stream non-blocking.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            // SAFETY: the pointer and the length describe `bytes`.
            let written = unsafe { libc::write(self.0, bytes.as_ptr().cast(), bytes.len()) };
            match usize::try_from(written).map_err(|_| io::Error::last_os_error()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let mut request = libc::pollfd { fd: self.0, events: libc::POLLOUT, revents: 0 };
                    // SAFETY: the pointer refers to exactly one `pollfd`.
                    unsafe { libc::poll(&raw mut request, 1, -1) };
                }
                result => return result,
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
