//! The demo's settings for a cluster of `kvnode` child processes.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use ringkv_testbed::{Cluster, SpawnOptions};

use super::DemoArgs;
use crate::ClusterArgs;

/// Plans the nodes in `dir`, and starts none. The first nodes get the `names`.
pub fn plan(args: &DemoArgs, dir: &Path, names: &[&str]) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::new(kvnode_path()?, dir.to_owned(), args.nodes)?;
    cluster.set_flag("--io-backend", args.io_backend.name());
    // With `--ui`, the nodes outlive Ctrl-C, so that the checker can read its writes once more.
    cluster.options = SpawnOptions { ignores_terminal: args.keep || args.ui, outlives_parent: args.keep, cpu: None };
    let mut names = names.iter().copied();
    (1..=args.nodes).for_each(|number| set_name(&mut cluster, number.into(), names.next()));
    Ok(cluster)
}

/// Plans one more node, and returns its number.
pub fn add(cluster: &mut Cluster, name: Option<&str>) -> anyhow::Result<u32> {
    let number = cluster.add()?;
    set_name(cluster, number, name);
    Ok(number)
}

/// Names a node's directory after its port, and also the node unless it has a `name`. The node's number could be
/// mistaken for its ID, which the cluster assigns.
fn set_name(cluster: &mut Cluster, number: u32, name: Option<&str>) {
    let node = cluster.node_mut(number);
    let by_port = format!("node-{}", node.address.port());
    node.data_dir.set_file_name(&by_port);
    node.name = name.map_or(by_port, str::to_owned);
}

/// Returns the arguments with which kvctl's other commands reach `cluster`.
pub fn args(cluster: &Cluster) -> ClusterArgs {
    let seeds = cluster.addresses().iter().map(ToString::to_string).collect();
    // The demo's cluster is unsecured, whatever credential the environment has.
    ClusterArgs { seeds, timeout_ms: None, json: false, credential_file: None, credential: None.into() }
}

/// Returns the I/O backend that the first node selected, parsed from its startup log line.
pub fn io_backend(cluster: &Cluster) -> String {
    let log = cluster.nodes().first().map(|node| cluster.log(node.number)).unwrap_or_default();
    let word = log.split("; I/O backend ").nth(1).and_then(|rest| rest.split([' ', '\n', ';']).next());
    word.unwrap_or("unknown").to_owned()
}

/// Returns the path of `kvnode`, which must be in the same directory as this executable.
fn kvnode_path() -> anyhow::Result<PathBuf> {
    let exe = std::env::current_exe().context("cannot find the path of the kvctl executable")?;
    let program = exe.with_file_name("kvnode");
    if !program.is_file() {
        bail!("{} not found; build it with `cargo build --release -p kvnode`", program.display());
    }
    Ok(program)
}
