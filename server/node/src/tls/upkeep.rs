//! The background tasks of a secured node: renewal, warnings of expiries, and the replacement of shared secrets.

use super::{NAMED_TOKENS_MAX, REFRESH_INTERVAL, REPLACED, Source, Tls, now};
use crate::cluster::SharedMap;
use ringkv_net::{admin, unique_id};
use ringkv_pki::{ServerFiles, Trust};
use ringkv_wire::address::Address;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::store_status::host::Expiries;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

/// The time that each node leaves to those with lower IDs before it proposes new secrets, and the most such delays.
const PROPOSAL_DELAY: Duration = Duration::from_millis(500);
const PROPOSAL_DELAYS_MAX: usize = 8;
/// The time limit of a proposal.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

impl Tls {
    /// Starts the task that renews the node's certificate or reloads the operator's files, and warns of expiries.
    pub fn start_refreshing(&self, runtime: &Handle) {
        let tls = self.clone();
        runtime.spawn(async move {
            let mut logged = BTreeSet::new();
            loop {
                sleep(REFRESH_INTERVAL).await;
                let refreshed = tls.refresh(now());
                tls.state().refusal = refreshed.as_ref().err().map(ToString::to_string);
                match refreshed {
                    Ok(true) => tracing::info!("{REPLACED}"),
                    Ok(false) => {}
                    Err(e) => tracing::warn!("the node keeps its earlier certificate: {e}"),
                }
                // The text changes with the number of days that are left, so each warning appears once per day.
                let warnings = tls.warnings(now()[1]);
                warnings.difference(&logged).for_each(|warning| tracing::warn!("{warning}"));
                logged = warnings;
            }
        });
    }

    /// Describes what expires soon after `now_s`.
    fn warnings(&self, now_s: u64) -> BTreeSet<String> {
        let state = self.state();
        let is_near = |expiry_s: u64| (now_s..now_s + Expiries::WARNING_S).contains(&expiry_s);
        let tokens = state.token_expiries.iter().filter(|(expiry_s, _)| is_near(*expiry_s)).take(NAMED_TOKENS_MAX);
        let tokens =
            tokens.map(|(expiry_s, name)| (*expiry_s, format!("token {name}"), "create another, and deliver it"));
        let certificates = [
            (state.loaded.node_expiry_s, format!("the certificate {}", state.loaded.expiring()), "replace tls.crt"),
            (
                state.loaded.ca_expiry_s,
                "a CA".into(),
                "renew it in ca.crt, or run `kvctl tls rotate` for the cluster's own",
            ),
        ];
        let describe = |(expiry_s, what, remedy): (u64, String, _)| {
            format!("{what} expires in less than {} h; {remedy}", ((expiry_s - now_s) / 86_400 + 1) * 24)
        };
        certificates.into_iter().filter(|(expiry_s, ..)| is_near(*expiry_s)).chain(tokens).map(describe).collect()
    }

    /// Starts the tasks that call [`Tls::adopt`] for each later map, and that propose new secrets through the node's
    /// `own` address when a map asks for them.
    pub fn start_following(&self, runtime: &Handle, map: &SharedMap, own: Address) {
        let tls = self.clone();
        let mut maps = map.subscribe();
        runtime.spawn(async move {
            while maps.changed().await.is_ok() {
                let map = maps.borrow_and_update().clone();
                if let Err(e) = tls.adopt(&map) {
                    tracing::error!("the node keeps its earlier keys: {e}");
                }
            }
        });
        runtime.spawn(self.clone().propose_changes(map.clone(), own));
    }

    /// Any node may propose. The meta leader accepts one proposal per revision, so the delays only save work.
    async fn propose_changes(self, map: SharedMap, own: Address) {
        let dialer = Tls::dialer(Some(&self));
        let seeds = [own];
        let id = map.membership().node;
        let mut maps = map.subscribe();
        loop {
            if self.next_command(&map.get()).is_some() {
                let earlier = map.get().nodes.iter().filter(|it| it.id < id && !it.state.is_absent()).count();
                sleep(PROPOSAL_DELAY * earlier.min(PROPOSAL_DELAYS_MAX) as u32).await;
                if let Some(command) = self.next_command(&map.get())
                    && let Err(e) = admin::call(&dialer, &seeds, unique_id(), command, COMMAND_TIMEOUT).await
                {
                    tracing::debug!("the cluster has not taken this node's new secrets: {e}");
                }
            }
            // The operator's files may change without a new map.
            let _ = timeout(REFRESH_INTERVAL, maps.changed()).await;
        }
    }

    fn next_command(&self, map: &ClusterMap) -> Option<Command> {
        // The cluster takes commands only from a node whose key it lists.
        map.nodes.iter().find(|node| node.key == Some(self.member().key()))?;
        let security = map.security.as_ref()?;
        let files = match &self.0.source {
            Source::Files(dir) if security.rotation.is_some() => ServerFiles::read(dir).ok(),
            _ => None,
        };
        let has_returned_ca = self.state().has_unrecorded_return(security);
        let command = Trust::next_command(security, &self.bundle(), files.as_ref(), has_returned_ca, now()[0]);
        command.inspect_err(|e| tracing::error!("cannot replace the cluster's secrets: {e}")).ok()?
    }
}
