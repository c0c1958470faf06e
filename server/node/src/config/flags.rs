//! Command-line flags. The docstrings are the `--help` text.

use std::path::PathBuf;

/// Runs one node of a ringkv cluster. Without arguments, runs a single node on 127.0.0.1:7400.
///
/// Exit codes: 0 after a requested shutdown; 1 after a failure at startup or at run time; 2 if the configuration is
/// invalid; 3 if the data directory is inaccessible, locked, belongs to another node or was created with other
/// settings, or if its identity file is corrupt or of another version. A store with a corrupt WAL or manifest exits
/// without affecting the other stores. If all stores have exited, the exit code is 1.
#[derive(Clone, Debug, Default, clap::Parser)]
#[command(name = "kvnode", version)]
pub struct Flags {
    /// TOML configuration file; flags override its settings
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for all of this node's files [default for a single node: ringkv-data]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Local address to bind; the node needs only this port [default for a single node: 127.0.0.1:7400]
    #[arg(long, value_name = "IP:PORT")]
    pub listen: Option<String>,
    /// Address at which others reach this node [default: from the member entry, otherwise --listen unless a wildcard]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Address at which clients reach this node [default: from the member entry, otherwise --advertise]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_client: Option<String>,
    /// ID of this node, at least 1 [default for a single node: 1]
    #[arg(long, value_name = "N")]
    pub node_id: Option<u32>,
    /// Number of stores, fixed at the first boot [default: from the member entry, otherwise one per core]
    #[arg(long, value_name = "N")]
    pub stores: Option<u16>,
    /// Number of core threads, or a list of CPUs for them (0,2 or 4-7) [default: one per allowed CPU]
    #[arg(long, value_name = "N|LIST")]
    pub cores: Option<String>,
    /// Pin core threads to CPUs: auto (if there is an allowed CPU for each), none, or a list of CPUs [default: auto]
    #[arg(long, value_name = "auto|none|LIST")]
    pub pin: Option<String>,
    /// Microseconds for which an idle core busy-polls before it sleeps [default: 0]
    #[arg(long, value_name = "N")]
    pub spin_us: Option<u64>,
    /// I/O backend: glommio (io_uring), epoll, or auto (glommio if it works, otherwise epoll) [default: auto]
    #[arg(long, value_name = "auto|glommio|epoll")]
    pub io_backend: Option<String>,
    /// Addresses of nodes to fetch the cluster map from if no members are listed
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',')]
    pub seeds: Vec<String>,
    /// Cluster ID: 32 hex digits, the same on every member
    #[arg(long, value_name = "HEX")]
    pub cluster: Option<String>,
    /// A cluster member; repeat the flag for every member, including this node. A second address is for clients
    #[arg(long, value_name = "ID@HOST:PORT[,HOST:PORT][/STORES]")]
    pub member: Vec<String>,
    /// Replicas per shard in the first pool; fixed at the first boot [default: 3]
    #[arg(long, value_name = "N")]
    pub replicas: Option<u8>,
    /// The first pool has 2^N shards; fixed at the first boot [default: 8 replicas per store, at least 16 shards]
    #[arg(long, value_name = "N")]
    pub shard_bits: Option<u8>,
    /// Allow listening on a non-loopback address, although there is no encryption or authentication
    #[arg(long)]
    pub insecure: bool,
    /// Shut down gracefully when stdin closes, e.g. when the parent process exits
    #[arg(long)]
    pub exit_on_stdin_close: bool,
}
