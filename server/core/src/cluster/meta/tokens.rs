//! The commands for the tokens of a secured cluster.

pub(super) mod eviction;

use super::refusal::{Refusal, refuse};
use crate::access::required_grant;
use ringkv_wire::access::{Grant, Right, Security, TokenHash, TokenInfo};
use ringkv_wire::ids::NodeId;
use ringkv_wire::limits::{GRANTS_MAX, TOKENS_MAX, TTL_MS_MAX, is_valid_name};
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use std::sync::Arc;

const NAME_BYTES_MAX: usize = 64;
/// The most nodes that one token admits.
const JOINS_MAX: u32 = 4096;
/// The time for which an expired token stays listed, so that its holder learns why it is refused: 7 days.
const EXPIRED_KEPT_MS: u64 = 7 * 86_400_000;
const NOT_SECURED: &str =
    "the cluster is not secured, so it has no tokens; found a cluster of nodes that run with --tls";

fn security_mut(map: &mut ClusterMap) -> Result<&mut Security, Refusal> {
    map.security.as_mut().map_or_else(|| refuse(NOT_SECURED), |security| Ok(Arc::make_mut(security)))
}

/// Checks that the latest `map` lets the token with `hash` send `command`. Returns the token's name.
pub(super) fn check_sender(
    map: &ClusterMap,
    hash: &TokenHash,
    command: &Command,
    wall_ms: u64,
) -> Result<String, Refusal> {
    let grant = required_grant(command);
    match map.security.as_ref().and_then(|security| security.token(hash)) {
        Some(token) if !token.has_expired(wall_ms) && token.allows(grant.right, grant.keyspace.as_deref()) => {
            Ok(token.name.clone())
        }
        _ => refuse("the token was revoked or has expired (not applied); ask an administrator for a new one"),
    }
}

/// Answers [`Command::ListTokens`].
pub(super) fn list(map: &ClusterMap) -> AdminReply {
    let Some(security) = &map.security else { return AdminReply::Refused(NOT_SECURED.into()) };
    let mut tokens = security.tokens.clone();
    tokens.sort_by(|a, b| a.name.cmp(&b.name));
    AdminReply::Tokens(tokens)
}

/// Checks that the node of `profile` has a key of its own, and that the token `sender` admits one more node.
pub(super) fn check_join(map: &ClusterMap, profile: &NodeProfile, sender: Option<TokenHash>) -> Result<(), Refusal> {
    let Some(security) = &map.security else { return Ok(()) };
    if profile.key.is_none() || map.nodes.iter().any(|node| node.key == profile.key) {
        return refuse("the node has no key of its own; start it with --tls on an empty directory");
    }
    match sender.and_then(|hash| security.token(&hash)).filter(|token| token.joins_left == Some(0)) {
        Some(_) => refuse("the join token is used up; create another with `kvctl node token`"),
        None => Ok(()),
    }
}

/// Counts a join by the token `sender`. The token stays, because the new node may have to repeat its request.
pub(super) fn count_join(map: &mut ClusterMap, sender: Option<TokenHash>) {
    let tokens = security_mut(map).into_iter().flat_map(|security| &mut security.tokens);
    for token in tokens.filter(|token| Some(token.hash) == sender) {
        token.joins_left = token.joins_left.map(|joins| joins.saturating_sub(1));
    }
}

pub(super) fn create(
    map: &mut ClusterMap,
    (name, hash): (&str, TokenHash),
    (grants, ttl_ms): (&[Grant], Option<u64>),
    (joins, origin): (Option<u32>, Option<NodeId>),
    wall_ms: u64,
) -> Result<String, Refusal> {
    let Security { tokens, trust, .. } = security_mut(map)?;
    if !is_valid_name(name, NAME_BYTES_MAX) {
        return refuse(format!(
            "a token's name must have 1 to {NAME_BYTES_MAX} ASCII letters, digits, `_`, `-` and `.`"
        ));
    }
    if !(1..=GRANTS_MAX).contains(&grants.len()) {
        return refuse(format!("a token must have 1 to {GRANTS_MAX} grants, not {}", grants.len()));
    }
    grants.iter().try_for_each(Grant::validate).or_else(refuse)?;
    if ttl_ms.is_some_and(|ms| !(1..=TTL_MS_MAX).contains(&ms)) {
        return refuse("a token's lifetime must be 1 ms to 100 years");
    }
    let may_join = grants.contains(&Grant::cluster(Right::Join));
    if joins.is_some_and(|joins| !may_join || !(1..=JOINS_MAX).contains(&joins)) {
        return refuse(format!("only a token with the grant `join` has a number of uses, from 1 to {JOINS_MAX}"));
    }
    // At the limit, expired tokens make room at once.
    let forgotten_ms = if tokens.len() < TOKENS_MAX { wall_ms.saturating_sub(EXPIRED_KEPT_MS) } else { wall_ms };
    let stays = |token: &TokenInfo| !token.has_expired(if token.name == name { wall_ms } else { forgotten_ms });
    if let Some(token) = tokens.iter().find(|token| stays(token) && (token.name == name || token.hash == hash)) {
        return refuse(format!("token {} already exists; choose another name, or revoke it first", token.name));
    }
    if tokens.iter().filter(|token| stays(token)).count() >= TOKENS_MAX {
        return refuse(format!("the cluster has its maximum of {TOKENS_MAX} tokens; revoke one first"));
    }
    tokens.retain(stays);
    let expires_ms = ttl_ms.map(|ms| wall_ms.saturating_add(ms));
    let joins_left = may_join.then_some(joins.unwrap_or(1));
    let pinned_revision = trust.revision;
    let token = TokenInfo::new(name.into(), hash, grants.to_vec());
    tokens.push(TokenInfo { created_ms: wall_ms, expires_ms, joins_left, origin, pinned_revision, ..token });
    tokens.sort_by_key(|token| token.hash);
    let grants: Vec<String> = grants.iter().map(Grant::to_string).collect();
    Ok(format!("token {name} was created with the grants {}", grants.join(", ")))
}

pub(super) fn revoke(map: &mut ClusterMap, name: &str, force: bool, wall_ms: u64) -> Result<String, Refusal> {
    let tokens = &mut security_mut(map)?.tokens;
    let Some(at) = tokens.iter().position(|token| token.name == name) else {
        // The name is not repeated, because it may be a secret that was pasted by mistake.
        return refuse("no token has this name; `kvctl token list` shows the tokens");
    };
    let is_admin = |token: &TokenInfo| token.allows(Right::Admin, None) && !token.has_expired(wall_ms);
    let others = || tokens.iter().filter(|token| token.name != name && is_admin(token));
    let remedy = "create another first, with `kvctl token create NAME --grant admin`";
    if is_admin(&tokens[at]) && others().next().is_none() {
        return refuse(format!("token {name} is the last one that can administer the cluster; {remedy}"));
    }
    let is_lasting = |token: &TokenInfo| token.expires_ms.is_none();
    if is_admin(&tokens[at]) && is_lasting(&tokens[at]) && !others().any(is_lasting) && !force {
        return refuse(format!(
            "token {name} is the last administrator's token that does not expire; {remedy}, or pass --force"
        ));
    }
    tokens.remove(at);
    Ok(format!("token {name} was revoked"))
}
