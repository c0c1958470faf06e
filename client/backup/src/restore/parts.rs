//! Records the finished parts of a restore that several processes share.

use std::collections::BTreeMap;

use anyhow::Context;
use ringkv::{Client, Part};
use serde::{Deserialize, Serialize};

use super::Totals;

/// The key in the progress keyspace whose value is the finished parts by their numbers, in JSON.
const KEY: &str = "parts";

/// A part that has loaded its data.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Finished {
    /// Identifies the keyspaces that got the data. The part is missing again after a drop or a recovery.
    pub targets: u32,
    /// The number of values that the part has left out.
    pub omitted: u64,
    /// The number of slices that the part has left out.
    #[serde(default)]
    pub lost: u64,
}

/// Returns the value of [`Finished::targets`] for the keyspaces with `ids`, in a map with `first_index`.
pub fn targets(ids: impl IntoIterator<Item = u32>, first_index: u64) -> u32 {
    let bytes = ids.into_iter().flat_map(u32::to_le_bytes).chain(first_index.to_le_bytes());
    ringkv_wire::checksum(&Vec::from_iter(bytes))
}

/// Returns the finished parts, and the version of their list.
async fn read(progress: &Client) -> anyhow::Result<(BTreeMap<u32, Finished>, Option<u64>)> {
    let Some(found) = progress.get(KEY).await? else { return Ok(Default::default()) };
    Ok((serde_json::from_slice(&found.value).context("the list of parts is malformed")?, Some(found.version)))
}

/// The parts that have not finished.
#[derive(Clone, Debug, Default)]
pub struct Missing {
    /// Their number.
    pub count: u32,
    /// The first of them, as many as fit into a message.
    pub first: Vec<Part>,
}

impl Missing {
    fn new(finished: &BTreeMap<u32, Finished>, parts: u32) -> Missing {
        let missing = (1..=parts).filter(|index| !finished.contains_key(index));
        let first = missing.filter_map(|index| Part::new(index, parts).ok()).take(16).collect();
        Missing { count: parts.saturating_sub(finished.len() as u32), first }
    }
}

impl std::fmt::Display for Missing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let more = if self.count as usize > self.first.len() { ", ..." } else { "" };
        write!(f, "{}{more}", Vec::from_iter(self.first.iter().map(Part::to_string)).join(", "))
    }
}

/// Returns the missing parts if `part` itself has finished in `targets`.
pub async fn missing_after(progress: &Client, part: Part, targets: u32) -> anyhow::Result<Option<Missing>> {
    let (mut finished, _) = read(progress).await?;
    finished.retain(|_, other| other.targets == targets);
    Ok(finished.contains_key(&part.index()).then(|| Missing::new(&finished, part.count())))
}

/// Records that `part` has finished. Of the parts that do so at the same time, only one finds none missing. Also
/// puts into `totals` what all finished parts have left out.
pub async fn finish(progress: &Client, part: Part, own: Finished, totals: Totals) -> anyhow::Result<Totals> {
    loop {
        let (mut finished, version) = read(progress).await?;
        finished.retain(|_, other| other.targets == own.targets);
        finished.insert(part.index(), own.clone());
        let omitted = finished.values().map(|it| it.omitted).fold(0, u64::saturating_add);
        let lost = finished.values().map(|it| it.lost).fold(0, u64::saturating_add);
        match progress.put(KEY, serde_json::to_vec(&finished)?).if_version(version).await {
            Ok(_) => return Ok(Totals { missing: Missing::new(&finished, part.count()), omitted, lost, ..totals }),
            // Another part has finished, which can happen only once for each.
            Err(error) if error.is_condition_failed() => {}
            Err(error) => return Err(error.into()),
        }
    }
}
