//! Requests to shut down: signals, and the end of standard input.

use std::io;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc::UnboundedReceiver;

/// The sources of shutdown requests.
pub struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    stdin: UnboundedReceiver<()>,
}

impl ShutdownSignals {
    /// Installs the handlers of SIGTERM and SIGINT. The caller must be inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn listen(exit_on_stdin_close: bool) -> io::Result<ShutdownSignals> {
        Ok(ShutdownSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            stdin: on_stdin_close(exit_on_stdin_close),
        })
    }

    /// Waits for the next request and returns its description. Cancel-safe.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            Some(()) = self.stdin.recv() => "standard input closed",
        }
    }
}

/// Returns a channel that receives one message when standard input closes, or none unless `enabled`.
fn on_stdin_close(enabled: bool) -> UnboundedReceiver<()> {
    let (closed, receiver) = tokio::sync::mpsc::unbounded_channel();
    if enabled {
        std::thread::spawn(move || {
            // Discard the input. A read error counts as a close.
            let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
            let _ = closed.send(());
        });
    }
    receiver
}
