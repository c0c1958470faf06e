//! Client configuration and the initial connection to the cluster.

pub(crate) mod lazy;
mod url;

#[cfg(doc)]
use crate::ErrorKind;
use crate::client::{Client, TimeLimit};
use crate::driver::call_queue::watchdog::Watchdog;
use crate::driver::{self, IoSettings};
use crate::internal::{Detail, ErrorExt};
use crate::request::{Async, to_ms};
use crate::{Credential, Error};
use ringkv_net::redact;
use ringkv_session::{
    Address, ClientId, Command, ConnectionError, HandshakeStatus, KeyspaceId, ReadLevel, SessionConfig,
};
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_KEYSPACE};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of seeds.
const SEEDS_MAX: usize = 1024;
/// The ID that [`DEFAULT_KEYSPACE`] has in a new cluster.
const FIRST_KEYSPACE: KeyspaceId = KeyspaceId(1);

/// Connects to the cluster at `url`, such as `ringkv://db1,db2/shop`. [`Builder::from_url`] describes the form.
///
/// # Errors
/// The errors of [`Builder::from_url`] and [`Builder::connect`].
pub async fn connect(url: impl AsRef<str>) -> Result<Client, Error> {
    Builder::from_url(url)?.connect().await
}

/// Configures and connects a [`Client`]. Only [`Builder::seeds`] is required.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = ringkv_testing::TestCluster::start(1)?;
/// # let seeds = cluster.seeds();
/// # cluster.create_keyspace("users")?;
/// use std::time::Duration;
///
/// let client = ringkv::Client::builder()
///     .seeds(seeds) // For example, ["10.0.0.1:7400", "10.0.0.2:7400"].
///     .keyspace("users")
///     .call_timeout(Duration::from_secs(30))
///     .connect()
///     .await?;
/// assert_eq!(client.get("42").await?, None);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Builder {
    pub(crate) seeds: Vec<String>,
    pub(crate) keyspace: Option<String>,
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) call_timeout: Option<Duration>,
    attempt_timeout: Duration,
    read_level: ReadLevel,
    rack: String,
    connections: usize,
    pub(crate) is_patient: bool,
    pub(crate) io: IoSettings,
}

impl Default for Builder {
    fn default() -> Builder {
        Builder {
            seeds: Vec::new(),
            keyspace: None,
            connect_timeout: None,
            call_timeout: None,
            attempt_timeout: Duration::from_secs(1),
            read_level: ReadLevel::Linearizable,
            rack: String::new(),
            connections: 4,
            is_patient: false,
            io: IoSettings::default(),
        }
    }
}

impl Builder {
    /// Adds the `host:port` addresses of any cluster nodes, at most 1,024 in total.
    ///
    /// The first seed that replies provides the map of the whole cluster. One seed is enough, but several let the
    /// client connect while some nodes are down. The host is a name, an IPv4 address, or an IPv6 address in brackets.
    ///
    /// The client resolves a name anew for every connection, and tries all of its IP addresses. It returns to the seeds
    /// whenever no known node answers, so it finds a cluster that has moved if a seed's name follows the nodes.
    pub fn seeds<S: ToString>(mut self, seeds: impl IntoIterator<Item = S>) -> Builder {
        // One seed above the limit is enough for `connect` to fail, and the iterator may be endless.
        let room = (SEEDS_MAX + 1).saturating_sub(self.seeds.len());
        self.seeds.extend(seeds.into_iter().take(room).map(|seed| redact(seed.to_string())));
        self
    }

    /// Sets the credential for a secured cluster. The client then connects only by TLS, and only to that cluster.
    ///
    /// The default, `None`, connects in plaintext, which only an unsecured cluster accepts.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let credential = ringkv::Credential::from_file("/etc/shop/ringkv.credential")?;
    /// let client = ringkv::Client::builder().seeds(["db1:7400"]).credential(credential).connect().await?;
    /// # Ok(()) }
    /// ```
    pub fn credential(self, credential: impl Into<Option<Credential>>) -> Builder {
        Builder { io: IoSettings { credential: credential.into(), ..self.io }, ..self }
    }

    /// Sets the keyspace. The default is `"default"`.
    ///
    /// If this method is not called, the client connects even if `"default"` was dropped. Its reads and writes then
    /// fail with [`ErrorKind::NoKeyspace`], but it can look up and create other keyspaces.
    pub fn keyspace(self, name: impl Into<String>) -> Builder {
        Builder { keyspace: Some(redact(name.into())), ..self }
    }

