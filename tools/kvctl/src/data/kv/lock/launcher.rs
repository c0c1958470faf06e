//! The process that the user has started. It runs kvctl again as the *holder* of the lock, and passes signals on to it.
//!
//! No process can clean up after its own SIGKILL, so there are two. Whichever survives kills the program's processes.

#![expect(unsafe_code, reason = "handles signals, and runs code between fork and exec")]

use std::future::poll_fn;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode};
use std::task::Poll;

use anyhow::Context;
use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper, set_parent_process_death_signal};
use tokio::signal::unix::{self, SignalKind};

use super::{POLL_INTERVAL, processes};

/// The holder's name in the process list, by which it knows its role.
const HOLDER_NAME: &str = "ringkv-holder";

/// Returns whether this process is the holder.
pub fn is_holder() -> bool {
    std::env::args_os().next().is_some_and(|name| name == HOLDER_NAME)
}

/// Runs the holder with the arguments of this process, and ends as it does.
pub async fn run() -> anyhow::Result<ExitCode> {
    let mut signals = Signals::listen().context("cannot install signal handlers")?;
    // A shell that has replaced itself by kvctl may have had children.
    let inherited = processes::descendants(&[]);
    let mut command = Command::new("/proc/self/exe");
    // In its own group, the holder survives a signal to the group of this process.
    command.arg0(HOLDER_NAME).args(std::env::args_os().skip(1)).process_group(0);
    adopt(&mut command)?;
    let mut holder = tokio::process::Command::from(command).spawn().context("cannot run /proc/self/exe")?;
    let pid = holder.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("the holder has no process ID")?;
    let status = loop {
        tokio::select! {
            status = holder.wait() => break status?,
            signal = signals.next() => {
                let _already_exited = kill_process(pid, signal);
            }
        }
    };
    if let Some(signal) = status.signal() {
        while processes::signal_descendants(Signal::KILL, &inherited) {
            tokio::time::sleep(POLL_INTERVAL).await;
            processes::reap(|_, _| {});
        }
        // SAFETY: the default action runs no code of this process.
        unsafe {
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
        }
    }
    Ok(ExitCode::from(status.code().unwrap_or(1) as u8))
}

/// Makes this process the parent of all orphans of `command`, which itself gets SIGKILL when the calling thread ends.
pub fn adopt(command: &mut Command) -> io::Result<()> {
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// The signals that would end kvctl. It passes them on to the program, and then releases the lock as usual.
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs the handlers. A signal that is ignored, as under `nohup`, stays ignored for kvctl and the program.
    pub fn listen() -> io::Result<Signals> {
        let signals = [Signal::INT, Signal::QUIT, Signal::TERM, Signal::HUP].into_iter().filter(|&s| !is_ignored(s));
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        signals.map(listen).collect::<io::Result<_>>().map(Signals)
    }

    pub async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let received =
                self.0.iter_mut().find_map(|(signal, source)| source.poll_recv(cx).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

fn is_ignored(signal: Signal) -> bool {
    // SAFETY: all zeros are a valid `sigaction`, and without a new action the call only writes to it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal.as_raw(), std::ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}
