//! `kvctl lock`: runs a program while it holds and renews a lock.

#![expect(unsafe_code, reason = "handles signals, and runs code between fork and exec")]

use std::ffi::OsString;
use std::future::poll_fn;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::{ExitCode, ExitStatus};
use std::task::Poll;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use ringkv::{Client, Error, ErrorKind, Lock};
use ringkv_process::errln;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, set_parent_process_death_signal};
use serde_json::json;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};

use super::{Key, KeyArgs, ttl};
use crate::cli::times::parse_duration;
use crate::{EXIT_CONDITION_FAILED, EXIT_FAILED};

const EXIT_LOCK_LOST: u8 = 6;
/// The exit codes of a shell for a program that cannot be executed, and for one that does not exist.
const EXIT_CANNOT_RUN: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

pub const EXIT_CODES: &str = "\
Exit codes: that of the program, or 128 plus the signal that ended it. Otherwise:
  2         invalid arguments, or the cluster cannot be reached; the program did not run
  4         another owner held the lock until the end of --wait; the program did not run
  6         the lock was lost while the program ran
  126, 127  the program cannot be executed, or does not exist";

/// The time between SIGTERM and SIGKILL after the lock is lost.
const STOP_GRACE: Duration = Duration::from_secs(5);

/// The arguments of `kvctl lock`.
#[derive(Debug, Args)]
pub struct LockArgs {
    #[command(flatten)]
    pub key: KeyArgs,
    /// Time for which the lock outlives a crash of kvctl. Choose several seconds, so that it survives a failover.
    #[arg(long, default_value = "10s", value_name = "DURATION", allow_hyphen_values = true, value_parser = ttl::parse)]
    ttl: Duration,
    /// Give up if the lock is still held after this time; 0s tries once [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// The program and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// The signals that would end kvctl. It passes them on to the program, and then releases the lock as usual.
struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs the handlers. A signal that is ignored, as under `nohup`, stays ignored for kvctl and the program.
    fn listen() -> io::Result<Signals> {
        let signals = [Signal::INT, Signal::QUIT, Signal::TERM, Signal::HUP].into_iter().filter(|&s| !is_ignored(s));
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        signals.map(listen).collect::<io::Result<_>>().map(Signals)
    }

    async fn next(&mut self) -> Signal {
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

/// The running program.
struct Program {
    child: Child,
    /// The program's own process group, through which signals also reach its children. A program on a terminal stays in
    /// kvctl's group, because another group could not read from the terminal.
    group: Option<Pid>,
}

impl Program {
    fn start(words: &[OsString], lock: &Lock) -> io::Result<Program> {
        let (program, arguments) = words.split_first().ok_or(io::ErrorKind::NotFound)?;
        let mut command = Command::new(program);
        let has_own_group = !io::stdin().is_terminal();
        command.args(arguments).env("RINGKV_LOCK_TOKEN", lock.token().to_string());
        command.env("RINGKV_LOCK_OWNER", &*String::from_utf8_lossy(lock.owner()));
        if has_own_group {
            command.process_group(0);
        }
        // Nothing renews the lock after kvctl is killed, so the program must not outlive it.
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
        let child = command.spawn()?;
        Ok(Program { group: pid(&child).filter(|_| has_own_group), child })
    }

    fn signal(&self, signal: Signal) {
        let _already_exited = match (self.group, pid(&self.child)) {
            (Some(group), _) => kill_process_group(group, signal),
            // The terminal sends these to the program too.
            (None, Some(pid)) if signal != Signal::INT && signal != Signal::QUIT => kill_process(pid, signal),
            (None, _) => Ok(()),
        };
    }

    async fn stop(&mut self) {
        self.signal(Signal::TERM);
        let _ = tokio::time::timeout(STOP_GRACE, self.child.wait()).await;
        self.signal(Signal::KILL);
        let _ = self.child.wait().await;
    }
}

fn pid(child: &Child) -> Option<Pid> {
    Pid::from_raw(child.id()?.try_into().ok()?)
}

pub async fn run(args: LockArgs) -> anyhow::Result<ExitCode> {
    let client = args.key.target.connect_strong("lock").await?;
    let key = &args.key.key;
    let lock = match acquire(&client, &args).await {
        Ok(lock) => lock,
        Err(error) if error.kind() == ErrorKind::LockLost => {
            errln!("kvctl: lost the lock {key} before the program could start; raise --ttl");
            return Ok(ExitCode::from(EXIT_LOCK_LOST));
        }
        Err(error) => {
            errln!("kvctl: cannot lock {key}: {error}");
            return Ok(ExitCode::from(if error.kind() == ErrorKind::Contended {
                EXIT_CONDITION_FAILED
            } else {
                EXIT_FAILED
            }));
        }
    };
    let signals = Signals::listen().context("cannot install signal handlers")?;
    if args.key.target.cluster.json {
        // Standard output belongs to the program.
        errln!(
            "{}",
            json!({"key": key.to_string(), "token": lock.token(), "owner": String::from_utf8_lossy(lock.owner())})
        );
    }
    let code = match Program::start(&args.command, &lock) {
        Ok(program) => match supervise(program, &lock, signals, key).await? {
            Some(status) => status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8,
            None => return Ok(ExitCode::from(EXIT_LOCK_LOST)),
        },
        Err(error) => {
            errln!("kvctl: cannot run {}: {error}", args.command[0].display());
            if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_CANNOT_RUN }
        }
    };
    match lock.release().await {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::LockLost => {
            errln!("kvctl: lost the lock {key} before the program ended with code {code}");
            return Ok(ExitCode::from(EXIT_LOCK_LOST));
        }
        Err(error) => errln!("kvctl: cannot release the lock {key}, so it stays until its TTL ends: {error}"),
    }
    Ok(ExitCode::from(code))
}

async fn acquire(client: &Client, args: &LockArgs) -> Result<Lock, Error> {
    let try_once = client.lock(&args.key.key, args.ttl).timeout(Duration::ZERO);
    if args.wait == Some(Duration::ZERO) {
        return try_once.await;
    }
    // The read has the usual timeout, so that an unavailable shard is reported even without `--wait`.
    if client.ttl(&args.key.key).await?.remaining().is_some() && !args.key.target.cluster.json {
        errln!("kvctl: waiting for the lock {}", args.key.key);
    }
    match client.lock(&args.key.key, args.ttl).timeout(args.wait.unwrap_or(Duration::MAX)).await {
        // `--wait` limits the wait for other owners, and may be shorter than one commit.
        Err(error) if error.kind() == ErrorKind::Timeout => try_once.await,
        result => result,
    }
}

/// Renews the lock until the program ends. Returns `None` after it has stopped the program, because the lock is lost.
async fn supervise(
    mut program: Program,
    lock: &Lock,
    mut signals: Signals,
    key: &Key,
) -> io::Result<Option<ExitStatus>> {
    let mut renewals = pin!(lock.keep_alive());
    loop {
        tokio::select! {
            status = program.child.wait() => return status.map(Some),
            signal = signals.next() => program.signal(signal),
            Err(error) = &mut renewals => {
                // The message comes second, because a write to standard error can block.
                program.stop().await;
                errln!("kvctl: stopped the program, because renewing {key} failed: {error}");
                return Ok(None);
            }
        }
    }
}