    /// Sets how long [`Builder::connect`] may take to resolve the seeds and fetch the cluster map. The default is 10 s.
    pub fn connect_timeout(self, timeout: Duration) -> Builder {
        Builder { connect_timeout: Some(timeout), ..self }
    }

    /// Sets how long a call may take, including retries, whatever its size.
    ///
    /// The default is 10 s, plus 0.42 s for each MiB that the call writes, which is enough for a link of 100 Mbit/s.
    /// A large `get_many` or `put_many` then also goes on until the client's batches have made no progress for 10 s.
    /// [`Request::timeout`](crate::request::Request::timeout) overrides this for one call.
    pub fn call_timeout(self, timeout: Duration) -> Builder {
        Builder { call_timeout: Some(timeout), ..self }
    }

    /// Sets how long the client waits for a reply or a connection before it retries. The default is 1 s.
    ///
    /// Large requests get additional time for their transfer. If the whole network is slow, the client raises this
    /// timeout by itself, up to 4 times. A store whose reply has arrived too late gets at least 1 s.
    pub fn attempt_timeout(self, timeout: Duration) -> Builder {
        Builder { attempt_timeout: timeout, ..self }
    }

    /// Sets the consistency level of reads.
    ///
    /// The default, [`ReadLevel::Linearizable`], lets the leader serve reads from its lease when it holds one.
    /// [`ReadLevel::Bounded`] and [`ReadLevel::Any`] let followers serve reads that may be out of date.
    pub fn read_level(self, level: ReadLevel) -> Builder {
        Builder { read_level: level, ..self }
    }

    /// Sets the rack or zone in which the client runs, as given to the nodes with `kvnode --rack`. The default is none.
    ///
    /// Reads at [`ReadLevel::Bounded`] and [`ReadLevel::Any`] then go to a replica in this rack while one can serve
    /// them. An empty or unknown name has no effect. All other calls go to the leader, wherever it is.
    pub fn rack(self, rack: impl Into<String>) -> Builder {
        Builder { rack: redact(rack.into()), ..self }
    }

    /// Sets the maximum number of connections per store, 1 to 16. The default is 4.
    ///
    /// The client uses one connection until a store has 64 requests or more than 1 MiB in flight, and returns to one 10
    /// s after the load drops. Extra connections add throughput where the network limits each flow, and let reads
    /// bypass large writes. The limit applies to each [I/O task](crate#throughput) of the client.
    pub fn connections(self, max: usize) -> Builder {
        Builder { connections: max, ..self }
    }

    /// Sets how long the client busy-polls for replies before it lets its thread sleep. The default is 0 (disabled).
    ///
    /// Busy-polling saves a thread wake-up on each reply, typically 50 to 130 µs, but keeps a core busy. Use it only if
    /// the client's thread has a core to itself and little other work.
    pub fn spin(self, spin: Duration) -> Builder {
        Builder { io: IoSettings { spin, ..self.io }, ..self }
    }

    /// Resolves the seeds, fetches the cluster map and looks up the keyspace.
    ///
    /// The client spawns a task on the current tokio runtime. The task ends when the client's last clone is dropped.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] at once if no seed or more than 1,024 were given, or a seed is malformed. After
    ///   the connect timeout if every seed has a name that does not resolve, speaks another protocol, or fails the TLS
    ///   handshake.
    /// - [`ErrorKind::Unavailable`] after the connect timeout if the seeds still wait for `kvctl cluster init`.
    /// - [`ErrorKind::Timeout`] if no seed provides the cluster map within the connect timeout for another reason.
    ///   The message has the last reason of each seed.
    /// - [`ErrorKind::NoKeyspace`] if the keyspace that [`Builder::keyspace`] has set does not exist.
    /// - [`ErrorKind::InvalidInput`] outside a tokio runtime, or on a runtime without I/O and timers.
    pub async fn connect(self) -> Result<Client, Error> {
        Ok(self.open(self.start_driver()?).await?.0)
    }

    fn start_driver(&self) -> Result<Async, Error> {
        let config = self.config()?;
        let outside = |_| Detail::Runtime("it is outside a tokio runtime; use one, or the blocking client".into());
        let calls =
            driver::spawn(&Handle::try_current().map_err(outside)?, config, self.io.clone(), Some(Watchdog::get()?));
        Ok(Async(calls))
    }

