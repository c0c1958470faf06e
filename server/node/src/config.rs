//! Node configuration: an optional TOML file, overridden by command-line flags and then validated.

mod file;
mod flags;
mod parse;

pub use file::PoolConfig;
pub use flags::Flags;

use ringkv_core::gossip;
use ringkv_shard::config::StoreLimits;
use ringkv_wire::address::Address;
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::ring::shard_count::SHARD_BITS_MAX;
use ringkv_wire::ring::topology::{KeyspaceInfo, Member};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Maximum length of a keyspace or rack name. The cluster map's encoding sets this limit.
const NAME_BYTES_MAX: usize = 255;
/// Maximum number of stores of one node.
const STORES_MAX: u16 = 1024;
/// The defaults of a node without members and seeds. A member of a larger cluster must state these settings.
const STANDALONE_NODE: u32 = 1;
const STANDALONE_LISTEN: &str = "127.0.0.1:7400";
const STANDALONE_DATA_DIR: &str = "ringkv-data";

/// An invalid configuration, with a message for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

/// The I/O backend that the configuration requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IoBackendChoice {
    /// Uses glommio if it works on this machine, and epoll otherwise.
    #[default]
    Auto,
    /// Uses glommio (io_uring), and fails to start if it is unavailable.
    Glommio,
    /// Uses epoll and blocking file I/O on helper threads.
    Epoll,
}

/// The core threads to start, as a count or as a list of CPUs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cores {
    /// This number of threads, from 1 to 1024.
    Count(usize),
    /// One thread on each of these CPUs.
    Cpus(Vec<usize>),
}

/// The policy for pinning core threads to CPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Pin {
    /// Pins the threads if there is an allowed CPU for each.
    #[default]
    Auto,
    /// Does not pin the threads.
    None,
    /// Pins the threads to these CPUs, in order.
    Cpus(Vec<usize>),
}

/// A node's validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The directory that holds all of the node's files.
    pub data_dir: PathBuf,
    /// The ID of this node, at least 1.
    pub node: NodeId,
    /// The local IP address and port to bind. All stores share this port.
    pub listen: SocketAddr,
    /// The address at which others reach this node. If `None`, the member entry or else `listen` gives it.
    pub advertise: Option<Address>,
    /// The address at which clients reach this node, if it differs from the one for other nodes.
    pub advertise_client: Option<Address>,
    /// The number of stores. It is fixed at the first boot; if `None`, the member entry or the data directory sets it.
    pub stores: Option<u16>,
    /// The core threads. `None` means one per allowed CPU.
    pub cores: Option<Cores>,
    /// The CPU pinning policy.
    pub pin: Pin,
    /// How long an idle core busy-polls before it sleeps.
    pub spin: Duration,
    /// The requested I/O backend.
    pub io_backend: IoBackendChoice,
    /// The nodes to fetch the cluster map from if `members` is empty.
    pub seeds: Vec<Address>,
    /// Whether the node may listen on a non-loopback address, although traffic is not encrypted.
    pub insecure: bool,
    /// Whether the node shuts down when standard input closes.
    pub exit_on_stdin_close: bool,
    /// The cluster ID. If `None`, it comes from a seed or the data directory, or is generated at the first boot.
    pub cluster: Option<ClusterId>,
    /// All members, including this node. If empty, the node uses its seeds or runs standalone.
    pub members: Vec<Member>,
    /// The keyspaces; never empty.
    pub keyspaces: Vec<KeyspaceInfo>,
    /// The pools; never empty.
    pub pools: Vec<PoolConfig>,
    /// Memory and file sizes of each store.
    pub store_limits: StoreLimits,
    /// The gossip interval and fan-out.
    pub gossip: gossip::Settings,
}

impl Config {
    /// Reads the file named by `flags.config`, if any, applies the flags on top, and validates the result.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, or if a setting is missing or invalid.
    pub fn load(flags: Flags) -> Result<Config, ConfigError> {
        let file = match &flags.config {
            Some(path) => file::ConfigFile::read(path)?,
            None => file::ConfigFile::default(),
        };
        let config = apply_flags(flags, file)?;
        config.validate()?;
        Ok(config)
    }

