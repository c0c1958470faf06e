//! Writes a backup: a merge join of each keyspace with the previous backup, which stores only the differences.

use anyhow::{bail, ensure};
use futures_util::stream::{self, LocalBoxStream, StreamExt, TryStreamExt};
use indicatif::ProgressBar;
use ringkv_process::errln;

use crate::Work;
use crate::layer::{LayerWriter, Merge};
use crate::manifest::{BackupId, Content, FORMAT, Gap, Keyspace, LAYERS_MAX, Layer, Manifest, Pending, Settings};
use crate::record::{Record, Summary};
use crate::repository::{Damaged, Repository};

/// The cluster that a backup reads.
#[expect(async_fn_in_trait, reason = "a backup reads on one task, so its futures need not be `Send`")]
pub trait Source {
    /// Returns the cluster's ID, the replica count of its default pool, and its keyspaces.
    fn describe(&self) -> (String, u8, Vec<Settings>);
    /// Starts to read `keyspace` from its first key.
    async fn start(&mut self, keyspace: &Settings) -> anyhow::Result<()>;
    /// Returns the next records in ascending order, which may be none. Returns `None` at the end of the keyspace.
    async fn next_page(&mut self) -> anyhow::Result<Option<Vec<Record>>>;
    /// Returns the shards of the current keyspace that were read from fewer than all owners.
    fn gaps(&self) -> Vec<Gap>;
    /// Returns whether `keyspace` has been dropped.
    async fn is_dropped(&mut self, keyspace: &Settings) -> bool;
}

/// Returns the layers of the previous backup on which the next one builds.
///
/// Once the deltas reach half of the full layer, a new full layer replaces all. A chain that is merely long is replaced
/// by one delta against the full layer. A restore thus reads at most [`LAYERS_MAX`] layers and little dead data.
pub fn layers_to_keep(layers: &[Layer]) -> &[Layer] {
    let Some((full, deltas)) = layers.split_first() else { return layers };
    // Deletions are small, but leave dead records in the full layer.
    let is_large = |size: fn(&Layer) -> u64| deltas.iter().map(size).fold(0, u64::saturating_add) > size(full) / 2;
    match layers.len() {
        _ if is_large(|layer| layer.bytes) || is_large(|layer| layer.records) => &[],
        LAYERS_MAX.. => &layers[..1],
        _ => layers,
    }
}

/// Writes the backup `id`. Unless `is_full`, it builds on the newest backup, if that is of the same cluster.
pub async fn create(
    repository: &Repository,
    source: &mut impl Source,
    (id, is_full): (BackupId, bool),
    bar: &ProgressBar,
) -> anyhow::Result<Manifest> {
    let (cluster, default_replicas, all) = source.describe();
    let newest = if is_full { None } else { repository.catalog().await?.complete.pop_last() };
    let base = begin(repository, id, newest, &cluster).await?;
    let mut manifest = Manifest { format: FORMAT, cluster, default_replicas, written_bytes: 0, keyspaces: Vec::new() };
    for settings in all {
        let old = base.iter().find(|keyspace| keyspace.settings.id == settings.id);
        let kept = old.map_or(&[][..], |keyspace| layers_to_keep(&keyspace.layers));
        bar.set_message(settings.name.clone());
        let mut written = write_keyspace(repository, source, (id, &settings), kept, bar).await;
        if let Some(damage) = written.as_ref().err().and_then(|error| error.downcast_ref::<Damaged>()) {
            errln!("kvctl: the previous backup is damaged: {damage}; writing keyspace {} in full", settings.name);
            written = write_keyspace(repository, source, (id, &settings), &[], bar).await;
        }
        match written {
            Ok(keyspace) => {
                let added = keyspace.layers.iter().filter(|layer| !kept.contains(layer));
                manifest.written_bytes += added.map(|layer| layer.bytes).sum::<u64>();
                manifest.keyspaces.push(keyspace);
            }
            Err(_) if source.is_dropped(&settings).await => {
                errln!("kvctl: keyspace {} was dropped during the backup, and is left out", settings.name);
            }
            Err(error) => {
                let _left_to_prune = repository.delete(&id.pending_file()).await;
                return Err(error.context(format!("cannot back up keyspace {}", settings.name)));
            }
        }
    }
    commit(repository, id, &manifest).await?;
    Ok(manifest)
}

