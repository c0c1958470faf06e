//! Node configuration: an optional TOML file, overridden by command-line flags and then validated.

mod file;
mod flags;
mod parse;

pub use flags::Flags;

use ringkv_core::gossip;
use ringkv_pki::JoinToken;
use ringkv_process::log;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_wire::access::NodeKey;
use ringkv_wire::address::Address;
use ringkv_wire::ids::Incarnation;
use ringkv_wire::limits::{VERSION, VERSION_MIN};
use ringkv_wire::ring::topology::NodeProfile;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

const DEFAULT_LISTEN: &str = "127.0.0.1:7400";
const DEFAULT_DATA_DIR: &str = "ringkv-data";
const DEFAULT_WEIGHT: u16 = 100;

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
    /// Pins the threads if there is an allowed CPU for each, unless the process seems to share its CPUs.
    #[default]
    Auto,
    /// Does not pin the threads.
    None,
    /// Pins the threads to these CPUs, in order.
    Cpus(Vec<usize>),
}

/// The settings of each store. `None` selects a default that suits the memory budget.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreSettings {
    /// The flush threshold of all memtables together.
    pub memtable_bytes: Option<usize>,
    /// The size of one WAL segment.
    pub segment_bytes: Option<u64>,
    /// The WAL that is kept for lagging followers and unflushed memtables.
    pub wal_retention_bytes: Option<u64>,
    /// The space on the file system that writes leave free.
    pub disk_reserve_bytes: Option<u64>,
    /// The compression of the last level.
    pub compression: Option<Compression>,
}

/// The settings of a secured node.
#[derive(Clone, Debug, Default)]
pub struct TlsSettings {
    /// The folder with the operator's certificates. `None` means the cluster's own CA.
    pub dir: Option<PathBuf>,
    /// The join token from the environment.
    pub join_token: Option<JoinToken>,
    /// The file in which a new node waits for a join token. `None` means one in the data directory.
    pub join_token_file: Option<PathBuf>,
}

/// A node's validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The directory that holds all of the node's files.
    pub data_dir: PathBuf,
    /// The operator's name for this node. The default is the advertised address.
    pub name: String,
    /// The rack name, or empty for none.
    pub rack: String,
    /// The node's relative share of the replicas. The default is 100.
    pub weight: u16,
    /// Whether the node hosts only the meta group. Its weight is then 0.
    pub meta_only: bool,
    /// The local IP address and port to bind. All stores share this port.
    pub listen: SocketAddr,
    /// The address at which others reach this node. The default is `listen`.
    pub advertise: Address,
    /// The address at which clients reach this node, if it differs from the one for other nodes.
    pub advertise_client: Option<Address>,
    /// The number of stores. It is fixed at the first boot; if `None`, a new node has one per core, as far as
    /// the memory budget allows.
    pub stores: Option<u16>,
    /// The core threads. `None` means one per allowed CPU, within the CPU quota.
    pub cores: Option<Cores>,
    /// The CPU pinning policy.
    pub pin: Pin,
    /// How long an idle core busy-polls before it sleeps.
    pub spin: Duration,
    /// The requested I/O backend.
    pub io_backend: IoBackendChoice,
    /// The nodes through which this node finds its cluster, without duplicates. A new node without seeds founds one.
    pub seeds: Vec<Address>,
    /// The TLS settings, or `None` for an unsecured node.
    pub tls: Option<TlsSettings>,
    /// Whether the node may listen on a non-loopback address, although traffic is not encrypted.
    pub insecure: bool,
    /// The highest protocol version that the node offers. A lower one keeps a downgrade possible.
    pub max_protocol_version: u16,
    /// Whether the node shuts down when standard input closes.
    pub exit_on_stdin_close: bool,
    /// The memory budget of the whole node. `None` means a share of the cgroup's limit or of the RAM.
    pub memory_bytes: Option<u64>,
    /// The settings of each store.
    pub store: StoreSettings,
    /// The gossip interval and fan-out.
    pub gossip: gossip::Settings,
    /// The log settings of the file. The flags stay apart, because `RUST_LOG` ranks between the two.
    pub log: log::Settings,
}

impl Config {
    /// Reads the file named by `flags.config`, if any, applies the flags on top, and validates the result.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed, or if a setting is invalid.
    pub fn load(flags: Flags) -> Result<Config, ConfigError> {
        let file = match &flags.config {
            Some(path) => file::ConfigFile::read(path)?,
            None => file::ConfigFile::default(),
        };
        let config = apply_flags(flags, file)?;
        config.validate()?;
        Ok(config)
    }

    /// Returns what the node states about itself. The arguments come from the data directory.
    pub fn profile(&self, incarnation: Incarnation, stores: u16, key: Option<NodeKey>) -> NodeProfile {
        NodeProfile {
            key,
            name: self.name.clone(),
            incarnation,
            address: self.advertise.clone(),
            client_address: self.advertise_client.clone(),
            weight: self.weight,
            meta_only: self.meta_only,
            rack: self.rack.clone(),
            stores,
            versions: (VERSION_MIN, self.max_protocol_version),
        }
    }