    fn validate(&self) -> Result<(), ConfigError> {
        let invalid = |message: String| Err(ConfigError(message));
        if self.node.0 == 0 {
            return invalid("the node id must be at least 1".into());
        }
        self.validate_addresses()?;
        if self.members.iter().any(|m| m.id.0 == 0) {
            return invalid("a member's id must be at least 1".into());
        }
        let mut store_counts = self.members.iter().map(|m| m.stores).chain(self.stores);
        if let Some(stores) = store_counts.find(|stores| !(1..=STORES_MAX).contains(stores)) {
            return invalid(format!("a node must have 1 to {STORES_MAX} stores, not {stores}"));
        }
        if !self.members.is_empty() {
            if self.cluster.is_none() {
                return invalid("a member list needs a cluster id: 32 hex digits, the same on every member".into());
            }
            if self.members.iter().all(|m| m.id != self.node) {
                return invalid(format!("node {} is not among the members", self.node.0));
            }
        }
        check_unique("member", self.members.iter().map(|m| m.id.0))?;
        check_unique("pool", self.pools.iter().map(|p| u32::from(p.id)))?;
        check_unique("keyspace", self.keyspaces.iter().map(|k| k.id.0))?;
        // Clients look a keyspace up by name, so a second keyspace of that name could hide the keys of the first.
        check_unique("keyspace name", self.keyspaces.iter().map(|k| &k.name))?;
        for pool in &self.pools {
            if pool.replicas == 0 || pool.shard_bits > Some(SHARD_BITS_MAX) {
                return invalid(format!("pool {}: replicas must be at least 1 and shard_bits at most 16", pool.id));
            }
        }
        for keyspace in &self.keyspaces {
            if keyspace.id.0 == 0 || self.pools.iter().all(|p| p.id != keyspace.pool) {
                return invalid(format!("keyspace {}: id must be at least 1 and its pool must exist", keyspace.name));
            }
        }
        let names = self.keyspaces.iter().map(|keyspace| &keyspace.name).chain(self.members.iter().map(|m| &m.rack));
        if let Some(long) = names.into_iter().find(|name| name.len() > NAME_BYTES_MAX) {
            return invalid(format!("name {long:?} is too long: at most {NAME_BYTES_MAX} bytes are allowed"));
        }
        if self.store_limits.segment_bytes < 4 << 20 {
            return invalid("memory.segment_mib must be at least 4".into());
        }
        if self.store_limits.session_bytes == 0 {
            return invalid("memory.session_mib must be at least 1: every write needs a session entry".into());
        }
        self.gossip.validate().map_err(|e| ConfigError(e.to_string()))
    }

    fn validate_addresses(&self) -> Result<(), ConfigError> {
        let (listen, invalid) = (self.listen, |message: String| Err(ConfigError(message)));
        if !self.insecure && !listen.ip().is_loopback() {
            return invalid(format!(
                "refusing to listen on {listen}: there is no encryption or authentication, so any client that can \
                 connect can read and write; listen on 127.0.0.1 or pass --insecure"
            ));
        }
        if listen.port() == 0 {
            return invalid("listen needs a port other than 0, so that clients and peers can find the node".into());
        }
        let is_standalone = self.members.is_empty() && self.seeds.is_empty();
        if is_standalone && self.advertise.is_none() && Address::from(listen).is_wildcard() {
            return invalid(format!(
                "clients cannot connect to the wildcard address {listen}; pass --advertise HOST:PORT with the address \
                 at which they reach this node"
            ));
        }
        let of_members = self.members.iter().flat_map(|m| std::iter::once(&m.address).chain(&m.client_address));
        match of_members.chain(&self.advertise).chain(&self.advertise_client).find(|address| address.is_wildcard()) {
            Some(wildcard) => invalid(format!(
                "cannot advertise {wildcard}: only listen may be a wildcard; use the name or IP address at which \
                 others reach the node"
            )),
            None => Ok(()),
        }
    }
}

