//! The error type. Messages suggest a remedy where there is one.

use crate::engine::Engine;
use crate::workload::Workload;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

/// A type-erased error from an engine.
pub type EngineError = Box<dyn std::error::Error + Send + Sync>;

/// The reason that a comparison failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A selected engine is not compiled in.
    #[error(
        "this binary was built without {engine}; use cargo run --profile dist -p ringkv-compare \
         --features {feature} (see benches/compare/README.md)"
    )]
    NotBuilt {
        /// The missing engine.
        engine: Engine,
        /// The Cargo feature that enables it.
        feature: &'static str,
    },
    /// An engine returned an error.
    #[error("{engine} failed while {action}: {source}; if the disk is full, choose another --dir or fewer --entries")]
    Engine {
        /// The engine that failed.
        engine: Engine,
        /// The operation, as a phrase that follows "while".
        action: &'static str,
        /// The engine's error.
        source: EngineError,
    },
    /// An engine returned incorrect data.
    #[error(
        "{engine} returned a wrong result in {workload}: {details}; the trial is discarded. \
         Exclude the engine with --engines, or fix its adapter"
    )]
    WrongResult {
        /// The engine that returned the result.
        engine: Engine,
        /// The workload that was running.
        workload: Workload,
        /// A description of the mismatch.
        details: String,
    },
    /// An operation on a file, directory or child process failed.
    #[error("cannot {action} {path}: {source}; check the paths given to --dir, --json and --svg")]
    File {
        /// The operation, as a phrase that follows "cannot".
        action: &'static str,
        /// The path that the operation used.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A trial process exited abnormally or without a result.
    #[error(
        "the trial process for {workload} on {engine} exited without a result ({status}); \
         if it ran out of memory, use fewer --entries"
    )]
    ChildExited {
        /// The engine of the trial.
        engine: Engine,
        /// The workload of the trial.
        workload: Workload,
        /// The exit status of the process.
        status: ExitStatus,
    },
    /// A trial process reported this error message.
    #[error("{0}")]
    ChildFailed(String),
    /// A message between the parent and a trial process could not be parsed.
    #[error(
        "cannot parse a message to or from a trial process: {text}; \
         if the executable was replaced during the run, run it again"
    )]
    InvalidMessage {
        /// The message as received.
        text: String,
    },
    /// The command-line arguments are invalid.
    #[error("{0}")]
    InvalidArgs(String),
}

impl Error {
    /// Returns a `map_err` closure that builds an [`Error::File`].
    pub fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
        let path = path.to_owned();
        move |source| Error::File { action, path, source }
    }

    /// Returns a `map_err` closure that builds an [`Error::Engine`].
    pub fn engine(engine: Engine, action: &'static str) -> impl FnOnce(EngineError) -> Error {
        move |source| Error::Engine { engine, action, source }
    }
}
