//! Tests the live page of `kvctl demo --ui` in headless Chromium. The checks are in `page/checks.mjs`.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, iter};

use ringkv_testbed::skip;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::harness::kvctl_with_fresh_kvnode;

fn search_path(variable: &str) -> Vec<PathBuf> {
    env::split_paths(&env::var_os(variable).unwrap_or_default()).collect()
}

#[test]
fn page_shows_failover_siblings_lost_writes_and_outages() {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    for program in ["node", "chromium"] {
        if !search_path("PATH").iter().any(|folder| folder.join(program).is_file()) {
            return skip(format!("needs {program}"));
        }
    }
    let mut folders = iter::once(package.join("../../target/peers/node_modules")).chain(search_path("NODE_PATH"));
    let Some(modules) = folders.find(|folder| folder.join("playwright-core").is_dir()) else {
        return skip("needs playwright-core");
    };

    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let output = File::create(&log).unwrap();
    let mut script = Command::new("node");
    script.arg(package.join("tests/cli/monitor/page/checks.mjs")).arg(kvctl_with_fresh_kvnode());
    script.env("NODE_PATH", modules).env("TMPDIR", dir.path()).process_group(0);
    let mut child = script.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
    // The script limits each of its waits. It stops the demo itself, unless it has crashed.
    let status = child.wait().unwrap();
    kill_process_group(Pid::from_child(&child), Signal::KILL).ok();
    assert!(status.success(), "{status}\n{}", std::fs::read_to_string(log).unwrap());
}
