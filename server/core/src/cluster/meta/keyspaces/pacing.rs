//! Paces the commands of the administrators of single keyspaces, with one token bucket for each of their tokens.
//!
//! Every command makes all stores save a map, suspends the planner for one round, and invalidates the earlier tickets
//! of all senders. A drop also makes the stores rewrite tables, and a creation uses up an ID.

use super::Refusal;
use crate::access::required_grant;
use ringkv_wire::access::{Right, TokenHash};
use ringkv_wire::ids::Now;
use ringkv_wire::limits::GRANTS_MAX;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;

/// The time in which a token earns one command, ns.
const INTERVAL_NS: u64 = 2_000_000_000;
/// The commands that a token may send at once: one for each keyspace that it can name.
const BURST: u64 = GRANTS_MAX as u64;

/// The time at which the bucket of each token is full again, boot ns.
#[derive(Debug, Default)]
pub struct Pacing(BTreeMap<TokenHash, u64>);

impl Pacing {
    /// Admits an attempt of `command` by the holder of `token`. Only one that `has_ticket` can take effect, and counts.
    pub fn admit(
        &mut self,
        map: &ClusterMap,
        now: Now,
        token: Option<TokenHash>,
        (command, has_ticket): (&Command, bool),
    ) -> Result<(), Refusal> {
        let sender = token.and_then(|hash| map.security.as_ref()?.token(&hash));
        let is_tenant = sender.is_some_and(|token| !token.allows(Right::Admin, None));
        let Some(hash) = token.filter(|_| is_tenant && required_grant(command).keyspace.is_some()) else {
            return Ok(());
        };
        self.0.retain(|_, full_ns| *full_ns > now.boot_ns);
        let full_ns = self.0.entry(hash).or_insert(now.boot_ns);
        if *full_ns > now.boot_ns + (BURST - 1) * INTERVAL_NS {
            return Err(Refusal::NotYet(format!(
                "a token for single keyspaces may send {BURST} commands at once, and then one every 2 s; send fewer"
            )));
        }
        *full_ns += if has_ticket { INTERVAL_NS } else { 0 };
        Ok(())
    }
}
