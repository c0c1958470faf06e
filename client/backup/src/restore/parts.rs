//! Records the finished parts of a restore that several processes share.

use std::collections::BTreeSet;

use anyhow::Context;
use ringkv::{Client, Part};

/// The key in the progress keyspace whose value is the numbers of the finished parts, in JSON.
const KEY: &str = "parts";

/// Returns the finished parts, and the version of their list.
async fn read(progress: &Client) -> anyhow::Result<(BTreeSet<u32>, Option<u64>)> {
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
    fn new(finished: &BTreeSet<u32>, parts: u32) -> Missing {
        let missing = (1..=parts).filter(|index| !finished.contains(index));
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

/// Returns the missing parts if `part` itself has finished.
pub async fn missing_after(progress: &Client, part: Part) -> anyhow::Result<Option<Missing>> {
    let (finished, _) = read(progress).await?;
    Ok(finished.contains(&part.index()).then(|| Missing::new(&finished, part.count())))
}

/// Records that `part` has finished. Of the parts that do so at the same time, only one finds none missing.
pub async fn finish(progress: &Client, part: Part) -> anyhow::Result<Missing> {
    loop {
        let (mut finished, version) = read(progress).await?;
        finished.insert(part.index());
        match progress.put(KEY, serde_json::to_vec(&finished)?).if_version(version).await {
            Ok(_) => return Ok(Missing::new(&finished, part.count())),
            // Another part has finished, which can happen only once for each.
            Err(error) if error.is_condition_failed() => {}
            Err(error) => return Err(error.into()),
        }
    }
}
