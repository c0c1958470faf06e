//! The admin commands of a restore, as pure functions of the backup and the target cluster.

use ringkv_wire::access::TokenInfo;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::limits::TTL_MS_MAX;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::KeyspaceInfo;
use ringkv_wire::version;

use crate::manifest::Manifest;
use crate::reporter::Reporter;

/// Starts the logs at an index that the old cluster has not reached, also after the backup: the Unix time in µs.
///
/// A log starts at 0 or at the time of an earlier restore or recovery, and grows by less than 1 entry per µs. The other
/// two terms matter only if the new cluster's clocks are behind.
pub fn raise_versions(manifest: &Manifest, now_ms: u64, next_keyspace: Option<KeyspaceId>) -> Command {
    let saved = manifest.slices().map(|slice| version::index_of(slice.content.version_max) + 1);
    let first_index = saved.fold(now_ms.max(manifest.started_ms).saturating_mul(1000), u64::max);
    Command::RaiseVersions { first_index, next_keyspace }
}

/// Returns the command that creates `token`, unless it has expired or one of the `present` tokens takes its place.
pub fn create_token(token: &TokenInfo, present: &[TokenInfo], now_ms: u64, reporter: &dyn Reporter) -> Option<Command> {
    let TokenInfo { name, hash, grants, expires_ms, joins_left: joins, .. } = token.clone();
    // A join token is for the old cluster's nodes, and an eviction since the backup would have revoked it.
    if token.has_expired(now_ms) || token.only_joins() || present.iter().any(|other| other.hash == hash) {
        return None;
    }
    if present.iter().any(|other| other.name == name) {
        reporter.warn(&format!("token {name} is not restored, because the cluster has another token of that name"));
        return None;
    }
    let ttl_ms = expires_ms.map(|ms| (ms - now_ms).min(TTL_MS_MAX));
    Some(Command::CreateToken { name, hash, grants, ttl_ms, joins: joins.map(|joins| joins.max(1)), origin: None })
}

/// Returns the command that creates a strong keyspace, unless a concurrent restore has just done so.
pub fn create_plain(name: &str) -> Command {
    Command::EnsureKeyspace { name: name.to_owned(), routing: Routing::HashTag, eventual: None }
}

/// Returns the command that drops `info`, but no later keyspace of the same name.
pub fn drop_keyspace(info: &KeyspaceInfo) -> Command {
    Command::DropKeyspace { name: info.name.clone(), id: Some(info.id) }
}
