//! State digests, for checking that the replicas of a shard hold the same data at the same applied index.

use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_storage::key::Value;
use ringkv_storage::tree::Tree;
use ringkv_wire::checksum;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use std::pin::Pin;

/// A hash of a replica's state at one applied index.
///
/// If two digests of the same shard and index differ, a replica is corrupt or has diverged. Equal digests are only
/// probabilistic evidence, because the hashes are not cryptographic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The applied index.
    pub index: u64,
    /// Log time at `index`, ms.
    pub log_time_ms: u64,
    /// Number of live keys.
    pub keys: u64,
    /// Hash of every (keyspace, key, version, value, expiry), in key order. The internal keyspace is excluded, because
    /// its contents depend on when the replica flushed.
    pub tree: u64,
    /// The same hash of the change records, which `keys` and `tree` omit.
    pub changes: u64,
    /// Checksum of the encoded session table, with the ends of the change logs.
    pub sessions: u32,
}

/// A digest computation in progress. It scans the whole tree.
pub type DigestFuture = Pin<Box<dyn Future<Output = Result<Digest, StorageError>>>>;
/// Starts a digest of a shard's current state. Returns `None` if the store has no consistent replica of the shard.
pub type DigestFn = std::rc::Rc<dyn Fn(ShardId) -> Option<DigestFuture>>;

/// The fields of a [`Digest`] that are known without scanning the tree.
pub(crate) struct DigestMeta {
    pub index: u64,
    pub log_time_ms: u64,
    pub sessions: u32,
}

/// Computes the digest of `tree` as of this call, even if the future is polled later.
pub(crate) fn digest<D: Disk>(tree: &Tree<D>, internal: KeyspaceId, meta: DigestMeta) -> DigestFuture {
    let mut iter = tree.iter();
    Box::pin(async move {
        let DigestMeta { index, log_time_ms, sessions } = meta;
        let mut keys = 0;
        let mut tree = 0;
        let mut changes = 0;
        while let Some((keyspace, key, value)) = iter.next().await? {
            if keyspace == internal {
                continue;
            }
            let is_change = keyspace >= KeyspaceId::CHANGE_LOGS;
            keys += u64::from(!is_change);
            let hash = if is_change { &mut changes } else { &mut tree };
            *hash = mix_row(*hash, keyspace, &key, &value);
        }
        Ok(Digest { index, log_time_ms, keys, tree, changes, sessions })
    })
}

/// Mixes a key with its value, version and expiry into `hash`.
pub(crate) fn mix_row(hash: u64, keyspace: KeyspaceId, key: &[u8], value: &Value) -> u64 {
    let name = u64::from(keyspace.0) << 32 | u64::from(checksum(key));
    let content = (key.len() as u64) << 32 | u64::from(checksum(&value.value));
    [name, content, value.value.len() as u64, value.version, value.expiry_ms].into_iter().fold(hash, mix)
}

/// Mixes `part` into `hash`, in an order-dependent way. The constants are from the finalizer of Appleby's MurmurHash3.
pub(crate) fn mix(hash: u64, part: u64) -> u64 {
    let mixed = (hash.rotate_left(23) ^ part).wrapping_mul(0xff51_afd7_ed55_8ccd);
    (mixed ^ (mixed >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use ringkv_storage::disk::fault::{FaultDisk, block_on};
    use ringkv_storage::engine::{Engine, EngineOptions};
    use ringkv_storage::tree::FlushPoint;

    const OWN: KeyspaceId = KeyspaceId(0);
    const KEYS: KeyspaceId = KeyspaceId(1);

    /// Returns the digest after `writes`. With `flush`, the first writes and an internal record are flushed to a table.
    fn digest_of(writes: &[(&str, Option<&str>)], flush: bool) -> Digest {
        block_on(async {
            let engine = Engine::open(FaultDisk::new(1), "store", EngineOptions::default()).await.unwrap();
            let tree = engine.tree(ShardId(1));
            for (at, (key, value)) in writes.iter().enumerate() {
                let index = at as u64 + 1;
                match value {
                    Some(value) => tree.put(index, KEYS, key.as_bytes(), Bytes::copy_from_slice(value.as_bytes())),
                    None => tree.delete(index, KEYS, key.as_bytes()),
                }
                if flush && at == writes.len() / 2 {
                    let internal = vec![(OWN, Bytes::from("sessions"), Bytes::from("1"))];
                    tree.flush(FlushPoint { index, ..FlushPoint::default() }, internal).await.unwrap();
                }
            }
            digest(&tree, OWN, DigestMeta { index: 4, log_time_ms: 5, sessions: 6 }).await.unwrap()
        })
    }

    /// Replicas of different releases compare these hashes, and stop if they differ (PROTOCOL.md §6.8).
    #[test]
    fn row_hash_is_that_of_release_0_3() {
        let value = Value { value: "value".into(), version: 7, expiry_ms: 9 };
        assert_eq!(mix_row(2, KEYS, b"key", &value), 0x72e4_6726_0199_2fce);
    }

    #[test]
    fn digest_depends_on_contents_but_not_on_flushes() {
        let writes = [("a", Some("1")), ("b", Some("2")), ("c", Some("3")), ("a", None)];
        let expected = digest_of(&writes, false);
        assert_eq!(expected.keys, 2);
        assert_eq!(digest_of(&writes, true), expected);
        let others = [
            [("a", Some("1")), ("b", Some("2")), ("c", Some("3")), ("d", None)],
            [("a", Some("1")), ("b", Some("2")), ("c", Some("4")), ("a", None)],
            [("a", Some("1")), ("bc", Some("")), ("c", Some("3")), ("a", None)],
            [("b", Some("2")), ("a", Some("1")), ("c", Some("3")), ("a", None)],
        ];
        for other in others {
            assert_ne!(digest_of(&other, false), expected, "{other:?}");
        }
    }
}
