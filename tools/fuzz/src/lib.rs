//! Fuzz targets for ringkv's decoders.
//!
//! A target is a function that takes arbitrary bytes and panics if one of these properties is violated:
//!
//! - A decoder never panics on untrusted input.
//! - Accepted input encodes back to the same bytes.
//! - Checksummed data reads back as it was written, or fails with an error.
//!
//! The script `tools/fuzz/run` also limits single allocations to 64 MiB, which catches allocations sized by an
//! untrusted length field.
//!
//! A target also returns whether it *accepted* the input: a decoder returned a value, or the edited files opened. A
//! fuzzer whose inputs are all refused at a version number or a checksum tests nothing behind it.
//!
//! `tests/replay.rs` runs every target on the stable toolchain, with [`mutations`] of its seeds and with its
//! [`corpus`], and requires accepted inputs among both. The `fuzz` subdirectory wraps the same targets for cargo-fuzz.

pub mod corpus;
mod edits;
mod embedded;
mod eventual;
mod fixed_checksums;
mod gossip;
mod resp;
mod sections;
mod seeds;
mod storage;
mod wire;

pub use seeds::mutation::mutations;
pub use seeds::seeds;

/// The number of distinct inputs that each target must accept, among the mutations and in its corpus.
pub const ACCEPTED_MIN: usize = 16;

/// A named fuzz target.
#[derive(Clone, Copy)]
pub struct Target {
    /// The target's name, which also names its corpus file, and is its value for the `DECODER` environment variable.
    pub name: &'static str,
    /// Runs the target on any input, and returns whether it was accepted. Panics if a property is violated.
    pub run: fn(&[u8]) -> bool,
}

/// All targets.
pub const TARGETS: [Target; 28] = [
    Target { name: "frame", run: wire::frame },
    Target { name: "hello", run: wire::hello },
    Target { name: "request", run: wire::request },
    Target { name: "reply", run: wire::reply },
    Target { name: "peer", run: wire::peer },
    Target { name: "snapshot", run: wire::snapshot },
    Target { name: "map", run: wire::map },
    Target { name: "admin", run: wire::admin },
    Target { name: "meta", run: wire::meta },
    Target { name: "gossip", run: gossip::gossip },
    Target { name: "object", run: eventual::object },
    Target { name: "context", run: eventual::context },
    Target { name: "eventual", run: eventual::request },
    Target { name: "replication", run: eventual::replication },
    Target { name: "changes", run: eventual::changes },
    Target { name: "operations", run: wire::operations },
    Target { name: "sessions", run: wire::sessions },
    Target { name: "identity", run: wire::identity },
    Target { name: "history", run: wire::history },
    Target { name: "log", run: storage::wal },
    Target { name: "tree", run: storage::tree },
    Target { name: "sections", run: sections::sections },
    Target { name: "compressed", run: sections::compressed },
    Target { name: "records", run: storage::records },
    Target { name: "tables", run: fixed_checksums::tables },
    Target { name: "manifest", run: fixed_checksums::manifest },
    Target { name: "embedded", run: embedded::embedded },
    Target { name: "resp", run: resp::resp },
];
