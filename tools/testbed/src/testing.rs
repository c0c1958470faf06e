//! Helpers for tests: waiting, skipping, and running a program in a changed environment.

use std::fmt::{Debug, Display};
use std::fs::File;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The upper bound of any wait. It only catches hangs, and is long enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between attempts doubles between these bounds, so short waits end early and long ones use little CPU.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Repeats `attempt` until it succeeds. Returns its last error after `timeout`.
pub(crate) fn poll<T, E>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let start = Instant::now();
    let mut pause = PAUSE_MIN;
    loop {
        let result = attempt();
        if result.is_ok() || start.elapsed() >= timeout {
            return result;
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Repeats `attempt` until it succeeds, and returns its value.
///
/// # Panics
/// After [`TIMEOUT`], with the last error.
#[track_caller]
pub fn eventually<T, E: Display>(attempt: impl FnMut() -> Result<T, E>) -> T {
    match poll(TIMEOUT, attempt) {
        Ok(value) => value,
        Err(state) => panic!("timed out: {state}"),
    }
}

/// [`eventually`] for a condition without a value. `what` completes the phrase "waiting until".
#[track_caller]
pub fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    eventually(|| if is_done() { Ok(()) } else { Err(format!("waiting until {what}")) });
}

/// Repeats `read` until `is_done` accepts its value, and returns it. The panic after [`TIMEOUT`] shows the last value.
#[track_caller]
pub fn wait_for<T: Debug>(mut read: impl FnMut() -> T, mut is_done: impl FnMut(&T) -> bool) -> T {
    eventually(|| {
        let value = read();
        if is_done(&value) { Ok(value) } else { Err(format!("the last value is {value:?}")) }
    })
}

/// Runs `future` on a new tokio runtime. The tasks and sockets that it creates, such as a client's, end with the call.
///
/// # Panics
/// Inside a tokio runtime, or if no runtime can be created.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("cannot create a runtime").block_on(future)
}

/// Reports that the calling test, or a part of it, cannot run on this machine: on standard error, and in the file that
/// the variable `RINGKV_SKIPPED` names.
///
/// # Panics
/// If the report cannot be written.
pub fn skip(reason: impl Display) {
    let line = format!("{}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    // The test harness would hide the output of `eprintln!` in a test that passes.
    std::io::stderr().write_all(format!("skipped: {line}").as_bytes()).expect("cannot write to standard error");
    if let Some(path) = std::env::var_os("RINGKV_SKIPPED") {
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("cannot write the RINGKV_SKIPPED file");
    }
}

/// Returns the path of the library that shifts a process's clock, or reports the test as skipped.
pub fn libfaketime() -> Option<String> {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if !std::fs::exists(&library).unwrap_or(false) {
        skip("this test needs libfaketime");
        return None;
    }
    Some(library)
}

/// Returns the value of `result`. After an error, reports with [`skip`] that the test needs `what`.
pub fn or_skip<T>(what: &str, result: Result<T, impl Display>) -> Option<T> {
    result.map_err(|cause| skip(format!("needs {what}: {cause}"))).ok()
}

/// Runs the calling test again, alone in a new process, and asserts that it passes. `wrapper`, such as `env`, must
/// execute its last arguments.
pub fn rerun_test(wrapper: &mut Command) {
    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let program = std::env::current_exe().expect("cannot find the test program");
    wrapper.arg(program).args(["--include-ignored", "--exact"]).args(thread.name());
    let output = wrapper.stderr(Stdio::inherit()).output();
    let output = output.expect("cannot start the test");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

/// Returns a command that runs the shell commands `setup`, such as `ulimit -n 64` or `exec 2>&-`, and then executes
/// `program` in place.
pub fn in_shell(setup: &str, program: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{setup}\nexec \"$0\" \"$@\""), program]);
    shell
}

/// Returns whether `probe` succeeds. Otherwise reports with [`skip`] that the test needs `what`.
#[must_use]
pub fn can_run(what: &str, probe: &mut Command) -> bool {
    let cause = match probe.output() {
        Ok(output) if output.status.success() => return true,
        Ok(output) => String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or("not available").to_owned(),
        Err(error) => error.to_string(),
    };
    skip(format!("needs {what}: {cause}"));
    false
}
