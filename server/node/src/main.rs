//! The `kvnode` binary: sets up the allocator, logging and the panic hook, then runs the node.

mod allocator;

use clap::Parser;
use kvnode::boot;
use kvnode::config::{Config, Flags};
use kvnode::error::NodeError;
use std::io::IsTerminal;
use std::process::ExitCode;
use tracing_subscriber::EnvFilter;

fn main() -> ExitCode {
    // SAFETY: no other thread exists yet.
    unsafe { allocator::disable_purge() };
    let flags = Flags::parse();
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_target(false);
    // Drop log lines that cannot be written. Reporting the failure on the same stream would panic and abort the node,
    // for example when the disk is full.
    log.log_internal_errors(false).with_ansi(std::io::stderr().is_terminal()).init();
    abort_on_panic();
    let result = Config::load(flags).map_err(NodeError::from).and_then(boot::run);
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            tracing::error!("{e}");
            ExitCode::from(e.exit_code())
        }
    }
}

/// Makes every panic abort the process. In-memory state cannot be trusted after a bug, so the next start recovers from
/// disk.
///
/// `tools/chaos` searches node logs for the text `a panic in thread`.
fn abort_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        tracing::error!("aborting after a panic in thread {:?}", std::thread::current().name().unwrap_or("?"));
        std::process::abort();
    }));
}
