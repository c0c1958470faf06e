//! Typed values in a snapshot.

use super::{Codec, Typed};
use crate::Bytes;
use crate::key::IntoRange;
use crate::request::{Mode, Plain, Task};
use crate::scan::{Row, Scan};
use crate::snapshot::Snapshot;

impl<T: Send + 'static, C: Codec<T>, M: Mode> Typed<T, C, Snapshot<M>> {
    /// Reads the keys of `range` with their values, like [`Snapshot::scan`].
    pub fn scan(&self, range: impl IntoRange) -> Scan<M, (Bytes, T)> {
        self.raw.scan(range).decoded(Self::decode_pair)
    }

    /// Like `scan`, with the version and the TTL of each row.
    pub fn scan_versioned(&self, range: impl IntoRange) -> Scan<M, Row<T>> {
        self.raw.scan(range).decoded(Self::decode_row)
    }

    /// Returns the same instant of the keyspace `name`, like [`Snapshot::keyspace`].
    pub fn keyspace(&self, name: &str) -> Task<'static, Self, Plain, M> {
        self.raw.keyspace(name).convert(|raw| Ok(Typed::new(raw)))
    }
}