    /// Returns the address at which this process reaches its own port: `listen`, or loopback if that is a wildcard.
    pub fn local_address(&self) -> Address {
        match self.listen {
            listen if !Address::from(listen).is_wildcard() => listen.into(),
            SocketAddr::V6(listen) if listen.ip().is_unspecified() => {
                SocketAddr::from((Ipv6Addr::LOCALHOST, listen.port())).into()
            }
            listen => SocketAddr::from((Ipv4Addr::LOCALHOST, listen.port())).into(),
        }
    }

    fn validate(&self) -> Result<(), ConfigError> {
        self.validate_listen()?;
        if !(VERSION_MIN..=VERSION).contains(&self.max_protocol_version) {
            return Err(ConfigError(format!(
                "max-protocol-version must be {VERSION_MIN} to {VERSION} in this release"
            )));
        }
        self.profile(Incarnation(1), self.stores.unwrap_or(1), None).validate().map_err(ConfigError)?;
        self.gossip.validate().map_err(|e| ConfigError(e.to_string()))
    }

    fn validate_listen(&self) -> Result<(), ConfigError> {
        let listen = self.listen;
        let invalid = |message: String| Err(ConfigError(message));
        if self.insecure && self.tls.is_some() {
            return invalid("--insecure contradicts TLS, because a secured node accepts no plaintext; omit it".into());
        }
        if !self.insecure && self.tls.is_none() && !listen.ip().is_loopback() {
            return invalid(format!(
                "refusing to listen on {listen}: there is no encryption or authentication, so any client that can \
                 connect can read and write; pass --tls, listen on 127.0.0.1, or pass --insecure"
            ));
        }
        if listen.port() == 0 {
            return invalid("listen needs a port other than 0, so that clients and peers can find the node".into());
        }
        Ok(())
    }
}

/// Merges the flags over the file and fills in defaults. A list given by flags replaces the file's list.
fn apply_flags(flags: Flags, file: file::ConfigFile) -> Result<Config, ConfigError> {
    let tls = tls_settings(&flags, &file)?;
    let listen = parse::listen(flags.listen.or(file.listen).as_deref().unwrap_or(DEFAULT_LISTEN))?;
    let advertise =
        flags.advertise.or(file.advertise).map_or(Ok(listen.into()), |a| parse::address("advertise", &a))?;
    let meta_only = flags.meta_only || file.meta_only == Some(true);
    Ok(Config {
        data_dir: flags.data_dir.or(file.data_dir).unwrap_or_else(|| DEFAULT_DATA_DIR.into()),
        name: flags.name.or(file.name).unwrap_or_else(|| advertise.to_string()),
        rack: flags.rack.or(file.rack).unwrap_or_default(),
        weight: flags.weight.or(file.weight).unwrap_or(if meta_only { 0 } else { DEFAULT_WEIGHT }),
        meta_only,
        listen,
        advertise,
        advertise_client: flags
            .advertise_client
            .or(file.advertise_client)
            .map(|a| parse::address("advertise-client", &a))
            .transpose()?,
        stores: flags.stores.or(file.stores),
        cores: flags.cores.or(file.cores.map(file::CoresEntry::into_text)).map(|c| parse::cores(&c)).transpose()?,
        pin: flags.pin.or(file.pin).map_or(Ok(Pin::Auto), |p| parse::pin(&p))?,
        spin: Duration::from_micros(flags.spin_us.or(file.spin_us).unwrap_or(0)),
        io_backend: flags
            .io_backend
            .or(file.io_backend)
            .map_or(Ok(IoBackendChoice::Auto), |b| parse::io_backend(&b))?,
        seeds: parse::seeds(if flags.seeds.is_empty() { &file.seeds } else { &flags.seeds })?,
        tls,
        insecure: flags.insecure || file.insecure,
        max_protocol_version: flags.max_protocol_version.or(file.max_protocol_version).unwrap_or(VERSION),
        exit_on_stdin_close: flags.exit_on_stdin_close,
        memory_bytes: flags.memory.or(file.memory).map(|size| parse::memory(&size)).transpose()?,
        store: file.store.resolve(&file.tables)?,
        gossip: file.gossip.resolve(),
        log: log::Settings { format: file.log_format, level: file.log_level },
    })
}

/// Returns the TLS settings. Each of them secures the node.
fn tls_settings(flags: &Flags, file: &file::ConfigFile) -> Result<Option<TlsSettings>, ConfigError> {
    let join_token = flags.join_token.clone().transpose();
    let settings = TlsSettings {
        dir: flags.tls_dir.clone().or_else(|| file.tls_dir.clone()),
        join_token: join_token.map_err(|e| ConfigError(format!("cannot use RINGKV_JOIN_TOKEN: {e}")))?,
        join_token_file: flags.join_token_file.clone().or_else(|| file.join_token_file.clone()),
    };
    if settings.join_token_file.as_ref().is_some_and(|path| path.to_string_lossy().parse::<JoinToken>().is_ok()) {
        return Err(ConfigError("--join-token-file takes a file; put the token itself in RINGKV_JOIN_TOKEN".into()));
    }
    let has_token = settings.join_token.is_some() || settings.join_token_file.is_some();
    Ok((flags.tls || file.tls || has_token || settings.dir.is_some()).then_some(settings))
}

#[cfg(test)]
mod tests;
