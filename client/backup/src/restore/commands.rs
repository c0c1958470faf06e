//! The admin commands of a restore, as pure functions of the backup and the target cluster.

use ringkv_wire::access::{Right, TokenInfo};
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::limits::TTL_MS_MAX;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, NodeState};
use ringkv_wire::version;

use crate::manifest::{Manifest, Settings};
use crate::reporter::Reporter;

/// Starts the logs at an index that the old cluster has not reached, also after the backup: the Unix time in µs.
///
/// A log starts at 0 or at the time of an earlier restore or recovery, and grows by less than 1 entry per µs. The other
/// two terms matter only if the new cluster's clocks are behind.
pub fn raise_versions(manifest: &Manifest, now_ms: u64) -> Command {
    let saved = manifest.slices().map(|slice| version::index_of(slice.content.version_max) + 1);
    Command::RaiseVersions { first_index: saved.fold(now_ms.max(manifest.started_ms).saturating_mul(1000), u64::max) }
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

/// Returns the command that creates a keyspace with `settings`, as far as the cluster of `map` can offer them.
pub fn create_like(settings: &Settings, old_default: u8, map: &ClusterMap, reporter: &dyn Reporter) -> Command {
    let hosts = map.nodes.iter().filter(|node| node.state == NodeState::Active && node.weight > 0).count();
    let hosts = u8::try_from(hosts).unwrap_or(u8::MAX);
    let token = map.security.as_ref().and_then(|security| security.tokens.first());
    let may_choose = token.is_none_or(|token| token.allows(Right::Admin, None));
    // A keyspace that had the default replica count gets that of the new cluster.
    let replicas = (may_choose && settings.replicas != old_default).then(|| settings.replicas.min(hosts));
    let copies = replicas.unwrap_or(map.default_replicas());
    let lower = |quorum: Option<u8>| quorum.map(|quorum| quorum.min(copies).min(hosts));
    let eventual = settings.eventual.map(|old| EventualSetting {
        read_quorum: lower(old.read_quorum),
        write_quorum: lower(old.write_quorum),
        ..old
    });
    let name = settings.name.clone();
    let old = settings.replicas;
    if copies < old {
        reporter.warn(&format!(
            "keyspace {name} had {old} replicas, and gets {copies}; `kvctl keyspace alter` changes that"
        ));
    }
    if eventual != settings.eventual {
        reporter
            .warn(&format!("keyspace {name} gets a lower R or W in this cluster; `kvctl keyspace alter` changes that"));
    }
    Command::CreateKeyspace { name, routing: settings.routing, replicas, shards: None, watch_ms: None, eventual }
}
