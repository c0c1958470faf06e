//! Command-line flags. The docstrings are the `--help` text.

use std::path::PathBuf;

/// Runs one node of a ringkv cluster. Without arguments, runs a single node on 127.0.0.1:7400.
///
/// To form a cluster, start every node with the same --seeds, and run `kvctl cluster init` once. A node that starts
/// later with these seeds joins by itself.
///
/// For a secured cluster, start the first node with --tls, and run `kvctl cluster init --data-dir DIR` on its host.
/// Start the others with --tls, and with the printed token in $RINGKV_JOIN_TOKEN.
///
/// Exit codes: 0 after a requested shutdown; 1 after a failure at startup or at run time, if the data directory is
/// locked, or if the cluster refuses the node; 2 if the configuration is invalid; 3 if the node was removed from its
/// cluster or lacks its protocol version, or if the data directory is inaccessible, corrupt, a copy, of another
/// version, made for more stores, in use for something else, or deleted while the node runs.
#[derive(Clone, Debug, Default, clap::Parser)]
#[command(name = "kvnode", version)]
pub struct Flags {
    /// TOML configuration file; flags override its settings
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for all of this node's files [default: ringkv-data]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Local address to bind; the node needs only this port [default: 127.0.0.1:7400]
    #[arg(long, value_name = "IP:PORT")]
    pub listen: Option<String>,
    /// Address at which others reach this node [default: --listen, unless that is a wildcard]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Address at which clients reach this node [default: --advertise]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_client: Option<String>,
    /// Nodes through which this node joins and finds its cluster. Without seeds, a new node founds its own cluster
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',')]
    pub seeds: Vec<String>,
    /// Unique name of this node. A new node replaces a silent node of the same name, unless that is an IP:PORT
    /// [default: --advertise]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Rack or zone of this node. A shard's replicas go to distinct racks where possible [default: none]
    #[arg(long, value_name = "NAME")]
    pub rack: Option<String>,
    /// Relative share of the replicas that each store of this node hosts [default: 100]
    #[arg(long, value_name = "N")]
    pub weight: Option<u16>,
    /// Host the meta group and no data. Use 3 or 5 such nodes, in different racks, from 1,000 stores on
    #[arg(long)]
    pub meta_only: bool,
    /// Memory budget of the node, such as 512MiB or 4GiB [default: 70% of the cgroup's limit, else 50% of the RAM]
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<String>,
    /// Number of stores. A restart can raise it, but never lower it [default: as before; at first one per core, and at
    /// most one per 256 MiB of --memory]
    #[arg(long, value_name = "N")]
    pub stores: Option<u16>,
    /// Number of core threads, or a list of CPUs for them (0,2 or 4-7) [default: one per CPU, within the quota]
    #[arg(long, value_name = "N|LIST")]
    pub cores: Option<String>,
    /// Pin core threads to CPUs: auto (unless the CPUs seem to be shared), none, or a list of CPUs [default: auto]
    #[arg(long, value_name = "auto|none|LIST")]
    pub pin: Option<String>,
    /// Microseconds for which an idle core busy-polls before it sleeps [default: 0]
    #[arg(long, value_name = "N")]
    pub spin_us: Option<u64>,
    /// I/O backend: glommio (io_uring), epoll, or auto (glommio if it works, otherwise epoll) [default: auto]
    #[arg(long, value_name = "auto|glommio|epoll")]
    pub io_backend: Option<String>,
    /// Secure the node with the cluster's own CA. A new node waits for `kvctl cluster init --data-dir` on this host, or
    /// for a join token
    #[arg(long)]
    pub tls: bool,
    /// Secure the node with your own certificates: ca.crt, tls.crt and tls.key. Changes need no restart
    #[arg(long, value_name = "DIR")]
    pub tls_dir: Option<PathBuf>,
    /// File in which a new node waits for its join token, unless $RINGKV_JOIN_TOKEN has one. Implies --tls [default:
    /// join.token in the data directory]
    #[arg(long, value_name = "FILE")]
    pub join_token_file: Option<PathBuf>,
    /// The value of $RINGKV_JOIN_TOKEN. It has no flag, because other users can read the arguments of a process
    #[arg(skip)]
    pub join_token: Option<Result<ringkv_pki::JoinToken, ringkv_pki::Error>>,
    /// Allow listening on a non-loopback address without TLS, and therefore without encryption or authentication
    #[arg(long)]
    pub insecure: bool,
    /// Highest protocol version to offer. Set it to the cluster's current one during an upgrade, to keep a downgrade
    /// possible [default: the highest of this release]
    #[arg(long, value_name = "N")]
    pub max_protocol_version: Option<u16>,
    /// Shut down gracefully when stdin closes, e.g. when the parent process exits
    #[arg(long)]
    pub exit_on_stdin_close: bool,
    /// The log's format and level
    #[command(flatten)]
    pub log: ringkv_process::log::Settings,
}
