//! Child processes that are pinned to a CPU and cannot outlive the suite.

use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group, set_parent_process_death_signal, setsid};
use rustix::thread::{CpuSet, sched_setaffinity};
use tokio::time::{sleep, timeout};

/// The longest wait for a server to start or for a command to end.
pub const PATIENCE: Duration = Duration::from_secs(120);
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Candidate ports. They are below Linux's default ephemeral range, so outgoing connections do not take them.
const PORTS: std::ops::Range<u16> = 20_000..32_000;

/// A server process. Dropping it kills the process and its children.
pub struct Process {
    name: String,
    command: Command,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `command` on `cpu`, with its output in `dir`. The caller must be the main thread, because the kernel
    /// kills the process when the calling thread exits.
    pub fn spawn(name: &str, mut command: Command, cpu: usize, dir: &Path) -> anyhow::Result<Process> {
        let log = dir.join(format!("{name}.log"));
        let file = File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let mut cpus = CpuSet::new();
        cpus.set(cpu);
        let isolate = move || {
            // In its own session, the server has its own scheduler weight, and does not receive the terminal's Ctrl-C.
            setsid()?;
            set_parent_process_death_signal(Some(Signal::KILL))?;
            Ok(sched_setaffinity(None, &cpus)?)
        };
        // SAFETY: The closure only makes system calls, which are safe between `fork` and `exec`.
        let child = unsafe { command.pre_exec(isolate) }.spawn().with_context(|| format!("cannot start {name}"))?;
        Ok(Process { name: name.to_owned(), command, child, log })
    }

    /// Kills the process, and starts it again with the same arguments.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.kill();
        self.child = self.command.spawn().with_context(|| format!("cannot restart {}", self.name))?;
        Ok(())
    }

    fn kill(&mut self) {
        // The ID of a process that was already reaped may belong to another process by now.
        if matches!(self.child.try_wait(), Ok(None)) {
            let _already_exited = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
            drop(self.child.wait());
        }
    }

    /// Fails with the last line of the process's output if it has exited.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        let Some(status) = self.child.try_wait()? else { return Ok(()) };
        let log = fs::read(&self.log).unwrap_or_default();
        bail!("{} has exited ({status}); its last output was: {}", self.name, last_line(&log))
    }

    /// Waits until the process accepts connections at `address`.
    pub async fn wait_until_listening(&mut self, address: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + PATIENCE;
        while tokio::net::TcpStream::connect(address).await.is_err() {
            self.check_running()?;
            ensure!(Instant::now() < deadline, "{} does not listen on {address} after {PATIENCE:?}", self.name);
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the user and system time of all threads and finished children, in seconds (proc_pid_stat(5)).
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id()));
        let stat = stat.with_context(|| format!("cannot read the CPU time of {}", self.name))?;
        let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
        let ticks: u64 = fields.skip(11).take(4).filter_map(|field| field.parse::<u64>().ok()).sum();
        Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs a short command, and returns its standard output. Fails unless it succeeds within [`PATIENCE`].
pub async fn run_to_end(program: &Path, args: &[&str]) -> anyhow::Result<String> {
    let line = format!("`{} {}`", program.file_name().unwrap_or_default().display(), args.join(" "));
    let mut command = tokio::process::Command::new(program);
    let output = timeout(PATIENCE, command.args(args).stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let output =
        output.with_context(|| format!("{line} did not end"))?.with_context(|| format!("cannot run {line}"))?;
    ensure!(output.status.success(), "{line} failed ({}): {}", output.status, last_line(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn last_line(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    // A usage error ends with hints, which do not name the cause.
    let error = text.lines().rfind(|line| line.starts_with("error"));
    error.or(text.lines().rfind(|line| !line.trim().is_empty())).unwrap_or("(nothing)").to_owned()
}

/// Returns `N` distinct loopback ports that are free for TCP and UDP.
pub fn free_ports<const N: usize>() -> anyhow::Result<[u16; N]> {
    let is_free =
        |port: &u16| TcpListener::bind(("127.0.0.1", *port)).and(UdpSocket::bind(("127.0.0.1", *port))).is_ok();
    let ports = (rand::random_range(PORTS)..PORTS.end).chain(PORTS).filter(is_free).take(N).collect::<Vec<_>>();
    ports.try_into().ok().with_context(|| format!("too few of the ports {PORTS:?} are free"))
}

/// Returns the loopback address of `port`.
pub fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}
