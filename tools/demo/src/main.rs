//! `cargo run -p demo [-- ARGUMENTS]` builds `kvnode` and `kvctl`, and becomes `kvctl demo --ui ARGUMENTS`.
//!
//! The demo needs two programs, and `cargo run` builds only one. This package has no dependencies, so that its own
//! build takes no time. Both programs stay in the folder `target/debug`.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

/// `cargo test` reuses this build.
const BUILD: &str = "build --locked -p kvnode -p kvctl";

fn main() -> ExitCode {
    let Err(error) = run();
    eprintln!("demo: {error}");
    ExitCode::FAILURE
}

fn run() -> Result<!, String> {
    // This program is TARGET/PROFILE/demo, whether a flag, a variable or a configuration file has chosen TARGET.
    let program = std::env::current_exe().map_err(|error| format!("cannot find the target folder: {error}"))?;
    let target = program.ancestors().nth(2).unwrap_or(Path::new("target"));
    let cargo = std::env::var_os("CARGO").ok_or("start this program with `cargo run -p demo`")?;
    let mut build = Command::new(cargo);
    build.args(BUILD.split(' ')).arg("--target-dir").arg(target).current_dir(env!("CARGO_MANIFEST_DIR"));
    // `cargo run` describes this package in the environment. The build script of ring watches those variables, so a
    // later `cargo build` would compile ring and all its users again.
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            build.env_remove(name);
        }
    }
    eprintln!("demo: running `cargo {BUILD}`, which takes some minutes the first time");
    if !build.status().map_err(|error| format!("cannot run cargo: {error}"))?.success() {
        return Err("the build failed; it needs Linux, git and a C compiler".to_owned());
    }
    let kvctl = target.join("debug/kvctl");
    let error = Command::new(&kvctl).args(["demo", "--ui"]).args(std::env::args_os().skip(1)).exec();
    Err(format!("cannot run {}: {error}", kvctl.display()))
}
