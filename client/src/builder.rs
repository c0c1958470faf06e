//! Making a client.

use crate::call_queue::CallSender;
use crate::client::Client;
use crate::driver;
use ringkv_session::{Call, ClientId, Command, Completion, Error, Outcome, ReadLevel, SessionConfig};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Once an address is known, the names that do not resolve get so much more time.
const RESOLVE_GRACE: Duration = Duration::from_millis(300);

/// Settings of a client to be. See [`Client::builder`].
#[derive(Clone, Debug)]
pub struct Builder {
    seeds: Vec<String>,
    keyspace: String,
    connect_timeout: Duration,
    call_timeout: Duration,
    attempt_timeout: Duration,
    read_level: ReadLevel,
    connections: usize,
    spin: Duration,
}

impl Default for Builder {
    fn default() -> Builder {
        Builder {
            seeds: Vec::new(),
            keyspace: "default".into(),
            connect_timeout: Duration::from_secs(10),
            call_timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(1),
            read_level: ReadLevel::Linearizable,
            connections: 4,
            spin: Duration::ZERO,
        }
    }
}

impl Builder {
    /// Addresses of any nodes, `host:port`. The first to answer gives the map of the whole cluster. One is enough; more help
    /// while nodes are down.
    pub fn seeds<S: ToString>(mut self, seeds: impl IntoIterator<Item = S>) -> Builder {
        self.seeds.extend(seeds.into_iter().map(|s| s.to_string()));
        self
    }

    /// The keyspace; `default` when not said.
    pub fn keyspace(self, name: impl Into<String>) -> Builder {
        Builder { keyspace: name.into(), ..self }
    }

    /// How long [`Builder::connect`] may take to get the cluster's map; 10 s when not said.
    pub fn connect_timeout(self, timeout: Duration) -> Builder {
        Builder { connect_timeout: timeout, ..self }
    }

    /// How long a call may take; 10 s when not said.
    pub fn call_timeout(self, timeout: Duration) -> Builder {
        Builder { call_timeout: timeout, ..self }
    }

    /// How long one attempt of a call may take before another is made; 1 s when not said.
    pub fn attempt_timeout(self, timeout: Duration) -> Builder {
        Builder { attempt_timeout: timeout, ..self }
    }

    /// What reads must reflect; linearizable, by the leader's lease where it has one, when not said.
    pub fn read_level(self, level: ReadLevel) -> Builder {
        Builder { read_level: level, ..self }
    }

    /// How many connections the client may have to one store, 1 to 16; 4 when not said. It has one until a MiB or 64 requests are under
    /// way there, and again ten seconds after that. More of them carry more where the network limits each flow, and reads go
    /// around long writes.
    pub fn connections(self, max: usize) -> Builder {
        Builder { connections: max, ..self }
    }

    /// How long the client looks for answers before it lets its thread sleep; not at all when not said. Waking a thread costs
    /// 50 to 130 us on many machines: a client with a core of its own saves that on every answer, and keeps the core busy. Of
    /// use only where a thread runs little else.
    pub fn spin(self, spin: Duration) -> Builder {
        Builder { spin, ..self }
    }

    /// Connects: resolves the seeds, gets the cluster's map, finds the keyspace. The client lives on the tokio runtime this
    /// is called on, until its last clone is dropped.
    ///
    /// # Errors
    /// [`Error::Seed`] when no seed resolves, [`Error::Deadline`] when no seed answers in time, [`Error::NoKeyspace`] when
    /// the cluster has no such keyspace.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn connect(self) -> Result<Client, Error> {
        let start = Instant::now();
        let seeds = resolve(&self.seeds, start + self.connect_timeout).await;
        let (calls, driver) = driver::start(self.config(seeds)?, self.spin);
        tokio::spawn(driver);
        let completion = calls.submit(map_call(self.connect_timeout.saturating_sub(start.elapsed()))).await;
        self.finish(calls, completion)
    }

    fn config(&self, seeds: Vec<SocketAddr>) -> Result<SessionConfig, Error> {
        if seeds.is_empty() {
            return Err(Error::Seed(self.seeds.join(", ")));
        }
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
        Ok(SessionConfig {
            call_timeout_ms: ms(self.call_timeout),
            attempt_timeout_ms: ms(self.attempt_timeout),
            read_level: self.read_level,
            connections: self.connections,
            ..SessionConfig::new(seeds, ClientId(rand::random()))
        })
    }

    fn finish(&self, calls: CallSender, completion: Option<Completion>) -> Result<Client, Error> {
        let Some(Completion::Map(map)) = completion else { return Err(Error::Closed { outcome: Outcome::NotApplied }) };
        let map = map?;
        let Some(keyspace) = map.keyspace(&self.keyspace) else { return Err(Error::NoKeyspace(self.keyspace.clone())) };
        Ok(Client::new(calls, keyspace.id))
    }
}

fn map_call(timeout: Duration) -> Call {
    let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    Call { timeout_ms: Some(timeout_ms), ..Call::new(Command::Map) }
}

/// The addresses of all seeds that resolve in time, side by side: a dead name server delays no seed that needs none for long.
async fn resolve(seeds: &[String], mut deadline: Instant) -> Vec<SocketAddr> {
    let (mut lookups, mut resolved) = (JoinSet::new(), Vec::new());
    for seed in seeds {
        let seed = seed.clone();
        lookups.spawn(async move {
            let addresses = tokio::net::lookup_host(&seed).await.map(Vec::from_iter);
            addresses.inspect_err(|error| tracing::warn!(%seed, %error, "a seed does not resolve")).unwrap_or_default()
        });
    }
    while let Ok(Some(addresses)) = timeout_at(deadline, lookups.join_next()).await {
        resolved.extend(addresses.unwrap_or_default());
        if !resolved.is_empty() {
            deadline = deadline.min(Instant::now() + RESOLVE_GRACE);
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builder_settings_reach_the_session_config() {
        let builder = Client::builder().connections(7).read_level(ReadLevel::ReadIndex);
        let builder = builder.call_timeout(Duration::from_secs(3)).attempt_timeout(Duration::from_micros(10));
        let config = builder.config(vec![SocketAddr::from(([127, 0, 0, 1], 1))]).expect("there is a seed");
        assert_eq!((config.connections, config.read_level), (7, ReadLevel::ReadIndex));
        assert_eq!((config.call_timeout_ms, config.attempt_timeout_ms), (3_000, 1));
    }
}
