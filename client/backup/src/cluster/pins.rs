//! Takes the snapshot of a backup.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use ringkv::Client;
use ringkv::internal::{ClientExt, Detail, ErrorExt, PinLevel, PinSpec};
use ringkv::snapshot::Snapshot;

use super::SnapshotUse;
use crate::export::allows_fallback;
use crate::manifest::Settings;

/// The time for which the snapshot of a killed backup waits for a resume.
const LEASE: Duration = Duration::from_secs(3600);
/// The most pauses of the writes in each attempt. A pool can be left out between two attempts.
const HOLDS: [u32; 3] = [3, 1, 1];

/// Returns a snapshot of the strong pools that allow one within `limit`, and the reason why it lacks any.
pub async fn take_snapshot(
    client: &Client,
    keyspaces: &[Settings],
    usage: SnapshotUse,
    limit: Duration,
) -> anyhow::Result<(Option<Snapshot>, Option<String>)> {
    let mut pools = BTreeSet::from_iter(keyspaces.iter().filter(|it| it.eventual.is_none()).map(|it| it.pool));
    if pools.is_empty() {
        return Ok((None, None));
    }
    let mut left_out = None;
    let mut cause = String::new();
    for holds_max in HOLDS {
        let spec = PinSpec::pools(PinLevel::Snapshot, pools.iter().copied().collect());
        let error =
            match client.pin(PinSpec { lease: LEASE, holds_max, ..spec }).timeout(limit / HOLDS.len() as u32).await {
                Ok(snapshot) => return Ok((Some(snapshot), left_out)),
                Err(error) if allows_fallback(&error) => error,
                Err(error) => return Err(error.into()),
            };
        cause = error.to_string();
        if let Some(Detail::Snapshot(failure)) = error.detail()
            && failure.in_probe
            && pools.len() > 1
            && usage != SnapshotUse::Required
        {
            pools.remove(&failure.shard.pool());
            left_out = Some(cause.clone());
        }
    }
    if usage == SnapshotUse::Required {
        bail!("a snapshot is required: {cause}");
    }
    Ok((None, Some(cause)))
}
