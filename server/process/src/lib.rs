//! The parts of a process that the ringkv programs share: the [`log`], the [`signals`] and the standard streams.
//!
//! A write to a standard stream blocks for as long as its reader wants, and `println!` panics on a closed pipe. A
//! server therefore writes only through the [`log`] and [`stream::print_detached`]. A command-line tool may block, and
//! uses [`errln!`] in place of `eprintln!`.

pub mod log;
pub mod signals;
pub mod stream;
