//! The ringkv server.

mod allocator;

use clap::Parser;
use kvnode::boot;
use kvnode::config::{Config, Flags};
use std::process::ExitCode;
use tracing_subscriber::EnvFilter;

fn main() -> ExitCode {
    // SAFETY: there is no other thread yet.
    unsafe { allocator::disable_purge() };
    let flags = Flags::parse();
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_target(false);
    // A line that cannot be written is lost. To say so on the same stream would be a panic, and the end of the node: of all things when the
    // disk is full.
    log.log_internal_errors(false).init();
    abort_on_panic();
    let result = Config::load(flags).map_err(boot::NodeError::from).and_then(boot::run);
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            tracing::error!("{e}");
            ExitCode::from(e.exit_code())
        }
    }
}

/// A panic is a bug, and what it leaves behind in memory is not to be trusted: the process ends, recovery at the next start
/// begins from what is on disk.
fn abort_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        tracing::error!("a panic in thread {:?}: ending", std::thread::current().name().unwrap_or("?"));
        std::process::abort();
    }));
}
