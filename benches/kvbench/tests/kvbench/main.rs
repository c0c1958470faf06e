//! Tests of the `kvbench` program and of its library.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

mod arguments;
mod eventual;
mod fleet;
mod memory;
mod suite;
