//! Runs a test in its own network and mount namespaces, where only loopback exists and `/etc/hosts` is writable.
//!
//! A server can listen on a wildcard address or a well-known port there, and no lookup reaches a DNS server.

use ringkv_testbed::{Process, can_run};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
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
    let (dir, thread) = (tempfile::tempdir().unwrap(), std::thread::current());
    let name = thread.name().unwrap();
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "--mount", "sh", "-c", SET_UP, "sh"]).current_dir(dir.path());
        command
    };
    if !can_run("namespaces, with unshare, ip and mount", unshare().arg("true")) {
        return;
    }
    let mut command = unshare();
    command.arg(std::env::current_exe().unwrap()).args(["--exact", name]).env(DIR_VARIABLE, dir.path());
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

impl Sandbox {
    /// Replaces the content of `/etc/hosts`.
    pub fn set_hosts(&self, text: &str) {
        std::fs::write(self.0.join("hosts"), format!("{text}\n")).unwrap();
    }

    /// Starts `kvnode` with `args`, separated by spaces, in the subdirectory `name`.
    pub fn start(&self, name: &str, args: &str) -> Process {
        let dir = self.0.join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvnode"));
        command.args(args.split_whitespace()).current_dir(&dir).env_remove("RUST_LOG").env("NO_COLOR", "1");
        Process::spawn(command, dir.with_extension("log")).unwrap()
    }
}

/// Forwards every connection to `from` to the address `to`, like a NAT gateway, until the process exits.
pub fn forward(from: &str, to: &str) {
    let (listener, to) = (TcpListener::bind(from).unwrap(), to.to_owned());
    std::thread::spawn(move || {
        for outside in listener.incoming().flatten() {
            let Ok(inside) = TcpStream::connect(&to) else { continue };
            let backward = (inside.try_clone().unwrap(), outside.try_clone().unwrap());
            for (source, sink) in [(outside, inside), backward] {
                std::thread::spawn(move || relay(source, sink));
            }
        }
    });
}

fn relay(mut source: TcpStream, mut sink: TcpStream) {
    let _ = sink.set_nodelay(true);
    let mut buffer = [0; 16 << 10];
    while let Ok(bytes @ 1..) = source.read(&mut buffer)
        && sink.write_all(&buffer[..bytes]).is_ok()
    {}
    let _ = sink.shutdown(Shutdown::Both);
}

/// Returns the number of TCP sockets that listen in the sandbox.
pub fn listening_ports() -> usize {
    const LISTEN_STATE: &str = "0A";
    let table = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
    table.lines().filter(|line| line.split_whitespace().nth(3) == Some(LISTEN_STATE)).count()
}
