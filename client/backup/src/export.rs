//! Takes the snapshot that an export or a scan reads.
//!
//! A part pins only its own shards. A replica keeps few pins, so the parts of one export would otherwise compete for
//! them, and each would pause the writes of the whole pool.

use anyhow::{Context, bail};
use ringkv::internal::{ClientExt, Detail, PinLevel, PinSpec};
use ringkv::snapshot::Snapshot;
use ringkv::{Client, Error, ErrorKind, Part};
use ringkv_wire::ring::topology::KeyspaceInfo;

use crate::manifest::Level;
use crate::reporter::Reporter;

/// Pins `part` of the strong keyspace `name`, to which `client` is bound: at [`Level::Snapshot`], or after a warning
/// at [`Level::Shard`]. Returns `None` for an eventual keyspace.
pub async fn pin(
    client: &Client,
    name: &str,
    part: Part,
    reporter: &dyn Reporter,
) -> anyhow::Result<Option<(Snapshot, Level)>> {
    let Some(info) = strong_keyspace(client, name).await? else { return Ok(None) };
    let pinned = match client.pin(spec(PinLevel::Snapshot, &info, part)).await {
        Err(error) if allows_fallback(&error) => {
            reporter.warn(&format!(
                "each shard is exported at an instant of its own, which may tear a transaction: {error}"
            ));
            client.pin(spec(PinLevel::Shard, &info, part)).await.map(|pins| (pins, Level::Shard))
        }
        taken => taken.map(|snapshot| (snapshot, Level::Snapshot)),
    };
    pinned.map(Some).map_err(explain).context("cannot take a snapshot (`--live` exports without one)")
}

/// Takes a snapshot of `part` of the keyspace `name`, to which `client` is bound. It fails for an eventual keyspace.
pub async fn require_snapshot(client: &Client, name: &str, part: Part) -> anyhow::Result<Snapshot> {
    let Some(info) = strong_keyspace(client, name).await? else {
        bail!("keyspace {name} is eventual, and eventual keyspaces have no snapshots; read it without one");
    };
    client.pin(spec(PinLevel::Snapshot, &info, part)).await.map_err(explain)
}

/// Returns whether another source, such as pins of a lower level, may succeed after `error`.
pub(crate) fn allows_fallback(error: &Error) -> bool {
    !matches!(error.kind(), ErrorKind::AccessDenied | ErrorKind::Closed)
}

async fn strong_keyspace(client: &Client, name: &str) -> Result<Option<KeyspaceInfo>, Error> {
    let map = client.map().await?;
    let info = map.keyspace(name).ok_or_else(|| Detail::NoKeyspace(name.to_owned()))?;
    Ok(info.eventual.is_none().then(|| info.clone()))
}

fn spec(level: PinLevel, info: &KeyspaceInfo, part: Part) -> PinSpec {
    PinSpec { part, keyspace: Some(info.id), holds_max: u32::MAX, ..PinSpec::pools(level, vec![info.pool]) }
}

/// Adds the needed grants to a denial.
fn explain(error: Error) -> anyhow::Error {
    let grants = "a snapshot needs the grant read on the whole cluster, or admin on the keyspace";
    if error.kind() == ErrorKind::AccessDenied { anyhow::Error::new(error).context(grants) } else { error.into() }
}
