//! A child process that has a log file and cannot outlive its parent.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, set_parent_process_death_signal, setsid,
    waitid,
};
use rustix::thread::{CpuSet, sched_setaffinity};

use crate::testing::{TIMEOUT, poll, wait_until};

/// The number of log lines in an error message.
pub(crate) const ERROR_LINES: usize = 8;
/// The number of log lines that a failed test prints for each process.
const PANIC_LINES: usize = 60;

/// How a process relates to its parent. By default it shares the parent's CPUs and its Ctrl-C, and dies with it.
#[derive(Debug, Clone, Copy, Default)]
pub struct SpawnOptions {
    /// Gives the process a group of its own, so that Ctrl-C does not reach it. [`Process::kill`] kills the group.
    pub ignores_terminal: bool,
    /// Lets the process survive the death of its parent. Dropping the [`Process`] still kills it.
    pub outlives_parent: bool,
    /// Pins the process to this CPU, in a session of its own, which has its own scheduler weight. Implies
    /// `ignores_terminal`.
    pub cpu: Option<usize>,
}

/// A child process. Dropping it kills the process, and prints the end of its log if the thread is panicking.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// Set once the process is reaped. Its PID may then belong to another process.
    status: Option<ExitStatus>,
    log_path: PathBuf,
    /// The length of the log file when the process started.
    log_offset: u64,
    _parent_thread: SyncSender<()>,
}

impl Process {
    /// Starts `command`, and appends its standard output and error to the file `log`, which only its owner can read.
    /// Messages name the process after that file.
    ///
    /// # Errors
    /// Fails if the log cannot be opened or the program cannot be started.
    pub fn spawn(command: Command, log: impl AsRef<Path>) -> anyhow::Result<Process> {
        Process::spawn_with(command, log.as_ref(), SpawnOptions::default())
    }

    /// Like [`Process::spawn`], with `options`.
    #[expect(unsafe_code, reason = "`pre_exec` is the only way to set the parent-death signal")]
    pub fn spawn_with(mut command: Command, log: &Path, options: SpawnOptions) -> anyhow::Result<Process> {
        let file = File::options().create(true).append(true).mode(0o600).open(log);
        let file = file.with_context(|| format!("cannot open {}", log.display()))?;
        let log_offset = file.metadata()?.len();
        command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file);
        let mut cpus = CpuSet::new();
        match options.cpu {
            Some(cpu) if cpu >= CpuSet::MAX_CPU => bail!("cannot pin a process to CPU {cpu}: there is no such CPU"),
            Some(cpu) => cpus.set(cpu),
            None if options.ignores_terminal => _ = command.process_group(0),
            None => {}
        }
        let prepare = move || {
            if options.cpu.is_some() {
                setsid()?;
                sched_setaffinity(None, &cpus)?;
            }
            Ok(set_parent_process_death_signal((!options.outlives_parent).then_some(Signal::KILL))?)
        };
        // SAFETY: The closure only makes system calls, which are safe between `fork` and `exec`.
        unsafe { command.pre_exec(prepare) };
        let failure = format!("cannot start {}", command.get_program().display());
        let (child, _parent_thread) = spawn_from_new_thread(command).context(failure)?;
        Ok(Process { child, status: None, log_path: log.to_owned(), log_offset, _parent_thread })
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends `signal`, unless the process has exited. After SIGSTOP, it waits until all threads have stopped.
    pub fn signal(&self, signal: Signal) {
        if self.status.is_none() {
            let pid = Pid::from_child(&self.child);
            if kill_process(pid, signal).is_ok() && signal == Signal::STOP {
                let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
                let _already_exited = waitid(WaitId::Pid(pid), options);
            }
        }
    }

    /// Closes the pipe that is the process's standard input.
    pub fn close_stdin(&mut self) {
        self.child.stdin = None;
    }

    /// Sends SIGKILL, which also ends a paused process, and waits for the exit.
    pub fn kill(&mut self) {
        if self.status.is_none() {
            let _leads_no_group = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
            self.signal(Signal::KILL);
            self.status = self.child.wait().ok();
        }
    }

    /// Returns the exit status, or `None` if the process still runs after `timeout`, which may be zero.
    pub fn exit_status(&mut self, timeout: Duration) -> Option<ExitStatus> {
        self.status = poll(timeout, || self.child.try_wait().ok().flatten().ok_or(())).ok();
        self.status
    }

