//! The last checks of a run with eventual keyspaces.

use super::{MS, Simulation};
use crate::checker::eventual::{audit, find_divergence};
use crate::workload::Caller;
use crate::workload::client::LONG_ATTEMPT_TIMEOUT_MS;
use crate::world::admin::AdminClient;
use crate::world::cluster::Cluster;
use bytes::Bytes;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::msg::admin::Command;
use std::cell::Cell;
use std::rc::Rc;

/// Time that a settled cluster has to deliver its hints, to converge and to purge its tombstones.
const CONVERGE_TIMEOUT_NS: u64 = 60_000 * MS;
/// Time for the audit, and for the final reads and writes.
const CALLS_TIMEOUT_NS: u64 = 60_000 * MS;
const POLL_NS: u64 = 250 * MS;

impl Simulation {
    /// Starts to remove the wiped nodes for which quorums wait, as `kvctl status` advises.
    pub(super) fn follow_advice_on_wiped_owners(&self) {
        let cluster = &self.cluster;
        let host = cluster.tool_host(cluster.net.add_machine(), self.harness_group);
        let admin = AdminClient::new(host, cluster.seeds());
        cluster.exec.spawn(self.harness_group, remove_wiped_owners(cluster.clone(), admin));
    }

    /// Checks that the owners converge without any read, that no write is lost, and that all owners then serve.
    pub(super) fn check_eventual(&self) -> bool {
        let cluster = self.cluster.clone();
        let exec = &self.cluster.exec;
        let Some(plan) = &self.cluster.plan.eventual else { return true };
        // A client that is still waiting or retrying would write during the audit.
        (0..cluster.plan.workload.clients).for_each(|n| self.clients.kill(n));
        let find_missing = || Resolve::ALL.into_iter().find(|it| cluster.map().keyspace(&it.to_string()).is_none());
        let find_problem = || match find_missing() {
            Some(resolve) => Some(format!("the keyspace {resolve} cannot be created")),
            None => find_divergence(&cluster).or_else(|| find_past_owners(&cluster)),
        };
        self.follow_advice_on_wiped_owners();
        if !self.expect_by(exec.now_ns() + CONVERGE_TIMEOUT_NS, POLL_NS, find_problem) {
            return false;
        }
        let caller = self.clients.new_caller(cluster.net.add_machine(), Some(LONG_ATTEMPT_TIMEOUT_MS));
        let finished = Rc::new(Cell::new(false));
        let keys = plan.keys;
        let done = finished.clone();
        exec.spawn(self.harness_group, async move {
            audit(cluster.clone()).await;
            for resolve in Resolve::ALL {
                if let Err(problem) = use_keyspace(&cluster, &caller, resolve, keys).await {
                    cluster.checker.report_violation(format!("Eventual unavailability: keyspace {resolve}: {problem}"));
                }
            }
            done.set(true);
        });
        let find_problem = || (!finished.get()).then(|| "the final eventual calls timed out".to_owned());
        self.expect_by(exec.now_ns() + CALLS_TIMEOUT_NS, 0, find_problem)
    }
}

/// Only the operator knows that a silent node is wiped.
async fn remove_wiped_owners(cluster: Rc<Cluster>, admin: AdminClient) {
    let find_wiped = || {
        let map = cluster.map();
        let past = map.owner_histories.values().flat_map(|history| &history.past);
        let mut nodes = past.flat_map(|past| &past.members).map(|member| member.store.node);
        nodes.find(|&node| map.node(node).is_some() && cluster.index_of(node).is_none())
    };
    while let Some(node) = find_wiped() {
        drop(admin.call(Command::ForceRemove(node)).await);
        cluster.exec.sleep(POLL_NS).await;
    }
}

/// Describes a shard whose quorums still depend on earlier owners. A damaged replica pulls nothing, and may keep those.
fn find_past_owners(cluster: &Cluster) -> Option<String> {
    let map = cluster.map();
    let (shard, history) = map.owner_histories.iter().find(|(_, history)| !history.past.is_empty())?;
    let is_intact = !cluster.nodes.iter().any(|node| node.is_corrupt());
    is_intact.then(|| format!("Eventual unavailability: {shard} still has {history:?}"))
}

/// Reads all keys of a keyspace from all their owners, and writes another key to all its owners.
async fn use_keyspace(cluster: &Cluster, caller: &Caller, resolve: Resolve, keys: u64) -> Result<(), String> {
    let map = cluster.map();
    let keyspace = map.keyspace(&resolve.to_string()).ok_or("it does not exist")?;
    let owners = map.pool(keyspace.pool).map_or(1, |pool| map.wanted_replicas(pool));
    // A read may find a corrupt table, whose replica then leaves.
    let quorum = if cluster.nodes.iter().any(|node| node.is_corrupt()) { 1 } else { owners };
    let key = |name: &str| caller.eventual(keyspace.id, name).r(quorum).w(quorum).strict();
    let keys: Vec<_> = (0..keys).map(|n| key(&format!("k{n}"))).collect();
    let reads = futures_util::future::try_join_all(keys.iter().map(|key| key.get())).await;
    reads.map_err(|error| format!("a read fails: {error}"))?;
    let update = match resolve {
        Resolve::Siblings => Update::Replace(Some(Bytes::new()), Context::none()),
        Resolve::Lww => Update::Assign(Some(Bytes::new())),
        Resolve::Set => Update::Add(Bytes::from("last")),
        Resolve::Counter => Update::Increment(1),
    };
    match key("last").update(update).await.map_err(|error| format!("a write fails: {error}"))?.copies {
        copies if copies < quorum => Err(format!("a write gets {copies} of {quorum} copies")),
        _ => Ok(()),
    }
}
