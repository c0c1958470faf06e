//! Tests of the checker and of its command.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

mod command;
mod histories;
mod lists;
mod random;
