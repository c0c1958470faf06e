//! Expels nodes, and orders the replacement of the secrets that they knew. See `docs/design/security.md`.
//!
//! The controller has neither keys nor randomness. It only records that a [`Rotation`] is due, and a node then sends
//! the new secrets.

use super::security_mut;
use crate::cluster::meta::health::{Health, Reports};
use crate::cluster::meta::refusal::{Refusal, refuse};
use crate::cluster::meta::replicas::can_heal;
use ringkv_wire::access::{Right, Rotation, Security, TokenHash, TokenInfo, Trust};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::limits::TRUST_BYTES_MAX;
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, NodeState, ReplicaInfo, ShardInfo};
use std::fmt::Display;

/// The most names in a refusal.
const LISTED_MAX: usize = 20;
const FORCE: &str = "pass --force";

/// The token of a command's sender, if it has one, and the wall-clock time in ms.
pub type Sender = (Option<TokenHash>, u64);

/// The risks of an eviction that its sender accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Risks {
    None,
    /// Shards may lose their majority, and eventual keyspaces their writes. No credential or node may be locked out.
    DataLoss,
    All,
}

/// Evicts the node `id`. One that was removed before still knows secrets, and may have created tokens.
pub fn evict(
    map: &mut ClusterMap,
    id: NodeId,
    (accepted, keep_tokens): (Risks, bool),
    sender: Sender,
    health: &Health,
) -> Result<String, Refusal> {
    // A repeated command may revoke further tokens, but needs no second rotation.
    let is_repeated = map.node(id).is_some_and(|node| node.state == NodeState::Evicted);
    // The evicted node could pose as a member that has no key.
    let keyless: Vec<NodeId> = keyless_nodes(map).filter(|&node| node != id).collect();
    let goes = |node: NodeId| node == id || keyless.contains(&node);
    let mut risks = Vec::from_iter(check_majorities(map, health, goes)?.filter(|_| accepted == Risks::None));
    if !keyless.is_empty() {
        risks.push(format!("{} has not reported its key, and would be evicted too; start it", list(&keyless)));
    }
    if accepted == Risks::None && health.may_have_undelivered(map, id) {
        risks.push(format!(
            "{id} may hold writes to eventual keyspaces that no other node has, which would be lost; drain it first if \
             you still trust it"
        ));
    }
    let is_revoked = |token: &TokenInfo| token.allows(Right::Join, None) || (token.origin == Some(id) && !keep_tokens);
    if let Some(security) = &map.security {
        if sender.0.and_then(|hash| security.token(&hash)).is_some_and(is_revoked) {
            return refuse(format!(
                "the eviction would revoke your own token, which may join or stems from `kvctl token recover` on {id}; \
                 use another credential, or pass --keep-tokens if you have recovered it yourself"
            ));
        }
        risks.extend(check_pins(security, sender, |token| !is_repeated && !is_revoked(token))?);
    }
    if accepted != Risks::All && !is_repeated {
        let remedy =
            if accepted == Risks::None { FORCE } else { &format!("run `kvctl node evict --force {id}` first") };
        confirm(&risks, remedy)?;
    }
    map.nodes.iter_mut().filter(|node| goes(node.id)).for_each(|node| node.state = NodeState::Evicted);
    let eviction_epoch = map.epoch;
    let Ok(security) = security_mut(map) else { return Ok(format!("node {id} is evicted")) };
    let revoked: Vec<String> = security.tokens.extract_if(.., |it| is_revoked(it)).map(|it| it.name).collect();
    if !is_repeated {
        request_rotation(security, Rotation { eviction_epoch });
    }
    Ok(format!("node {id} is evicted; the revoked tokens are [{}]", list(&revoked)))
}

/// Requests new secrets, unless a request is pending.
pub fn rotate(map: &mut ClusterMap, force: bool, sender: Sender) -> Result<String, Refusal> {
    let keyless: Vec<NodeId> = keyless_nodes(map).collect();
    let security = security_mut(map)?;
    if security.rotation.is_none() {
        let mut risks = Vec::from_iter(check_pins(security, sender, |_| true)?);
        if !keyless.is_empty() {
            risks.push(format!("{} has not reported its key, and may be locked out; start it", list(&keyless)));
        }
        if !force {
            confirm(&risks, FORCE)?;
        }
        request_rotation(security, Rotation { eviction_epoch: 0 });
    }
    Ok("the cluster's shared secrets are being replaced".to_owned())
}

fn request_rotation(security: &mut Security, rotation: Rotation) {
    // The new revision refuses the secrets that are on their way, which an evicted node may have created.
    security.rotation = Some(rotation);
    security.trust.revision = security.trust.revision.wrapping_add(1);
}

/// Returns the members of a secured cluster that have not reported a key since `kvctl recover fork` or release 0.1.
fn keyless_nodes(map: &ClusterMap) -> impl Iterator<Item = NodeId> {
    let is_keyless = |node: &&NodeInfo| node.key.is_none() && node.state != NodeState::Evicted;
    map.nodes.iter().filter(is_keyless).filter(|_| map.security.is_some()).map(|node| node.id)
}