/// Writes the pending file, and returns the keyspaces of `newest` if the new backup may build on them.
async fn begin(
    repository: &Repository,
    id: BackupId,
    newest: Option<BackupId>,
    cluster: &str,
) -> anyhow::Result<Vec<Keyspace>> {
    let read = async || match newest {
        Some(newest) => match repository.manifest(newest).await {
            Err(error) if error.is::<Damaged>() => {
                errln!("kvctl: the previous backup is damaged: {error}; writing a full backup");
                Ok(None)
            }
            found => found.map(|manifest| manifest.filter(|manifest| manifest.cluster == cluster)),
        },
        None => Ok(None),
    };
    let base = read().await?;
    let layers = base.iter().flat_map(Manifest::layers).map(|layer| layer.name.clone()).collect();
    repository.put_json(&id.pending_file(), &Pending { format: FORMAT, layers }).await?;
    // A prune deletes a manifest before it reads the pending files. So either it sees this one, or the base is gone.
    let base = if base.is_some() { read().await? } else { None };
    Ok(base.map_or(Vec::new(), |manifest| manifest.keyspaces))
}

/// Publishes the manifest. After an error the pending file stays, because the manifest may still arrive.
async fn commit(repository: &Repository, id: BackupId, manifest: &Manifest) -> anyhow::Result<()> {
    let is_protected = async || anyhow::Ok(repository.get(&id.pending_file()).await?.is_some());
    if is_protected().await? {
        repository.put_json(&id.manifest_file(), manifest).await?;
        if is_protected().await? {
            let _left_to_prune = repository.delete(&id.pending_file()).await;
            return Ok(());
        }
        repository.delete(&id.manifest_file()).await?;
    }
    bail!("a prune has removed the backup as abandoned; check the clocks, and run the backup again")
}

/// Reads a keyspace, and writes the records in which it differs from the layers `kept`.
async fn write_keyspace(
    repository: &Repository,
    source: &mut impl Source,
    (id, settings): (BackupId, &Settings),
    kept: &[Layer],
    bar: &ProgressBar,
) -> anyhow::Result<Keyspace> {
    // The two names differ, so that a late upload of an abandoned delta cannot overwrite a part of the full layer.
    let name = format!("{id}_{}_{}", settings.id, if kept.is_empty() { "full" } else { "delta" });
    let (writer, base) = (LayerWriter::new(repository, name), Merge::open(repository, kept).await?);
    source.start(settings).await?;
    let pages =
        stream::try_unfold(&mut *source, async |source| Ok(source.next_page().await?.map(|page| (page, source))));
    let (added, content) = write_differences(pages.boxed_local(), base, writer, bar).await?;
    let layers = kept.iter().cloned().chain(added).collect();
    Ok(Keyspace { settings: settings.clone(), layers, content, gaps: source.gaps() })
}

/// Writes the records in which `pages` differ from `base`. Returns the new layer, and the summary of all records.
fn write_differences<'a>(
    mut pages: LocalBoxStream<'a, anyhow::Result<Vec<Record>>>,
    mut base: Merge,
    mut writer: LayerWriter,
    bar: &'a ProgressBar,
) -> Work<'a, (Option<Layer>, Content)> {
    Box::pin(async move {
        let (mut old, mut last_key, mut summary) = (base.next().await?, None, Summary::new());
        while let Some(page) = pages.try_next().await? {
            bar.inc(page.len() as u64);
            for record in page {
                let is_ascending = last_key.replace(record.key.clone()).is_none_or(|last| last < record.key);
                ensure!(is_ascending, "the cluster returned keys out of order; use the kvctl of the nodes' release");
                let mut unchanged = None;
                while let Some(passed) = old.take_if(|old| old.key <= record.key) {
                    if passed.key < record.key {
                        writer.push(&Record::deletion(passed.key)).await?;
                    } else if passed.is_same_write(&record) {
                        unchanged = Some(passed);
                    }
                    old = base.next().await?;
                }
                summary.add(unchanged.as_ref().unwrap_or(&record));
                if unchanged.is_none() {
                    writer.push(&record).await?;
                }
            }
        }
        while let Some(passed) = old {
            writer.push(&Record::deletion(passed.key)).await?;
            old = base.next().await?;
        }
        Ok((writer.finish().await?, summary.finish()))
    })
}
