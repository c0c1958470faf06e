//! Reads the manifests of format 1, in which each keyspace is one unit that covers the whole ring.

use ringkv_wire::ids::ShardId;
use serde::Deserialize;

use super::{BackupId, Content, Gap, Layer, Level, Settings, Slice, Unit};

#[derive(Deserialize)]
pub struct Manifest {
    cluster: String,
    default_replicas: u8,
    written_bytes: u64,
    keyspaces: Vec<Keyspace>,
}

#[derive(Deserialize)]
struct Keyspace {
    settings: Settings,
    layers: Vec<Layer>,
    content: Content,
    gaps: Vec<Gap>,
}

impl Manifest {
    pub fn upgrade(self, BackupId { started_ms, .. }: BackupId) -> super::Manifest {
        let Manifest { cluster, default_replicas, written_bytes, keyspaces } = self;
        let mut new =
            super::Manifest { format: 1, cluster, started_ms, default_replicas, written_bytes, ..Default::default() };
        for Keyspace { settings, layers, content, gaps } in keyspaces {
            let level = if settings.eventual.is_some() { Level::Eventual } else { Level::Scan };
            let slices = vec![Slice { keyspace: settings.id, layers, content, gaps, ..Slice::default() }];
            new.units.push(Unit { shard: ShardId::default(), range: (0, u32::MAX), level, cause: None, slices });
            new.keyspaces.push(settings);
        }
        new
    }
}