    /// Waits for the exit, and returns the exit code, or `None` if a signal ended the process. Panics after
    /// [`TIMEOUT`].
    #[track_caller]
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        self.exit_status(TIMEOUT).expect("timed out waiting until the process exits").code()
    }

    /// Fails with the last lines of the log if the process has exited.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        let Some(status) = self.exit_status(Duration::ZERO) else { return Ok(()) };
        let name = self.log_path.file_stem().unwrap_or_default().display();
        bail!("{name} exited unexpectedly ({status}); last log lines:\n{}", tail(&self.log(), ERROR_LINES))
    }

    /// Returns what this process has written so far.
    pub fn log(&self) -> String {
        read_log(&self.log_path, self.log_offset)
    }

    /// Waits until this process has written `text`. Panics after [`TIMEOUT`].
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        wait_until(&format!("the log contains {text:?}"), || self.log().contains(text));
    }

    /// Returns whether SIGSTOP has paused the process. The kernel is asked, because anyone may have sent the signal.
    pub fn is_paused(&self) -> bool {
        self.stat().is_ok_and(|fields| fields.starts_with('T'))
    }

    /// Returns the user and system time of all threads, to the nanosecond. Fails if the process is gone.
    #[expect(unsafe_code, reason = "rustix cannot read the CPU clock of another process")]
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        let mut clock = 0;
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: Each call writes only to the local variable that it is given.
        let is_read = unsafe {
            libc::clock_getcpuclockid(self.pid() as i32, &mut clock) == 0 && libc::clock_gettime(clock, &mut time) == 0
        };
        anyhow::ensure!(is_read, "cannot read the CPU time of process {}", self.pid());
        Ok(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
    }

    /// Returns a size in proc_pid_status(5), such as `VmRSS` or its peak `VmHWM`. Fails if the process is gone.
    pub fn memory_kib(&self, field: &str) -> anyhow::Result<u64> {
        let status = self.read_proc("status")?;
        let size = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().nth(1)?.parse().ok());
        size.with_context(|| format!("process {} has no {field}", self.pid()))
    }

    /// Returns a counter in proc_pid_io(5), such as `read_bytes`. Fails if the process is gone.
    pub fn io_bytes(&self, field: &str) -> anyhow::Result<u64> {
        let counters = self.read_proc("io")?;
        let bytes = counters.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(": ")?.parse().ok());
        bytes.with_context(|| format!("process {} has no {field}", self.pid()))
    }

    /// Returns the fields of proc_pid_stat(5) that follow the program's name.
    fn stat(&self) -> anyhow::Result<String> {
        Ok(self.read_proc("stat")?.rsplit(") ").next().unwrap_or_default().to_owned())
    }

    fn read_proc(&self, file: &str) -> anyhow::Result<String> {
        let path = format!("/proc/{}/{file}", self.pid());
        fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))
    }

    /// Returns whether a call of this type has seen the process exit.
    pub(crate) fn is_reaped(&self) -> bool {
        self.status.is_some()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- {}:\n{}", self.log_path.display(), tail(&read_log(&self.log_path, 0), PANIC_LINES));
        }
    }
}

/// Starts `command` from a thread that lives until the returned sender is dropped. The kernel sends the parent-death
/// signal when the spawning *thread* exits, and the caller's thread may end while the process is still in use.
fn spawn_from_new_thread(mut command: Command) -> io::Result<(Child, SyncSender<()>)> {
    let (report, spawned) = sync_channel(1);
    let (keep_alive, dropped) = sync_channel(0);
    std::thread::Builder::new().name("parent".to_owned()).spawn(move || {
        let _caller_is_waiting = report.send(command.spawn());
        let _sender_is_dropped = dropped.recv();
    })?;
    Ok((spawned.recv().map_err(io::Error::other)??, keep_alive))
}

/// Returns the text of a log from the byte `offset` on.
pub(crate) fn read_log(path: &Path, offset: u64) -> String {
    let mut bytes = Vec::new();
    let _missing_log_is_empty = File::open(path).and_then(|mut file| {
        file.seek(SeekFrom::Start(offset))?;
        file.read_to_end(&mut bytes)
    });
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the last `count` lines of `text`.
pub(crate) fn tail(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;

    fn shell(script: &str, dir: &Path) -> Process {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Process::spawn(command, dir.join("shell.log")).unwrap()
    }

    #[test]
    fn process_survives_the_calling_thread_and_reports_its_exit() {
        let dir = tempfile::tempdir().unwrap();
        shell("echo earlier", dir.path()).wait_for_log("earlier");
        let spawn = || shell("cat; seq 100; exit 3", dir.path());
        let mut process = std::thread::scope(|scope| scope.spawn(spawn).join().unwrap());
        process.check_running().unwrap();
        process.close_stdin();
        assert_eq!(process.wait_for_exit(), Some(3));
        assert!(process.log().starts_with("1\n"));
        let error = process.check_running().unwrap_err().to_string();
        assert!(error.starts_with("shell exited unexpectedly (exit status: 3); last log lines:\n93\n"), "{error}");
    }

    #[test]
    fn paused_process_dies_with_its_parent() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = shell("exec cat", dir.path());
        process.signal(Signal::STOP);
        assert!(process.is_paused());
        process._parent_thread.send(()).unwrap();
        assert_eq!(process.exit_status(TIMEOUT).unwrap().signal(), Some(Signal::KILL.as_raw()));
    }
}
