//! `kvctl lock`: runs a program while it holds and renews a lock.

pub mod launcher;
mod processes;

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::CommandExt;
use std::pin::pin;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use ringkv::{Client, Error, ErrorKind, Lock};
use ringkv_process::errln;
use rustix::process::{Pid, Signal, getpid, getppid, set_parent_process_death_signal};
use serde_json::json;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{sleep, timeout};

use self::launcher::Signals;
use self::processes::{Process, signal_descendants};
use super::{KeyArgs, ttl};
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

/// The longest time between SIGTERM and SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(5);
/// The longest time between two checks of the launcher and of the lock's expiry.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The arguments of `kvctl lock`.
#[derive(Debug, Args)]
pub struct LockArgs {
    #[command(flatten)]
    pub key: KeyArgs,
    /// Time for which the lock outlives its machine. Choose several seconds, so that it survives a failover.
    #[arg(long, default_value = "10s", value_name = "DURATION", allow_hyphen_values = true, value_parser = ttl::parse)]
    ttl: Duration,
    /// Give up if the lock is still held after this time; 0s tries once [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// The program and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Starts the program below this process. On a terminal, it joins the process group of `launcher`, because another
/// group could not read from the terminal.
fn start(words: &[OsString], lock: &Lock, launcher: Pid) -> io::Result<Pid> {
    let (program, arguments) = words.split_first().ok_or(io::ErrorKind::NotFound)?;
    let mut command = Command::new(program);
    command.args(arguments).env("RINGKV_LOCK_TOKEN", lock.token().to_string());
    command.env("RINGKV_LOCK_OWNER", &*String::from_utf8_lossy(lock.owner()));
    let foreground = Process::read(launcher).filter(|_| io::stdin().is_terminal());
    command.process_group(foreground.map_or(0, |launcher| launcher.group));
    launcher::adopt(&mut command)?;
    // From now on, this process must outlive the launcher, to stop the program.
    set_parent_process_death_signal(None)?;
    Ok(Pid::from_child(&command.spawn()?))
}

/// Runs `work` only while `launcher` is not stopped, so that a suspended kvctl neither takes nor keeps the lock.
async fn while_running<T>(launcher: Pid, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        if Process::read(launcher).is_some_and(|launcher| launcher.is_stopped) {
            sleep(POLL_INTERVAL).await;
        } else if let Ok(result) = timeout(POLL_INTERVAL, &mut work).await {
            return result;
        }
    }
}

/// Runs the holder; see [`launcher`].
pub async fn run(args: LockArgs) -> anyhow::Result<ExitCode> {
    let launcher = getppid().context("kvctl has no parent process")?;
    let client = args.key.target.connect_strong("lock").await?;
    let key = &args.key.key;
    let lock = match while_running(launcher, acquire(&client, &args)).await {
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
    let code = match start(&args.command, &lock, launcher) {
        Ok(program) => match supervise(program, launcher, &lock, signals, &args).await? {
            Some(code) => code,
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

/// Renews the lock until the program and its background jobs have ended, and returns the program's exit code. Returns
/// `None` after it has stopped them, because the lock is lost.
async fn supervise(
    program: Pid,
    launcher: Pid,
    lock: &Lock,
    mut signals: Signals,
    args: &LockArgs,
) -> io::Result<Option<u8>> {
    let mut exits = unix::signal(SignalKind::child())?;
    let mut renewals = pin!(while_running(launcher, async { lock.keep_alive().await }));
    let loss_grace = STOP_GRACE.min(args.ttl / 10);
    let interval = POLL_INTERVAL.min(loss_grace / 4);
    let mut code = None;
    let mut job = None;
    let mut loss: Option<String> = None;
    let mut was_signalled = false;
    let mut stopping_since: Option<Instant> = None;
    while processes::reap(|pid, status| {
        if pid == program {
            code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
        }
    }) {
        // The processes must be gone when the lock expires, so their grace period begins before that.
        if lock.remaining() <= loss_grace + 2 * interval {
            loss.get_or_insert_with(|| "no renewal succeeded within the TTL".into());
        }
        if stopping_since.is_none() && (loss.is_some() || (was_signalled && code.is_some())) {
            signal_descendants(Signal::TERM, &[]);
            stopping_since = Some(Instant::now());
        }
        let grace = if loss.is_some() { loss_grace } else { STOP_GRACE };
        if getppid() != Some(launcher) || stopping_since.is_some_and(|since| since.elapsed() >= grace) {
            signal_descendants(Signal::KILL, &[]);
        } else if code.is_some() && stopping_since.is_none() {
            job = find_job(job);
            if job.is_none() {
                break;
            }
        }
        tokio::select! {
            _ = exits.recv() => {}
            () = sleep(interval) => {}
            signal = signals.next() => {
                was_signalled = true;
                // A terminal sends these to the program too.
                if !(io::stdin().is_terminal() && [Signal::INT, Signal::QUIT].contains(&signal)) {
                    signal_descendants(signal, &[]);
                }
            }
            Err(error) = &mut renewals, if loss.is_none() => loss = Some(error.to_string()),
        }
    }
    // The message comes last, because a write to standard error can block.
    if let Some(cause) = &loss {
        errln!("kvctl: stopped the program, because renewing {} failed: {cause}", args.key.key);
    }
    Ok(loss.is_none().then_some(code.unwrap_or(1) as u8))
}

/// Returns a background job of the program, preferably `known`. A daemon, which has its own session, is none.
fn find_job(known: Option<Pid>) -> Option<Pid> {
    let session = Process::read(getpid())?.session;
    let is_job = |process: &Process| process.session == session;
    let job = known.and_then(Process::read).filter(is_job);
    job.or_else(|| processes::descendants(&[]).into_iter().find(is_job)).map(|job| job.pid)
}