    /// Waits for the first map of a new driver. Returns the client for the builder's keyspace, and the map.
    pub(crate) async fn open(&self, mode: Async) -> Result<(Client, Arc<ClusterMap>), Error> {
        let mut client = Client { mode, keyspace: FIRST_KEYSPACE, lazy: None };
        let limit = TimeLimit::start(self.connect_timeout.unwrap_or(CONNECT_TIMEOUT));
        let map = client.map_within(Command::Map, limit).await.map_err(|error| classify(error, false))?;
        client.keyspace = default_keyspace(&map);
        match &self.keyspace {
            Some(name) => Ok((client.find(name, limit, |_| true).await?, map)),
            None => Ok((client, map)),
        }
    }

    /// Returns the session's settings, without its client ID.
    pub(crate) fn config(&self) -> Result<SessionConfig, Detail> {
        if self.seeds.is_empty() {
            return Err(Detail::Seed("none was given; specify the host:port of at least one node".into()));
        }
        if self.seeds.len() > SEEDS_MAX {
            return Err(Detail::Seed(format!("more than {SEEDS_MAX} were given; a few nodes are enough")));
        }
        let seeds: Result<Vec<Address>, _> = self.seeds.iter().map(|seed| seed.parse()).collect();
        let seeds = seeds.map_err(|error| Detail::Seed(error.to_string()))?;
        let ms = |time: Duration| to_ms(time).max(1);
        let defaults = SessionConfig::new(seeds, ClientId::default());
        Ok(SessionConfig {
            call_timeout_ms: self.call_timeout.map_or(defaults.call_timeout_ms, ms),
            call_timeout_ms_per_mib: self.call_timeout.map_or(defaults.call_timeout_ms_per_mib, |_| 0),
            attempt_timeout_ms: ms(self.attempt_timeout),
            is_patient: self.is_patient,
            read_level: self.read_level,
            rack: self.rack.clone(),
            connections: self.connections,
            ..defaults
        })
    }
}

fn default_keyspace(map: &ClusterMap) -> KeyspaceId {
    map.keyspace(DEFAULT_KEYSPACE).map_or(FIRST_KEYSPACE, |keyspace| keyspace.id)
}

/// Turns the timeout of a connect into a more specific error, if the seeds are not merely down, slow or busy. A lazy
/// client may start before the names of its seeds resolve.
fn classify(error: Error, is_lazy: bool) -> Error {
    let Some(failure) = error.failure().filter(|failure| !failure.unreachable.is_empty()) else { return error };
    let mut reasons = failure.unreachable.iter().map(|(_, reason)| reason);
    if reasons.clone().any(|reason| *reason == ConnectionError::Rejected(HandshakeStatus::NoCluster)) {
        return Detail::NoCluster(failure.describe_unreachable()).into();
    }
    let is_permanent = |reason: &ConnectionError| match reason {
        ConnectionError::Unresolved(_) => !is_lazy,
        reason => matches!(reason, ConnectionError::Unusable(_)),
    };
    if reasons.all(is_permanent) {
        return Detail::Seed(failure.describe_unreachable()).into();
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builder_settings_reach_the_session_config() {
        let builder = Client::builder().connections(7).read_level(ReadLevel::ReadIndex);
        let builder =
            builder.seeds(["db1:7400"]).call_timeout(Duration::from_secs(3)).attempt_timeout(Duration::from_micros(10));
        let config = builder.config().expect("a seed is given");
        assert_eq!((config.connections, config.read_level), (7, ReadLevel::ReadIndex));
        assert_eq!((config.call_timeout_ms, config.attempt_timeout_ms), (3_000, 1));
    }

    #[test]
    fn only_the_default_timeout_grows_with_the_size_of_a_write() {
        let timeout_ms = |builder: Builder, bytes: usize| {
            let keyspace = Default::default();
            let key = "k".into();
            let value = vec![0; bytes].into();
            let call = ringkv_session::Call::new(ringkv_session::Command::Put { keyspace, key, value });
            builder.seeds(["db1:7400"]).config().expect("a seed is given").timeout_ms(&call)
        };
        assert_eq!([100, 16 << 20].map(|bytes| timeout_ms(Client::builder(), bytes)), [10_000, 16_720]);
        assert_eq!(timeout_ms(Client::builder().call_timeout(Duration::from_secs(1)), 16 << 20), 1_000);
    }
}
