//! Chooses the backup of a restore whose user has named none.

use super::Scope;
use crate::manifest::{BackupId, Manifest, Quality};
use crate::repository::{Repository, unless_damaged};

/// Returns the newest complete backup of the same cluster before `id`, if the `manifest` of `id` is degraded.
///
/// Only the keyspaces of `scope` count. A damaged backup is not passed over, because its other slices are the newest.
pub async fn complete_instead(
    repository: &Repository,
    (id, manifest): (BackupId, &Manifest),
    scope: &Scope,
) -> anyhow::Result<Option<(BackupId, Manifest)>> {
    if !scope.select(manifest.clone()).is_degraded() {
        return Ok(None);
    }
    let catalog = repository.catalog().await?;
    for &older_id in catalog.complete.range(..id).rev() {
        let Some(older) = unless_damaged(repository.manifest(older_id).await)? else { continue };
        let selected = scope.select(older.clone());
        let has_keyspaces = older.cluster == manifest.cluster && !selected.keyspaces.is_empty();
        if has_keyspaces && selected.quality(&catalog.damaged) == Quality::Good {
            return Ok(Some((older_id, older)));
        }
    }
    Ok(None)
}
