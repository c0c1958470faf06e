//! Writes, reads and merges layers, which are sorted runs of records as in an LSM tree.
//!
//! A writer or a reader holds two segments: the current one, and one that a task is transferring.

pub mod record;

use std::io::Read;

use bytes::Bytes;
use tokio::task::JoinHandle;

use crate::layer::record::{Record, Summary};
use crate::manifest::{Layer, Manifest, Slice};
use crate::reporter::{Phase, Reporter};
use crate::repository::{FILE_BYTES_MAX, Repository, damaged};
use crate::{Jobs, Work};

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
    upload: Option<JoinHandle<anyhow::Result<u64>>>,
}

impl LayerWriter {
    pub fn new(repository: &Repository, name: String) -> LayerWriter {
        let layer = Layer { name, segments: 0, records: 0, bytes: 0 };
        LayerWriter { repository: repository.clone(), layer, segment: Vec::new(), upload: None }
    }

    /// Appends a record, whose key must be above all earlier ones.
    pub async fn push(&mut self, record: &Record) -> anyhow::Result<()> {
        record.encode(|part| self.segment.extend_from_slice(part));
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
            let upload = async move { repository.put(&name, zstd::bulk::compress(&segment, ZSTD_LEVEL)?).await };
            self.upload = Some(tokio::spawn(upload));
            self.layer.segments += 1;
        }
        Ok(())
    }

    /// Returns the layer once all its segments are durable, or `None` if it has no records.
    pub async fn finish(mut self) -> anyhow::Result<Option<Layer>> {
        while self.upload.is_some() || !self.segment.is_empty() {
            self.advance().await?;
        }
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
    download: Option<JoinHandle<anyhow::Result<Bytes>>>,
}

impl LayerReader {
    fn start_download(&mut self) {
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

    /// Moves to the next record, and returns the previous one.
    async fn advance(&mut self) -> anyhow::Result<Option<Record>> {
        if self.segment.is_empty() {
            let Some(download) = self.download.take() else { return Ok(self.head.take()) };
            self.segment = download.await??;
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
pub struct Merge(Vec<LayerReader>);

impl Merge {
    /// Opens `layers`, of which the last is the newest.
    pub async fn open(repository: &Repository, layers: &[Layer]) -> anyhow::Result<Merge> {
        let mut readers = Vec::new();
        for layer in layers.iter().rev().cloned() {
            let repository = repository.clone();
            let segment = Bytes::new();
            let mut reader = LayerReader { repository, layer, head: None, segment, requested: 0, download: None };
            reader.start_download();
            reader.advance().await?;
            readers.push(reader);
        }
        Ok(Merge(readers))
    }

    /// Returns the newest record of the next key that is not deleted.
    pub async fn next(&mut self) -> anyhow::Result<Option<Record>> {
        while let Some(key) = self.0.iter().filter_map(|reader| Some(&reader.head.as_ref()?.key)).min().cloned() {
            let mut newest = None;
            for reader in &mut self.0 {
                if reader.head.as_ref().is_some_and(|head| head.key == key) {
                    newest = newest.or(reader.advance().await?);
                }
            }
            if let Some(record) = newest.filter(|record| record.value.is_some()) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }
}

/// Reads all of a backup, and checks that it yields exactly the records that the cluster returned.
pub fn verify<'a>(repository: &'a Repository, manifest: &'a Manifest, jobs: &'a Jobs) -> Work<'a, ()> {
    jobs.reporter.start_phase(Phase::Verify, manifest.keys());
    let checks = manifest.slices().cloned().map(|slice| {
        let repository = repository.clone();
        let reporter = jobs.reporter.clone();
        async move { verify_slice(&repository, &slice, &*reporter).await }
    });
    Box::pin(async move { jobs.run(checks).await.map(drop) })
}

pub(crate) async fn verify_slice(
    repository: &Repository,
    slice: &Slice,
    reporter: &dyn Reporter,
) -> anyhow::Result<()> {
    let mut records = Merge::open(repository, &slice.layers).await?;
    let mut summary = Summary::new();
    while let Some(record) = records.next().await? {
        summary.add(&record);
        reporter.advance(1);
    }
    if summary.finish() != slice.content {
        return Err(damaged(&format!("keyspace {}", slice.keyspace), "does not match its manifest"));
    }
    Ok(())
}
