//! The rule of `/readyz`, as a pure function. `docs/operate/health.md` gives the reasons for it.

use super::stores::StoreState;
use crate::watchdog::STALL_TIME;
use ringkv_shard::metrics::Gauges;

/// The reason of a node to which no client can connect.
pub const INVALID_CERTIFICATE: &str =
    "certificate: it has expired or is not valid yet; check the clock, or replace the files";

/// The stage of a node's life.
#[derive(Debug)]
pub enum Phase {
    /// The node has no cluster map yet.
    Joining,
    /// The map lists replicas on the node, and its stores have none yet.
    Starting,
    Running,
    Stopping,
    /// The node stops, because it may no longer take part in its cluster.
    Excluded(String),
}

/// Returns one line for each reason why the node does not serve. Each line starts with a fixed word and a colon.
pub fn problems(phase: &Phase, stores: &[StoreState], gauges: &Gauges) -> Vec<String> {
    let only = match phase {
        Phase::Joining => "joining: the node waits for a cluster; check --seeds, or run `kvctl cluster init`".into(),
        Phase::Stopping => "stopping: the node is shutting down".into(),
        Phase::Excluded(reason) => format!("excluded: {reason}"),
        Phase::Starting if stores.iter().all(|state| *state == StoreState::Serving) => {
            "recovering: the stores are creating their first replicas".into()
        }
        Phase::Starting | Phase::Running => {
            let mut problems: Vec<String> = stores.iter().enumerate().filter_map(store_problem).collect();
            // One shard without a leader is a problem of that shard. Clients still need this node for the others.
            if problems.is_empty() && gauges.voters > 0 && gauges.has_recent_leader == 0 {
                let line = "leaderless: none of the node's Raft replicas knows a leader; if this lasts, the node is \
                            cut off or a majority is down, so check the network and `kvctl status`";
                problems.push(line.into());
            }
            if problems.is_empty() && gauges.rebuilding > 0 {
                let line = "rebuilding: the node's replicas are catching up, or the cluster has yet to rebuild lost \
                            ones; see `kvctl status` and `kvctl moves`";
                problems.push(line.into());
            }
            return problems;
        }
    };
    vec![only]
}

fn store_problem((store, state): (usize, &StoreState)) -> Option<String> {
    let seconds = STALL_TIME.as_secs();
    let what = match state {
        StoreState::Serving => return None,
        StoreState::Recovering => "is opening its files and replaying its WAL".into(),
        StoreState::StalledCore => "is on a core that does not answer; check the CPU load and the disk".into(),
        StoreState::StalledDisk => format!("has waited {seconds} s for a WAL write; check the disk"),
        StoreState::Failed(error) => format!("has had a storage error: {error}; check the disk"),
        StoreState::Corrupt => "has corrupt files, and waits for the cluster to reset it; see `kvctl status`".into(),
        StoreState::Stopped => "has exited; the node's log has the cause".into(),
    };
    Some(format!("{}: store {store} {what}", state.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(phase: Phase, stores: &[StoreState], gauges: Gauges) -> Vec<String> {
        problems(&phase, stores, &gauges).iter().map(|line| line.split(':').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn only_the_loss_of_every_leader_makes_a_healthy_node_unready() {
        let running = |gauges| words(Phase::Running, &[StoreState::Serving], gauges);
        let degraded = Gauges { voters: 9, leaderless: 8, under_replicated: 1, disk_full: 1, ..Gauges::default() };
        assert!(running(Gauges { has_recent_leader: 1, ..degraded }).is_empty());
        assert!(running(Gauges::default()).is_empty(), "a node without replicas is ready");
        assert_eq!(running(Gauges { rebuilding: 1, ..Gauges::default() }), ["rebuilding"]);
        assert_eq!(running(degraded), ["leaderless"]);
        assert_eq!(words(Phase::Starting, &[StoreState::Serving], Gauges::default()), ["recovering"]);
    }

    #[test]
    fn each_store_and_each_phase_gives_its_reason() {
        use StoreState::*;
        let stores = [Serving, Recovering, StalledDisk, Failed("EIO".into()), Corrupt, Stopped];
        let of = |phase| words(phase, &stores, Gauges::default());
        assert_eq!(of(Phase::Running), StoreState::NAMES[1..]);
        let others = [Phase::Joining, Phase::Stopping, Phase::Excluded("removed".into())];
        assert_eq!(others.map(of), [["joining"], ["stopping"], ["excluded"]]);
    }
}
