//! Detects which Redis servers and client libraries are installed, and sets a `have_*` cfg flag for each.
//!
//! A test that needs a missing program is then reported as ignored, instead of passing without checking anything.

use std::path::Path;
use std::process::{Command, Stdio};

fn main() {
    println!(
        "cargo::rustc-check-cfg=cfg(have_redis, have_python_redis, have_ioredis, have_connect_redis, have_django)"
    );
    let manifest = std::env::var("CARGO_MANIFEST_DIR").unwrap_or_default();
    let peers = Path::new(&manifest).join("../../target/peers");
    // Cargo reruns this script on every build while one of these paths is missing, so a later install is detected.
    for path in ["/usr/bin/redis-server", "/usr/lib/python3/dist-packages/redis", "build.rs"] {
        println!("cargo::rerun-if-changed={path}");
    }
    let redis = ["redis-server", "redis-cli", "redis-benchmark"];
    if redis.iter().all(|name| command_succeeds(name, &["--version"])) {
        println!("cargo::rustc-cfg=have_redis");
    }
    if command_succeeds("/usr/bin/python3", &["-c", "import redis, hiredis"]) {
        println!("cargo::rustc-cfg=have_python_redis");
    }
    for (flag, package, program) in [
        ("have_ioredis", "node_modules/ioredis", "node"),
        ("have_connect_redis", "node_modules/connect-redis", "node"),
        ("have_django", "python/django/apps/config.py", "/usr/bin/python3"),
    ] {
        println!("cargo::rerun-if-changed={}", peers.join(package).display());
        if peers.join(package).exists() && command_succeeds(program, &["--version"]) {
            println!("cargo::rustc-cfg={flag}");
        }
    }
}

fn command_succeeds(program: &str, args: &[&str]) -> bool {
    let status =
        Command::new(program).args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}
