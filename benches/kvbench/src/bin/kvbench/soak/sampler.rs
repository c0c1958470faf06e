//! Measures the nodes of a soak run at regular intervals.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use ringkv_admin::{Admin, Survey};
use ringkv_testbed::{Cluster, Node, used_bytes};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::load::Load;

/// The number of samples in a run, unless they would be closer than [`INTERVAL_MIN`].
const SAMPLES: u32 = 180;
const INTERVAL_MIN: Duration = Duration::from_millis(250);

/// The work of all nodes since their first start.
#[derive(Clone, Copy, Default, Serialize)]
pub struct Work {
    pub cpu_s: f64,
    pub flushed_bytes: u64,
    pub compacted_bytes: u64,
}

/// The resources of one node.
#[derive(Serialize)]
pub struct NodeSample {
    /// The most sorted runs in one tree.
    pub sorted_runs: u64,
    pub disk_bytes: u64,
    pub resident_bytes: u64,
    pub descriptors: usize,
}

/// The state of the run at one time.
#[derive(Serialize)]
pub struct Sample {
    pub elapsed_s: f64,
    /// The keys that were read or written so far.
    pub keys: u64,
    pub work: Work,
    /// The nodes that have answered, by name.
    pub nodes: BTreeMap<String, NodeSample>,
}

/// Adds to `samples` until it is cancelled. Fails if a node exits.
pub async fn run(
    (cluster, mut admin): (&RefCell<Cluster>, Admin),
    load: &Load,
    (start, duration): (Instant, Duration),
    samples: &mut Vec<Sample>,
) -> anyhow::Result<!> {
    // The work of a killed process still counts.
    let mut by_process = BTreeMap::new();
    loop {
        let pids = Vec::from_iter(cluster.borrow().nodes().iter().map(Node::pid));
        let survey = admin.survey_in_full(&[]).await?;
        let mut nodes = BTreeMap::new();
        cluster.borrow_mut().check_running()?;
        for node in cluster.borrow().running().filter(|node| pids.contains(&node.pid())) {
            if let Some((sample, work)) = measure(node, &survey) {
                nodes.insert(node.name.clone(), sample);
                by_process.insert(node.pid(), work);
            }
        }
        let work = by_process.values().fold(Work::default(), |sum, work| Work {
            cpu_s: sum.cpu_s + work.cpu_s,
            flushed_bytes: sum.flushed_bytes + work.flushed_bytes,
            compacted_bytes: sum.compacted_bytes + work.compacted_bytes,
        });
        samples.push(Sample { elapsed_s: start.elapsed().as_secs_f64(), keys: load.completed_keys.get(), work, nodes });
        sleep((duration / SAMPLES).max(INTERVAL_MIN)).await;
    }
}

fn measure(node: &Node, survey: &Survey) -> Option<(NodeSample, Work)> {
    let process = node.process()?;
    let info = survey.map.nodes.iter().find(|info| info.name == node.name)?;
    let statuses: Vec<_> = info.store_ids().map(|store| survey.status(store)).collect::<Option<_>>()?;
    let engine = |name: &'static str| statuses.iter().filter_map(move |status| status.engine.get(name).copied());
    let sample = NodeSample {
        sorted_runs: engine("runs_max").max()?,
        disk_bytes: used_bytes(&node.data_dir),
        resident_bytes: process.memory_kib("VmRSS").ok()? << 10,
        descriptors: std::fs::read_dir(format!("/proc/{}/fd", process.pid())).ok()?.count(),
    };
    let [flushed_bytes, compacted_bytes] = ["flushed_bytes", "compacted_bytes"].map(|name| engine(name).sum());
    Some((sample, Work { cpu_s: process.cpu_seconds().ok()?, flushed_bytes, compacted_bytes }))
}
