//! Writes, reads and merges layers, which are sorted runs of records as in an LSM tree.
//!
//! A writer or a reader holds two segments: the current one, and one that a task is transferring.
//!
//! # Invariants
//!
//! - The keys of a layer ascend strictly, also across its segments.
//! - A layer has at least one segment, and each segment has one or more whole records.
//! - A writer returns its layer only once all segments are durable. The layer never changes afterwards.
//! - A merge yields each key once, in ascending order, with the record of the newest layer that has it.
//!
//! The writer asserts these. A reader gets its layer from files, so it reports a violation as damage.

pub(crate) mod policy;
pub mod record;

use std::io::Read;

use bytes::Bytes;
use ringkv_wire::checksum_append;
use tokio::task::JoinHandle;

use crate::layer::record::Record;
use crate::manifest::{BackupId, Filter, Layer, Slice};
use crate::repository::{FILE_BYTES_MAX, Repository, damaged};

/// The folder of all layers.
pub const DATA: &str = "data";
const ZSTD_LEVEL: i32 = 3;

fn segment_file(layer: &str, number: u64) -> String {
    format!("{DATA}/{layer}/{number:08}")
}

/// Writes one layer.
pub(crate) struct LayerWriter {
    repository: Repository,
    layer: Layer,
    segment: Vec<u8>,
    /// The key of the last record.
    last_key: Option<Bytes>,
    upload: Option<JoinHandle<anyhow::Result<u64>>>,
}

impl LayerWriter {
    /// Starts a layer of the backup `id`. `kind` is the ID of its keyspace, or another word.
    pub fn new(repository: &Repository, id: BackupId, kind: &str) -> LayerWriter {
        // Each attempt has its own name, so that a late upload of an abandoned one overwrites nothing.
        let name = format!("{id}_{kind}_{:016x}", rand::random::<u64>());
        let layer = Layer { name, segments: 0, records: 0, bytes: 0, checksum: Some(0) };
        LayerWriter { repository: repository.clone(), layer, segment: Vec::new(), last_key: None, upload: None }
    }

    /// Appends a record, whose key must be above all earlier ones.
    pub async fn push(&mut self, record: &Record) -> anyhow::Result<()> {
        // A reader would find the wrong order only when the backup is needed.
        assert!(self.last_key.as_ref() < Some(&record.key), "the keys of a layer must ascend");
        self.last_key = Some(record.key.clone());
        record.encode(&mut self.segment);
        self.layer.records += 1;
        if self.segment.len() >= self.repository.segment_bytes { self.advance().await } else { Ok(()) }
    }

    /// Waits for the running upload, and starts that of the current segment unless it is empty.
    async fn advance(&mut self) -> anyhow::Result<()> {
        if let Some(upload) = self.upload.take() {
            self.layer.bytes += upload.await??;
        }
        if !self.segment.is_empty() {
            let repository = self.repository.clone();
            let segment = std::mem::take(&mut self.segment);
            let name = segment_file(&self.layer.name, self.layer.segments);
            self.layer.checksum = self.layer.checksum.map(|checksum| checksum_append(checksum, &segment));
            let running = repository.uploads.clone().read_owned().await;
            let upload = async move {
                let _running = running;
                repository.put(&name, zstd::bulk::compress(&segment, ZSTD_LEVEL)?).await
            };
            assert!(self.upload.is_none(), "the failure of an upload must not go unnoticed");
            self.upload = Some(tokio::spawn(upload));
            self.layer.segments += 1;
            assert!(self.layer.segments <= self.layer.records, "each segment must have a record");
        }
        Ok(())
    }

    /// Returns the layer once all its segments are durable, or `None` if it has no records.
    pub async fn finish(mut self) -> anyhow::Result<Option<Layer>> {
        while self.upload.is_some() || !self.segment.is_empty() {
            self.advance().await?;
        }
        assert_eq!(self.layer.records > 0, self.layer.segments > 0, "the records must have been uploaded");
        Ok(Some(self.layer).filter(|layer| layer.records > 0))
    }
}

/// Reads one layer.
struct LayerReader {
    repository: Repository,
    layer: Layer,
    /// The next record, or `None` at the end.
    head: Option<Record>,
    /// The rest of the current segment.
    segment: Bytes,
    /// The number of segments whose download has started.
    requested: u64,
    /// The checksum of the segments that have arrived.
    checksum: u32,
    download: Option<JoinHandle<anyhow::Result<Bytes>>>,
}

