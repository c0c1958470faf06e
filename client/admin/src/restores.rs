//! The *progress keyspaces*, which exist while a restore is running or interrupted.

use crate::{AdminError, ClusterMap};

/// The progress keyspace of a full restore. That of one keyspace's restore adds a dot and the target's name.
pub const PROGRESS: &str = "restore-in-progress";

/// Returns the keyspace whose restore has the progress keyspace `name`.
pub fn restored_keyspace(name: &str) -> Option<&str> {
    name.strip_prefix(PROGRESS)?.strip_prefix('.')
}

/// Returns whether `name` is that of a progress keyspace.
fn is_reserved(name: &str) -> bool {
    name == PROGRESS || restored_keyspace(name).is_some()
}

/// Checks that a user's keyspace may have `name`.
///
/// # Errors
/// [`AdminError::Refused`] for the name of a progress keyspace.
pub fn check_unreserved(name: &str) -> Result<(), AdminError> {
    if is_reserved(name) {
        return Err(AdminError::Refused("the keyspace's name is reserved for restores; choose another".into()));
    }
    Ok(())
}

/// Names the target of each unfinished restore.
pub(crate) fn unfinished(map: &ClusterMap) -> impl Iterator<Item = String> {
    let names = map.keyspaces.iter().map(|info| &info.name).filter(|name| is_reserved(name));
    names.map(|name| restored_keyspace(name).map_or("the cluster".into(), |target| format!("keyspace {target}")))
}
