//! The signals of a server: those that request a shutdown, and those that must not end the process.

#![expect(unsafe_code, reason = "sets signal dispositions through libc")]

use std::io;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc::{Receiver, channel};

/// The signals that a closing terminal or a log rotation script sends, and that would end the process by default.
const LOGGED: [(libc::c_int, &str); 3] =
    [(libc::SIGHUP, "SIGHUP"), (libc::SIGUSR1, "SIGUSR1"), (libc::SIGUSR2, "SIGUSR2")];

/// Makes the process ignore the signals that must not end or stop a server. Call it at the start of `main`.
///
/// Without SIGPIPE and SIGXFSZ (`ulimit -f`), the write that caused them fails with an error. Without SIGTTOU, a log
/// line does not stop a background process on a terminal with `stty tostop`. [`ShutdownSignals::listen`] later installs
/// the handlers that log SIGHUP, SIGUSR1 and SIGUSR2.
pub fn ignore_nonfatal() {
    for number in [libc::SIGPIPE, libc::SIGXFSZ, libc::SIGTTOU].into_iter().chain(LOGGED.map(|(number, _)| number)) {
        // SAFETY: `SIG_IGN` runs no code in this process.
        unsafe { libc::signal(number, libc::SIG_IGN) };
    }
}

/// The sources of shutdown requests.
pub struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    stdin: Receiver<()>,
}

impl ShutdownSignals {
    /// Installs the handlers of SIGTERM and SIGINT, and spawns tasks that log SIGHUP, SIGUSR1 and SIGUSR2. The caller
    /// must be inside a tokio runtime. With `exit_on_stdin_close`, the end of standard input is a request too.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed, or if the thread that reads standard input cannot start.
    pub fn listen(exit_on_stdin_close: bool) -> io::Result<ShutdownSignals> {
        for (number, name) in LOGGED {
            let mut received = signal(SignalKind::from_raw(number))?;
            tokio::spawn(async move {
                while received.recv().await.is_some() {
                    tracing::warn!("ignored {name}; send SIGTERM to stop the process, or restart it to apply settings");
                }
            });
        }
        let (closed, stdin) = channel(1);
        if exit_on_stdin_close {
            std::thread::Builder::new().name("stdin".to_owned()).spawn(move || {
                // Discard the input. A read error counts as a close.
                let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
                let _ = closed.try_send(());
            })?;
        }
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(ShutdownSignals { terminate, interrupt, stdin })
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
