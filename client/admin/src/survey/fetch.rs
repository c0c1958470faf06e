//! Fetches the reports of many stores.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_net::admin::StatusConnection;
use ringkv_wire::msg::client::StatusRequest;
use ringkv_wire::store_status::GossipState;
use tokio::time::Instant;

use crate::admin::fan_out::ask_all;
use crate::health::SILENT_MS_MAX;
use crate::overview::is_large;
use crate::{Admin, AdminError, ClusterMap, NoStatus, NodeId, Replies, StoreId, parse_status};

/// The most further attempts for the stores that have not answered, although others see them running.
const RETRIES_MAX: usize = 3;

/// The stores of which whole reports are wanted.
#[derive(Clone, Copy)]
pub(super) enum Whole<'a> {
    All,
    Of(&'a [NodeId]),
}

type Requests = BTreeMap<StoreId, StatusRequest>;

impl Admin {
    /// Fetches the whole reports of some `stores` of `map` concurrently, in at most one attempt each.
    pub async fn statuses(&self, map: &ClusterMap, stores: Vec<StoreId>) -> Replies {
        self.fetch(map, &requests(&stores, Whole::All)).await
    }

    /// Like [`Admin::statuses`], for short reports. Only the first store of each node reports `gossip` and `host`.
    pub async fn short_statuses(&self, map: &ClusterMap, stores: Vec<StoreId>) -> Replies {
        self.fetch(map, &requests(&stores, Whole::Of(&[]))).await
    }

    /// Fetches the reports of a survey. If any store of a node answers, one of them describes the node.
    pub(super) async fn reports(&self, map: &ClusterMap, stores: Vec<StoreId>, whole: Whole<'_>) -> Replies {
        let first = requests(&stores, whole);
        let mut replies = self.fetch(map, &first).await;
        if is_large(map) {
            self.retry(map, &first, &mut replies).await;
        }
        let mut substitutes = self.fetch(map, &substitutes(&first, &replies)).await;
        replies.append(&mut substitutes);
        replies
    }

    /// Repeats failed requests while that helps. Of thousands, some fail only because either machine is busy.
    async fn retry(&self, map: &ClusterMap, first: &Requests, replies: &mut Replies) {
        let dialer = self.dialer.clone().with_handshake_timeout(self.store_timeout);
        let patient = Admin { dialer, ..self.clone() };
        for _ in 0..RETRIES_MAX {
            let mut later = patient.fetch(map, &worth_repeating(first, replies)).await;
            let has_helped = later.values().any(Result::is_ok);
            replies.append(&mut later);
            if !has_helped {
                return;
            }
        }
    }

    async fn fetch(&self, map: &ClusterMap, requests: &Requests) -> Replies {
        let ask = |store: StoreId| async move {
            let json = self.status_json(map, store, requests[&store]).await?;
            Ok::<_, String>(parse_status(&json))
        };
        let stores = Vec::from_iter(requests.keys().copied());
        let results = ask_all(stores, ask).await.into_iter();
        results.map(|(store, it)| (store, it.unwrap_or_else(|cause| Err(NoStatus::NoAnswer(cause))))).collect()
    }

    /// Fetches one `part` of a store's status. The error is the cause.
    pub(crate) async fn status_json(
        &self,
        map: &ClusterMap,
        store: StoreId,
        part: StatusRequest,
    ) -> Result<String, String> {
        // The time limit of `ask_store` ends first, so that all timeouts have the same message.
        let deadline = Instant::now() + self.store_timeout * 2;
        let fetch = |to| async move {
            let dialer = self.dialer_to(map, store.node);
            let connection = StatusConnection::open(&dialer, to, map.cluster, store, deadline).await?;
            Ok::<_, AdminError>(connection.fetch(part, deadline).await?.0)
        };
        self.ask_store(map, store, fetch).await
    }
}

fn requests(stores: &[StoreId], whole: Whole<'_>) -> Requests {
    let mut described = BTreeSet::new();
    let mut request = |node: NodeId| match whole {
        Whole::All => StatusRequest::Report,
        Whole::Of(nodes) if nodes.contains(&node) => StatusRequest::Report,
        Whole::Of(_) if described.insert(node) => StatusRequest::ShortWithNode,
        Whole::Of(_) => StatusRequest::Short,
    };
    stores.iter().map(|&store| (store, request(store.node))).collect()
}

/// Returns a request to an answering store of each node whose describing store has not answered.
fn substitutes(first: &Requests, replies: &Replies) -> Requests {
    let failed = first.iter().filter(|&(store, &part)| part == StatusRequest::ShortWithNode && replies[store].is_err());
    let mut lacking = BTreeSet::from_iter(failed.map(|(store, _)| store.node));
    let chosen = replies.iter().filter(|(store, reply)| reply.is_ok() && lacking.remove(&store.node));
    chosen.map(|(&store, _)| (store, StatusRequest::ShortWithNode)).collect()
}

/// Returns the unanswered requests to the nodes that any report shows as running, or all if there is no report.
fn worth_repeating(first: &Requests, replies: &Replies) -> Requests {
    let mut unanswered = first.clone();
    unanswered.retain(|store, _| matches!(replies[store], Err(NoStatus::NoAnswer(_))));
    if !unanswered.is_empty() {
        let running = running_nodes(replies);
        unanswered.retain(|store, _| running.is_empty() || running.contains(&store.node));
    }
    unanswered
}

fn running_nodes(replies: &Replies) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    for status in replies.values().flatten() {
        nodes.insert(status.node);
        let members = status.gossip.iter().flat_map(|view| &view.nodes);
        nodes.extend(members.filter(|member| member.state == GossipState::Alive).map(|member| member.node));
        for replica in &status.shards {
            let heard = replica.followers.iter().filter(|view| view.silent_ms <= SILENT_MS_MAX);
            nodes.extend(heard.map(|view| view.store).chain(replica.leader).map(|store| store.node));
        }
    }
    nodes
}
