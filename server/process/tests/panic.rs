//! Tests of the panic hook, in a child process that runs this test program again.

use ringkv_process::log::{self, Level, Settings};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};

/// Holds the number of lines that the child logs before it panics.
const CHILD: &str = "RINGKV_LINES_BEFORE_PANIC";

#[test]
fn panic_is_logged_and_aborts_even_if_stderr_is_full() {
    if let Ok(lines) = std::env::var(CHILD) {
        let _flush_on_exit = log::start(Settings::default(), Settings::default(), Level::Debug);
        log::abort_on_panic();
        (0..lines.parse::<u32>().unwrap()).for_each(|_| tracing::debug!("{}", "x".repeat(1000)));
        panic!("planted\nbug");
    }
    let child = |lines| {
        let mut command = Command::new("sh");
        command.args(["-c", "ulimit -c 0; exec \"$0\" --nocapture"]).arg(std::env::current_exe().unwrap());
        command.env(CHILD, lines).env("RUST_BACKTRACE", "0").env_remove("RUST_LOG");
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let log = String::from_utf8(child("0").wait_with_output().unwrap().stderr).unwrap();
    assert!(log.contains("a panic in thread") && log.contains(r"planted\nbug"), "{log}");
    // Nobody reads this child's pipe.
    assert_eq!(child("2000").wait().unwrap().signal(), Some(libc::SIGABRT));
}