fn check_unique<T: Ord + std::fmt::Display>(what: &str, ids: impl Iterator<Item = T>) -> Result<(), ConfigError> {
    let mut ids: Vec<T> = ids.collect();
    ids.sort_unstable();
    match ids.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(ConfigError(format!("{what} {} is listed twice", pair[0]))),
        None => Ok(()),
    }
}

fn required<T>(flag: &str, value: Option<T>, default: Option<T>) -> Result<T, ConfigError> {
    let missing = || ConfigError(format!("{flag} is missing: pass --{flag} or set it in the --config file"));
    value.or(default).ok_or_else(missing)
}

/// Merges the flags over the file and fills in defaults. A list given by flags replaces the file's list.
fn apply_flags(flags: Flags, file: file::ConfigFile) -> Result<Config, ConfigError> {
    let text = |flag: Option<String>, in_file: Option<String>| flag.or(in_file);
    let seeds = if flags.seeds.is_empty() { file.seeds } else { flags.seeds };
    let members = match flags.member.is_empty() {
        false => flags.member.iter().map(|m| parse::member(m)).collect::<Result<Vec<_>, _>>()?,
        true => file.member.into_iter().map(file::MemberEntry::resolve).collect::<Result<Vec<_>, _>>()?,
    };
    let standalone = members.is_empty() && seeds.is_empty();
    let default_listen = standalone.then(|| STANDALONE_LISTEN.to_owned());
    let mut pools = file.pool;
    if pools.is_empty() {
        pools.push(PoolConfig { id: 1, replicas: 3, shard_bits: None });
    }
    if let Some(replicas) = flags.replicas {
        pools[0].replicas = replicas;
    }
    if let Some(shard_bits) = flags.shard_bits {
        pools[0].shard_bits = Some(shard_bits);
    }
    let mut keyspaces = file.keyspace.into_iter().map(file::KeyspaceEntry::resolve).collect::<Result<Vec<_>, _>>()?;
    if keyspaces.is_empty() {
        keyspaces.push(file::default_keyspace(pools[0].id));
    }
    Ok(Config {
        data_dir: required(
            "data-dir",
            flags.data_dir.or(file.data_dir),
            standalone.then(|| STANDALONE_DATA_DIR.into()),
        )?,
        node: NodeId(required("node-id", flags.node_id.or(file.node), standalone.then_some(STANDALONE_NODE))?),
        listen: parse::listen(&required("listen", text(flags.listen, file.listen), default_listen)?)?,
        advertise: text(flags.advertise, file.advertise).map(|a| parse::address("advertise", &a)).transpose()?,
        advertise_client: text(flags.advertise_client, file.advertise_client)
            .map(|a| parse::address("advertise-client", &a))
            .transpose()?,
        stores: flags.stores.or(file.stores),
        cores: match (text(flags.cores, None), file.cores) {
            (Some(flag), _) => Some(parse::cores(&flag)?),
            (None, Some(entry)) => Some(entry.resolve()?),
            (None, None) => None,
        },
        pin: text(flags.pin, file.pin).map_or(Ok(Pin::Auto), |p| parse::pin(&p))?,
        spin: Duration::from_micros(flags.spin_us.or(file.spin_us).unwrap_or(0)),
        io_backend: text(flags.io_backend, file.io_backend)
            .map_or(Ok(IoBackendChoice::Auto), |b| parse::io_backend(&b))?,
        seeds: seeds.iter().map(|seed| parse::address("seeds", seed)).collect::<Result<_, _>>()?,
        insecure: flags.insecure || file.insecure,
        exit_on_stdin_close: flags.exit_on_stdin_close,
        cluster: text(flags.cluster, file.cluster).map(|c| parse::cluster(&c)).transpose()?,
        members,
        keyspaces,
        pools,
        store_limits: file.tables.apply(file.memory.resolve()),
        gossip: file.gossip.resolve(),
    })
}

#[cfg(test)]
mod tests;
