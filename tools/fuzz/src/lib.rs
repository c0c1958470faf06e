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
mod transaction;
mod wire;

pub use seeds::mutation::mutations;

/// The number of distinct inputs that each target must accept, among the mutations and in its corpus.
pub const ACCEPTED_MIN: usize = 16;

/// A named fuzz target.
#[derive(Clone, Copy)]
pub struct Target {
    /// The target's name, which also names its corpus file, and is its value for the `DECODER` environment variable.
    pub name: &'static str,
    /// Runs the target on any input, and returns whether it was accepted. Panics if a property is violated.
    pub run: fn(&[u8]) -> bool,
    /// Returns the seed inputs. Each is either valid or reaches deep into the decoder.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets.
pub const TARGETS: [Target; 31] = [
    Target { name: "frame", run: wire::frame, seeds: seeds::frames },
    Target { name: "hello", run: wire::hello, seeds: seeds::hellos },
    Target { name: "request", run: wire::request, seeds: seeds::requests },
    Target { name: "reply", run: wire::reply, seeds: seeds::replies },
    Target { name: "peer", run: wire::peer, seeds: seeds::peers },
    Target { name: "snapshot", run: wire::snapshot, seeds: seeds::snapshots },
    Target { name: "map", run: wire::map, seeds: seeds::maps },
    Target { name: "admin", run: wire::admin, seeds: seeds::cluster::admin },
    Target { name: "heartbeat", run: wire::heartbeat, seeds: seeds::cluster::heartbeat },
    Target { name: "greeting", run: wire::greeting, seeds: seeds::cluster::greeting },
    Target { name: "meta", run: wire::meta, seeds: seeds::cluster::meta },
    Target { name: "gossip", run: gossip::gossip, seeds: gossip::seeds },
    Target { name: "object", run: eventual::object, seeds: eventual::object_seeds },
    Target { name: "context", run: eventual::context, seeds: eventual::context_seeds },
    Target { name: "eventual", run: eventual::request, seeds: eventual::request_seeds },
    Target { name: "replication", run: eventual::replication, seeds: eventual::replication_seeds },
    Target { name: "changes", run: eventual::changes, seeds: eventual::changes_seeds },
    Target { name: "operations", run: wire::operations, seeds: seeds::entries },
    Target { name: "transaction", run: transaction::transaction, seeds: transaction::seeds },
    Target { name: "sessions", run: wire::sessions, seeds: seeds::session_tables },
    Target { name: "identity", run: wire::identity, seeds: seeds::identities },
    Target { name: "history", run: wire::history, seeds: || vec![seeds::HISTORY.into()] },
    Target { name: "log", run: storage::wal, seeds: edits::sample_edits },
    Target { name: "tree", run: storage::tree, seeds: edits::sample_edits },
    Target { name: "sections", run: sections::sections, seeds: seeds::sections },
    Target { name: "compressed", run: sections::compressed, seeds: seeds::compressed },
    Target { name: "records", run: storage::records, seeds: seeds::records },
    Target { name: "tables", run: fixed_checksums::tables, seeds: seeds::tables },
    Target { name: "manifest", run: fixed_checksums::manifest, seeds: seeds::manifests },
    Target { name: "embedded", run: embedded::embedded, seeds: embedded::seeds },
    Target { name: "resp", run: resp::resp, seeds: resp::seeds },
];
