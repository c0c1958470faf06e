//! The flags and keys of earlier versions. Each is refused with its replacement.

use crate::config::ConfigError;

const MEMBER: &str = "start every node with --seeds, and run `kvctl cluster init` once";
const NODE: &str = "the cluster assigns node IDs; use --name to name a node";
const CLUSTER: &str = "`kvctl cluster init` generates the cluster ID, and a node finds its cluster through --seeds";
const REPLICAS: &str = "use `kvctl cluster init --replicas N` or `kvctl keyspace alter`";
const SHARDS: &str = "use `kvctl cluster init --shards N`";
const KEYSPACE: &str = "use `kvctl cluster init` for the default keyspace, and `kvctl keyspace create` for others";
const MEMORY: &str = "set the node's budget with `memory = \"4GiB\"`; the memtable and WAL sizes are now in `[store]`";

// The flags are parsed, because clap would otherwise report them without a remedy.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct RetiredFlags {
    #[arg(long, hide = true)]
    member: Vec<String>,
    #[arg(long, hide = true)]
    node_id: Vec<String>,
    #[arg(long, hide = true)]
    cluster: Vec<String>,
    #[arg(long, hide = true)]
    replicas: Vec<String>,
    #[arg(long, hide = true)]
    shard_bits: Vec<String>,
}

impl RetiredFlags {
    /// Fails if any of the flags was given.
    pub(super) fn reject(&self) -> Result<(), ConfigError> {
        let flags = [
            ("--member", &self.member, MEMBER),
            ("--node-id", &self.node_id, NODE),
            ("--cluster", &self.cluster, CLUSTER),
            ("--replicas", &self.replicas, REPLICAS),
            ("--shard-bits", &self.shard_bits, SHARDS),
        ];
        match flags.into_iter().find(|(_, values, _)| !values.is_empty()) {
            Some((flag, _, remedy)) => Err(ConfigError(format!("{flag} no longer exists: {remedy}"))),
            None => Ok(()),
        }
    }
}

/// Fails if the top level of a configuration file has a retired key.
pub(super) fn reject_keys(file: &toml::Table) -> Result<(), ConfigError> {
    if file.get("memory").is_some_and(toml::Value::is_table) {
        return Err(ConfigError(format!("the table `[memory]` no longer exists: {MEMORY}")));
    }
    let keys = [("member", MEMBER), ("node", NODE), ("cluster", CLUSTER), ("pool", KEYSPACE), ("keyspace", KEYSPACE)];
    match keys.into_iter().find(|(key, _)| file.contains_key(*key)) {
        Some((key, remedy)) => Err(ConfigError(format!("the key `{key}` no longer exists: {remedy}"))),
        None => Ok(()),
    }
}
