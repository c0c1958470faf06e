//! The native half of the Python package: it converts arguments and results, and runs the futures of the Rust client.
//!
//! Each method returns a `Call`, for which a thread waits or which an event loop polls. No thread of this crate ever
//! enters the interpreter, so none can crash its shutdown or hold its lock at a fork. The public API and its
//! documentation are in `python/ringkv`.
//!
//! This crate also calls no Python code, not even a generator. At its exit, CPython before 3.14 ends a daemon thread in
//! such code by unwinding its stack, and a Rust frame would turn that into an abort.

#![cfg(feature = "python")]

#[cfg(panic = "abort")]
compile_error!("a panic would end the interpreter; build with `--profile wheel` instead of `--release`");

mod arguments;
mod call;
mod client;
mod error;
mod eventual;
mod log;
mod streams;
mod transaction;
mod tuple;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::{call::Wakeups, client::connect, log::start_log, log::take_log, tuple::pack, tuple::unpack};

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
