//! The `kvnode` binary: sets up the allocator, the signals, the log and the panic hook, then runs the node.

mod allocator;

use kvnode::boot;
use kvnode::config::{Config, Flags};
use kvnode::data_dir::DirError;
use kvnode::error::NodeError;
use ringkv_process::{arguments, log, signals};
use ringkv_shard::data_dir::IDENTITY_FILE;
use rustix::fs::Mode;
use std::process::ExitCode;

/// Makes the manifests and the lock file sources of this program. Cargo then rebuilds it after any change of them, and
/// tests can tell a stale program by modification times. The bytes do not reach the program.
#[cfg(in_workspace)]
const _: &[&[u8]] = &[
    include_bytes!("../../../Cargo.lock"),
    include_bytes!("../../../Cargo.toml"),
    include_bytes!("../../../wire/Cargo.toml"),
    include_bytes!("../../../client/files/Cargo.toml"),
    include_bytes!("../../../client/net/Cargo.toml"),
    include_bytes!("../../../storage/Cargo.toml"),
    include_bytes!("../../../server/core/Cargo.toml"),
    include_bytes!("../../../server/shard/Cargo.toml"),
    include_bytes!("../../../server/process/Cargo.toml"),
    include_bytes!("../../../server/pki/Cargo.toml"),
    include_bytes!("../../../server/node/Cargo.toml"),
];

#[expect(unsafe_code, reason = "sets an option of mimalloc")]
fn main() -> ExitCode {
    // SAFETY: no other thread exists yet.
    unsafe { allocator::defer_purge() };
    signals::ignore_nonfatal();
    // An inherited umask could also take the owner's permissions from new files.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let flags: Flags = arguments::parse();
    let join_token = std::env::var_os("RINGKV_JOIN_TOKEN").filter(|text| !text.is_empty());
    let flags = Flags { join_token: join_token.map(|text| text.to_string_lossy().parse()), ..flags };
    let log_flags = flags.log;
    let config = Config::load(flags);
    let _flush_on_exit = log::start(log_flags, config.as_ref().map(|c| c.log).unwrap_or_default(), log::Level::Info);
    log::abort_on_panic();
    match config.map_err(NodeError::from).and_then(run_as_owner) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            log::fatal(&e);
            ExitCode::from(e.exit_code())
        }
    }
}

/// Runs the node. Root runs it as the owner of its files, who could otherwise not start it again.
fn run_as_owner(config: Config) -> Result<(), NodeError> {
    let path = config.data_dir.clone();
    let owner = ringkv_files::act_as_owner(&path.join(IDENTITY_FILE));
    let _owner = owner.map_err(|source| DirError::Io { path, what: "open", source })?;
    boot::run(config)
}