/// Describes the shards that could not serve without the nodes that `goes` selects. Refuses if the meta group is one.
fn check_majorities(
    map: &ClusterMap,
    health: &Health,
    goes: impl Fn(NodeId) -> bool,
) -> Result<Option<String>, Refusal> {
    let works = |it: &ReplicaInfo| {
        let node = it.store.node;
        !goes(node) && !map.is_expelled(node) && !map.is_lost(it) && !health.silent.contains(&node)
    };
    let survives = |shard: &ShardInfo| can_heal(map, shard, works);
    let affected = map.shards.iter().filter(|shard| shard.stores().any(|store| goes(store.node)));
    let stopped: Vec<ShardId> = affected.filter(|shard| !survives(shard)).map(|shard| shard.id).collect();
    if stopped.contains(&ShardId::META) {
        return refuse(
            "nothing was changed, because the meta group would have no majority left; first start the nodes that are \
             down, or add a node",
        );
    }
    let risk =
        || format!("the shards {} would have too few replicas that are up; drain the node instead", list(&stopped));
    Ok((!stopped.is_empty()).then(risk))
}

/// Describes the credentials that the next rotation may lock out. Refuses if that of the sender is one.
fn check_pins(
    security: &Security,
    (sender, wall_ms): Sender,
    stays: impl Fn(&TokenInfo) -> bool,
) -> Result<Option<String>, Refusal> {
    let is_in_use =
        |it: &&TokenInfo| stays(it) && !it.has_expired(wall_ms) && !(it.only_joins() && it.joins_left == Some(0));
    let outdated =
        || security.tokens.iter().filter(is_in_use).filter(|it| it.pinned_revision < security.trust.outdated_before);
    let mut names: Vec<&str> = outdated().map(|token| token.name.as_str()).collect();
    names.sort_unstable();
    let risk = format!(
        "the credentials of the tokens {} may pin a CA that this rotation drops; run `kvctl tls repin` on them",
        list(&names)
    );
    if outdated().any(|token| Some(token.hash) == sender) {
        return refuse(format!("nothing was changed, because {risk}, and at least on your own"));
    }
    Ok((!names.is_empty()).then_some(risk))
}

/// Refuses if there are `risks`. `remedy` tells how to accept them.
fn confirm(risks: &[String], remedy: &str) -> Result<(), Refusal> {
    match risks.is_empty() {
        true => Ok(()),
        false => refuse(format!("nothing was changed, because {}; or {remedy}", risks.join("; also "))),
    }
}

/// Joins the first of `items`, and counts the others.
pub fn list(items: &[impl Display]) -> String {
    let names: Vec<String> = items.iter().take(LISTED_MAX).map(ToString::to_string).collect();
    let rest = items.len() - names.len();
    if rest == 0 { names.join(", ") } else { format!("{} and {rest} more", names.join(", ")) }
}

/// Records that the credentials of the tokens with `hashes` pin the CA of `revision`.
pub fn record_repin(map: &mut ClusterMap, hashes: &[TokenHash], revision: u64) -> Result<String, Refusal> {
    let Security { tokens, trust, .. } = security_mut(map)?;
    let repinned = tokens.iter_mut().filter(|token| hashes.contains(&token.hash));
    let count = repinned.map(|token| token.pinned_revision = revision.min(trust.revision)).count();
    Ok(format!("the credentials of {count} tokens pin the current CA"))
}

/// Stores the secrets that a node has created, and lets the certificates of new `authorities` admit nodes.
pub fn replace_trust(
    map: &mut ClusterMap,
    new: &Trust,
    authorities: &[TokenHash],
    health: &Health,
    reports: &Reports,
) -> Result<String, Refusal> {
    let rotation = map.security.as_ref().and_then(|security| security.rotation);
    let eviction_epoch = rotation.map_or(0, |rotation| rotation.eviction_epoch);
    // A node that still talks to the evicted one would pass the new secrets on.
    let is_up = |node: &&NodeInfo| node.state != NodeState::Evicted && !health.silent.contains(&node.id);
    if let Some(node) = map.nodes.iter().filter(is_up).find(|node| reports.epoch_of(node.id) < eviction_epoch) {
        return Err(Refusal::NotYet(format!("node {} does not know of the eviction yet", node.id)));
    }
    let security = security_mut(map)?;
    if !(1..=TRUST_BYTES_MAX).contains(&new.bytes.len()) {
        return refuse(format!("the trust state must have 1 to {TRUST_BYTES_MAX} bytes, not {}", new.bytes.len()));
    }
    if new.revision != security.trust.revision {
        return refuse("the cluster's certificates have changed in the meantime");
    }
    // The evicted node may have a certificate of any CA that is in use now.
    authorities.iter().filter(|_| eviction_epoch == 0).for_each(|&authority| security.admit(authority));
    security.trust = Trust { revision: new.revision.wrapping_add(1), ..new.clone() };
    security.rotation = None;
    Ok(format!("the trust state has revision {}", security.trust.revision))
}