impl LayerReader {
    fn start_download(&mut self) {
        assert!(self.download.is_none(), "a reader must not skip a segment");
        self.download = (self.requested < self.layer.segments).then(|| {
            let repository = self.repository.clone();
            let name = segment_file(&self.layer.name, self.requested);
            self.requested += 1;
            tokio::spawn(async move {
                let file = repository.get(&name).await?;
                let mut segment = Vec::new();
                let file = file.ok_or_else(|| damaged(&name, "is missing"))?;
                let mut decoder = zstd::Decoder::with_buffer(&file[..])?.take(FILE_BYTES_MAX);
                decoder.read_to_end(&mut segment).map_err(|_| damaged(&name, "cannot be decompressed"))?;
                Ok(segment.into())
            })
        });
    }

    /// Moves to the next record, and returns the previous one. Damage is recorded here, whichever command finds it.
    async fn advance(&mut self) -> anyhow::Result<Option<Record>> {
        match self.read_next().await {
            Err(error) => Err(self.repository.record_damage(&self.layer.name, error).await),
            previous => previous,
        }
    }

    async fn read_next(&mut self) -> anyhow::Result<Option<Record>> {
        if self.segment.is_empty() {
            let Some(download) = self.download.take() else {
                // Each file can be intact although it is not the one that the manifest means.
                let is_whole = self.layer.checksum.is_none_or(|checksum| checksum == self.checksum);
                if !is_whole {
                    return Err(damaged(&format!("{DATA}/{}", self.layer.name), "does not match its manifest"));
                }
                return Ok(self.head.take());
            };
            self.segment = download.await??;
            self.checksum = checksum_append(self.checksum, &self.segment);
            self.start_download();
        }
        let next = Record::decode(&mut self.segment);
        match next.filter(|next| self.head.as_ref().is_none_or(|head| head.key < next.key)) {
            Some(next) => Ok(self.head.replace(next)),
            None => Err(damaged(&format!("{DATA}/{}", self.layer.name), "has a malformed record")),
        }
    }
}

/// Merges the layers of a slice, and yields its keys in ascending order.
pub struct Merge {
    /// The newest layer comes first.
    readers: Vec<LayerReader>,
    filter: Option<Filter>,
}

impl Merge {
    /// Opens the layers of `slice`.
    pub async fn open(repository: &Repository, slice: &Slice) -> anyhow::Result<Merge> {
        let mut readers = Vec::new();
        for layer in slice.layers.iter().rev().cloned() {
            let repository = repository.clone();
            let segment = Bytes::new();
            let mut reader =
                LayerReader { repository, layer, head: None, segment, requested: 0, checksum: 0, download: None };
            reader.start_download();
            reader.advance().await?;
            readers.push(reader);
        }
        Ok(Merge { readers, filter: slice.filter })
    }

    /// Returns the newest record of the next key that is not deleted.
    pub async fn next(&mut self) -> anyhow::Result<Option<Record>> {
        loop {
            match self.next_or_deletion().await? {
                Some(Record { value: None, .. }) => {}
                record => return Ok(record),
            }
        }
    }

    /// Returns the newest record of the next key.
    pub(crate) async fn next_or_deletion(&mut self) -> anyhow::Result<Option<Record>> {
        while let Some(key) = self.readers.iter().filter_map(|reader| Some(&reader.head.as_ref()?.key)).min().cloned() {
            let mut newest = None;
            for reader in &mut self.readers {
                if reader.head.as_ref().is_some_and(|head| head.key == key) {
                    // The older layers advance too, or their hidden records would come next.
                    newest = newest.or(reader.advance().await?);
                }
            }
            assert!(newest.is_some(), "the caller would take a missing record for the end of the slice");
            debug_assert!(
                self.readers.iter().filter_map(|reader| reader.head.as_ref()).all(|head| head.key > key),
                "a merge must yield each key once"
            );
            if self.filter.is_none_or(|filter| filter.contains(&key)) {
                return Ok(newest);
            }
        }
        Ok(None)
    }
}

/// Checks that the segments of `layers` exist and have their size. It reads a layer only if its listing differs.
pub(crate) async fn check_segments(repository: &Repository, layers: &[Layer]) -> anyhow::Result<()> {
    for layer in layers {
        let files = repository.file_sizes(&format!("{DATA}/{}", layer.name)).await?;
        let sizes = (0..layer.segments).map(|number| files.get(&segment_file(&layer.name, number)));
        let total = sizes.sum::<Option<u64>>();
        if total != Some(layer.bytes) {
            verify_layer(repository, layer).await?;
        }
    }
    Ok(())
}

/// Reads one layer, and checks it against its checksum.
pub(crate) async fn verify_layer(repository: &Repository, layer: &Layer) -> anyhow::Result<()> {
    let mut records = Merge::open(repository, &Slice { layers: vec![layer.clone()], ..Slice::default() }).await?;
    while records.next_or_deletion().await?.is_some() {}
    Ok(())
}
