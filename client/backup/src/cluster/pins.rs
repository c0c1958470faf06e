//! Takes the snapshot of a backup or an export.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail};
use ringkv::internal::{ClientExt, Detail, ErrorExt, PinLevel, PinSpec};
use ringkv::snapshot::Snapshot;
use ringkv::{Client, Error, ErrorKind};

use super::SnapshotUse;
use crate::manifest::{Level, Settings};
use crate::reporter::Reporter;

/// The time for which the snapshot of a killed backup waits for a resume.
const LEASE: Duration = Duration::from_secs(3600);
/// The most pauses of the writes in each attempt. A pool can be left out between two attempts.
const HOLDS: [u32; 3] = [3, 1, 1];

/// Returns whether another source may succeed after `error`.
pub fn allows_fallback(error: &Error) -> bool {
    !matches!(error.kind(), ErrorKind::AccessDenied | ErrorKind::Closed)
        && !matches!(error.detail(), Some(Detail::SnapshotsInactive))
}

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

/// Pins the strong keyspace `name`, to which `client` is bound: at [`Level::Snapshot`], or after a warning at
/// [`Level::Shard`]. Returns `None` for an eventual keyspace.
pub async fn pin_for_export(
    client: &Client,
    name: &str,
    reporter: &dyn Reporter,
) -> anyhow::Result<Option<(Snapshot, Level)>> {
    let map = client.map().await?;
    let Some(info) = map.keyspace(name).filter(|info| info.eventual.is_none()) else { return Ok(None) };
    let pinned = match client.snapshot().await {
        Err(error) if allows_fallback(&error) => {
            reporter.warn(&format!(
                "each shard is exported at an instant of its own, which may tear a transaction: {error}"
            ));
            let spec = PinSpec { keyspace: Some(info.id), ..PinSpec::pools(PinLevel::Shard, vec![info.pool]) };
            client.pin(spec).await.map(|pins| (pins, Level::Shard))
        }
        taken => taken.map(|snapshot| (snapshot, Level::Snapshot)),
    };
    pinned.map(Some).map_err(explain).context("cannot take a snapshot (`--live` exports without one)")
}

/// Takes a snapshot of the keyspace `name`, to which `client` is bound. It fails for an eventual keyspace.
pub async fn require_snapshot(client: &Client, name: &str) -> anyhow::Result<Snapshot> {
    if client.map().await?.keyspace(name).is_some_and(|info| info.eventual.is_some()) {
        bail!("keyspace {name} is eventual, and eventual keyspaces have no snapshots; read it without one");
    }
    client.snapshot().await.map_err(explain)
}

/// Adds the needed grants to a denial.
fn explain(error: Error) -> anyhow::Error {
    let grants = "a snapshot needs the grant read on the whole cluster, or admin on the keyspace";
    if error.kind() == ErrorKind::AccessDenied { anyhow::Error::new(error).context(grants) } else { error.into() }
}
