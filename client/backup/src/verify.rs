//! Reads the slices of a backup, and checks them against its manifest.

use std::sync::Arc;

use ring::digest::{self, SHA256};
use ringkv::Part;
use ringkv_admin::text::count;
use ringkv_wire::ids::Position;
use serde::Serialize;

use crate::layer::Merge;
use crate::manifest::{Content, Manifest, Slice};
use crate::reporter::{Phase, Reporter};
use crate::repository::{Damaged, Repository, damaged};
use crate::{Jobs, Work};

/// A slice that cannot be restored, because it is damaged or [missing](Slice::is_missing).
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct LostSlice {
    /// The name of its keyspace.
    pub keyspace: String,
    /// Its shard in the old cluster.
    pub shard: String,
    /// The damaged file and its problem, or `None` for a missing slice.
    pub damage: Option<String>,
}

/// The result of reading a backup.
#[derive(Debug, Default)]
pub struct Verified {
    /// The exact number of keys in the intact slices.
    pub keys: u64,
    /// The other slices.
    pub lost: Vec<LostSlice>,
}

impl Verified {
    /// Fails with [`Damaged`] if a slice is damaged.
    pub fn check(&self) -> anyhow::Result<()> {
        let all = Vec::from_iter(self.lost.iter().filter_map(|slice| slice.damage.as_ref()));
        let Some(first) = all.first() else { return Ok(()) };
        Err(Damaged(format!("the backup has {}: {first}", count(all.len(), "damaged slice"))).into())
    }
}

/// Reads `part` of a backup, warns of each damaged slice, and updates the location's damage records.
///
/// # Errors
/// Fails only if the location does. Damage is part of the result.
pub fn verify<'a>(
    repository: &'a Repository,
    manifest: &'a Manifest,
    part: Part,
    jobs: &'a Jobs,
) -> Work<'a, Verified> {
    Box::pin(async move {
        let units = manifest.units.iter().filter(|unit| part.contains(Position(unit.range.0)));
        let slices = units.flat_map(|unit| unit.slices.iter().map(|slice| (unit.shard, slice)));
        let keys = slices.clone().map(|(_, slice)| slice.content.keys).fold(0, u64::saturating_add);
        jobs.reporter.start_phase(Phase::Verify, keys);
        let recorded = Arc::new(repository.catalog().await?.damaged);
        let checks = slices.map(|(shard, slice)| {
            let keyspace = manifest.name_of(slice.keyspace).to_owned();
            let slice = slice.clone();
            let repository = repository.clone();
            let reporter = jobs.reporter.clone();
            let recorded = recorded.clone();
            async move {
                let damage = match verify_slice(&repository, &slice, &*reporter).await {
                    Ok(_) if slice.is_missing => None,
                    Ok(keys) => {
                        // Someone has put an intact copy of the files back.
                        for layer in slice.layers.iter().filter(|layer| recorded.contains(&layer.name)) {
                            repository.forget_damage(&layer.name).await;
                        }
                        return Ok(Ok(keys));
                    }
                    Err(error) => {
                        let Damaged(damage) = error.downcast()?;
                        reporter.warn(&format!("shard {shard} of keyspace {keyspace} is damaged: {damage}"));
                        Some(damage)
                    }
                };
                Ok(Err(LostSlice { keyspace, shard: shard.to_string(), damage }))
            }
        });
        let mut verified = Verified::default();
        for result in jobs.run(checks).await? {
            match result {
                Ok(keys) => verified.keys += keys,
                Err(lost) => verified.lost.push(lost),
            }
        }
        verified.lost.sort();
        Ok(verified)
    })
}

/// Reads all layers of `slice`, and returns the exact number of its keys.
pub(crate) async fn verify_slice(
    repository: &Repository,
    slice: &Slice,
    reporter: &dyn Reporter,
) -> anyhow::Result<u64> {
    let expected = &slice.content;
    let mut records = Merge::open(repository, slice).await?;
    let mut found = Content::default();
    let mut digest = expected.sha256.as_ref().map(|_| digest::Context::new(&SHA256));
    while let Some(record) = records.next().await? {
        found.add(&record);
        if let Some(digest) = &mut digest {
            let mut encoded = Vec::new();
            record.encode(&mut encoded);
            digest.update(&encoded);
        }
        reporter.advance(1);
    }
    found.sha256 = digest.map(|digest| ringkv_wire::hex::encode(digest.finish().as_ref()));
    let is_within_bounds = found.keys <= expected.keys && found.version_max <= expected.version_max;
    if found == *expected || (expected.is_bound && is_within_bounds) {
        return Ok(found.keys);
    }
    let damage = damaged(&format!("keyspace {}", slice.keyspace), "does not match its manifest");
    let Some(newest) = slice.layers.last() else { return Err(damage) };
    Err(repository.record_damage(&newest.name, damage).await)
}
