//! Runs a test in its own network and mount namespaces, where only loopback exists and `/etc/hosts` is writable.
//!
//! A server can listen on a wildcard address or a well-known port there, and no lookup reaches a DNS server.

use ringkv_testbed::{Process, can_run, rerun_test};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;

/// The variable that gives the sandboxed process its directory.
const DIR_VARIABLE: &str = "RINGKV_TEST_SANDBOX";
/// Prepares the namespaces from inside, in the sandbox's directory, and then runs the arguments.
const SET_UP: &str = "ip link set lo up && : >hosts && echo 'hosts: files' >nsswitch.conf \
    && mount --bind hosts /etc/hosts && mount --bind nsswitch.conf /etc/nsswitch.conf && exec \"$@\"";

/// The directory of a test that runs inside the namespaces.
pub struct Sandbox(pub PathBuf);

/// Runs `test` by executing the calling test again under `unshare`. Skips it if the machine does not allow that.
pub fn run(test: impl FnOnce(&Sandbox)) {
    if let Some(dir) = std::env::var_os(DIR_VARIABLE) {
        return test(&Sandbox(dir.into()));
    }
    let dir = tempfile::tempdir().unwrap();
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "--mount", "sh", "-c", SET_UP, "sh"]).current_dir(dir.path());
        command
    };
    if can_run("namespaces, with unshare, ip and mount", unshare().arg("true")) {
        rerun_test(unshare().env(DIR_VARIABLE, dir.path()));
    }
}

impl Sandbox {
    /// Replaces the content of `/etc/hosts`.
    pub fn set_hosts(&self, text: &str) {
        std::fs::write(self.0.join("hosts"), format!("{text}\n")).unwrap();
    }

    /// Starts `kvnode` with `args`, separated by spaces, in the subdirectory `name`.
    pub fn start(&self, name: &str, args: &str) -> Process {
        self.start_after(name, ":", args)
    }

    /// Like [`Sandbox::start`], for a node that has `hosts` as its own `/etc/hosts`.
    pub fn start_with_hosts(&self, name: &str, hosts: &str, args: &str) -> Process {
        self.start_after(name, &format!("echo '{hosts}' >hosts && mount --bind hosts /etc/hosts"), args)
    }

    /// Like [`Sandbox::start`], but first runs the shell commands `setup` in the node's own mount namespace.
    pub fn start_after(&self, name: &str, setup: &str, args: &str) -> Process {
        let dir = self.0.join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", &format!("{setup} && exec \"$@\""), "sh", env!("CARGO_BIN_EXE_kvnode")]);
        command.args(args.split_whitespace()).current_dir(&dir).env_remove("RUST_LOG").env("NO_COLOR", "1");
        Process::spawn(command, dir.with_extension("log")).unwrap()
    }
}

/// Forwards every connection to `from` to the address `to`, like a NAT gateway, until the process exits.
pub fn forward(from: &str, to: &str) {
    ringkv_testbed::forward(TcpListener::bind(from).unwrap(), to.to_owned(), |_| {});
}

/// Returns the number of TCP sockets that listen in the sandbox.
pub fn listening_ports() -> usize {
    const LISTEN_STATE: &str = "0A";
    let table = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
    table.lines().filter(|line| line.split_whitespace().nth(3) == Some(LISTEN_STATE)).count()
}
