//! Runs the steps of a page in one shell, as a reader would.
//!
//! The shell has its own user, network, mount and process namespaces. A page can therefore use fixed ports and paths,
//! and every process that it starts ends with the shell.

use crate::output::Values;
use crate::page::{self, Kind, Step};
use ringkv_testbed::can_run;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// Upper bound for one step. It only catches hangs.
const STEP_TIMEOUT: Duration = Duration::from_secs(240);

pub fn run_page(path: &str) {
    if let Err(failure) = run(path, &crate::read(path)) {
        panic!("{failure}");
    }
}

/// Runs the `text` of the page at `path`. Returns `Ok(false)` if the machine does not allow that.
fn run(path: &str, text: &str) -> Result<bool, String> {
    let dir = tempfile::tempdir().unwrap();
    if !can_run("namespaces, with unshare, ip and mount", unshare(dir.path()).arg("true")) {
        return Ok(false);
    }
    let mut shell = Shell::start(dir.path());
    let mut values = Values::default();
    for step in page::steps(text).iter().filter(|step| step.not_run.is_none()) {
        let command = match step.kind {
            Kind::Rust => format!("guide-example {path}:{}", step.line),
            Kind::Shell => values.substitute(&step.code),
            Kind::Endless => format!("until_ctrl_c {}", values.substitute(&step.code)),
        };
        let expects_output = step.shown.first().is_some_and(|line| line != "...");
        let (has_ended, output) = shell.run(dir.path(), step, &command, expects_output);
        let has_output = values.compare(&step.shown, &output);
        if !has_ended || expects_output && !has_output {
            let expected = if expects_output { format!("the line `{}`", step.shown[0]) } else { "success".into() };
            return Err(format!(
                "{path}:{}: expected {expected} from:\n{command}\nThe output is:\n{output}",
                step.line
            ));
        }
    }
    Ok(true)
}

fn unshare(dir: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    command.arg(crate::root().join("tools/guide/tests/guide/sandbox.sh")).arg(dir).arg(crate::programs());
    command
}

/// A shell that exits at the first failed command. Dropping it kills all processes of the page.
struct Shell {
    child: Child,
    /// Receives a message when a step has ended.
    ended: Receiver<()>,
}

impl Shell {
    fn start(dir: &Path) -> Shell {
        let mut child = unshare(dir).args(["bash", "-e"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (sender, ended) = channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|_| sender.send(())));
        Shell { child, ended }
    }

    /// Returns whether the command has ended well, and its output. A command whose output is checked `may_fail`.
    fn run(&mut self, dir: &Path, step: &Step, command: &str, may_fail: bool) -> (bool, String) {
        let script = dir.join(format!("{}.sh", step.line));
        let output = dir.join(format!("{}.out", step.line));
        std::fs::write(&script, command).unwrap();
        let on_failure = if may_fail { "|| true" } else { "" };
        let line = format!("source {script:?} </dev/null >{output:?} 2>&1 {on_failure}; echo");
        let is_sent = writeln!(self.child.stdin.as_ref().unwrap(), "{line}").is_ok();
        let has_ended = is_sent && self.ended.recv_timeout(STEP_TIMEOUT).is_ok();
        (has_ended, String::from_utf8_lossy(&std::fs::read(output).unwrap_or_default()).into_owned())
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _already_exited = self.child.kill();
        let _reaped = self.child.wait();
    }
}

#[test]
#[ignore = "run by .ci/long guide"]
fn endless_examples_outlast_an_outage_and_a_rolling_restart() {
    let [watcher, leader] = ["docs/use/watch.md", "docs/use/locks.md"].map(|path| {
        let mut steps = page::steps(&crate::read(path)).into_iter();
        let endless = steps.find(|step| step.kind == Kind::Rust && step.code.contains("\nloop {")).unwrap();
        format!("guide-example {path}:{}", endless.line)
    });
    // The hidden code of the examples ends them, with success, once they have seen the last writes.
    let script = format!(
        r#"```sh
start_cluster
kvctl keyspace alter default --watch 1h
{watcher} >cursors & watcher=$!
{leader} >tokens & leader=$!
retry test -s cursors -a -s tokens
kill -STOP "${{members[@]}}"
sleep 30
kill -CONT "${{members[@]}}"
for i in 1 2 3; do
    retry kvctl node can-stop db$i
    kill "${{members[i]}}"
    wait "${{members[i]}}"
    start_member $i
    retry kvctl status
done
kill -0 $watcher $leader
kvctl put job/1 queued
kvctl put stop now
wait $watcher
wait $leader
test "$(wc -l <tokens)" -ge 2
sort --check --numeric-sort --unique tokens
```"#
    );
    run("outage", &script).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn canary_wrong_pages_fail() {
    let good = "<!-- run: word=a -->\n```console\n$ echo $word; false\na\n```\n<!-- not run: b -->\n```sh\nfalse\n```";
    if !run("canary", good).unwrap() {
        return;
    }
    for bad in [
        "```sh\nfalse\ntrue\n```",
        "```console\n$ false\n```",
        "```console\n$ false\n...\n```",
        "```console\n$ echo a\nb\n```",
        "<!-- until Ctrl-C -->\n```sh\ntrue\n```",
        "<!-- not run: a -->\n```sh\ntrue\n```\n- An item\n\n  ```sh\n  false\n  ```",
        "```rust\n// The build script has not seen this block.\n```",
    ] {
        assert!(run("canary", bad).is_err(), "{bad}");
    }
}
