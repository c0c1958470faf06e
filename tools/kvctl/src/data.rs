//! The subcommands that read, write and watch keys.

pub mod inspect;
pub mod kv;
pub mod notation;
pub mod scan;
pub mod watch;
