//! The options of an [`Admin`], and the search for a seed that answers.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use ringkv_net::Dialer;
use ringkv_net::admin::{await_map, identify};
use ringkv_wire::address::Address;
use tokio::time::Instant;

use crate::wait::TIMEOUT_MAX;
use crate::{Admin, AdminError, Credential};

/// The time for which all seeds may take to name their cluster.
const SEED_CHECK_TIMEOUT: Duration = Duration::from_millis(300);

/// The options of an [`Admin`]. [`Admin::builder`] returns the defaults.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Builder {
    seeds: Vec<String>,
    credential: Option<Credential>,
    timeout: Option<Duration>,
}

impl Builder {
    /// The time limit for connecting to one address. It leaves time to try another.
    pub const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
    /// The default time limit for finding a seed, and for a request that one store answers.
    pub const STORE_TIMEOUT: Duration = Duration::from_secs(5);
    /// The default time limit of a command. It allows for an election in the meta group, and for spreading the new map.
    pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);

    /// Sets the `host:port` of one or more nodes.
    pub fn seeds(self, seeds: impl IntoIterator<Item: ToString>) -> Builder {
        Builder { seeds: seeds.into_iter().map(|seed| seed.to_string()).collect(), ..self }
    }

    /// Sets the credential for a secured cluster.
    pub fn credential(self, credential: impl Into<Option<Credential>>) -> Builder {
        Builder { credential: credential.into(), ..self }
    }

    /// Replaces both [`Builder::STORE_TIMEOUT`] and [`Builder::COMMAND_TIMEOUT`].
    pub fn timeout(self, timeout: impl Into<Option<Duration>>) -> Builder {
        Builder { timeout: timeout.into().map(|timeout| timeout.min(TIMEOUT_MAX)), ..self }
    }

    /// Fetches the cluster map from the seed that answers first. The [crate's page](crate) has an example.
    ///
    /// # Errors
    /// [`AdminError::Denied`] if the credential is refused, [`AdminError::NoCluster`] if no cluster was founded yet,
    /// and [`AdminError::Unreachable`] if a seed is invalid or none has answered in time. Also those of
    /// [`Builder::check_one_cluster`].
    pub async fn connect(&self) -> Result<Admin, AdminError> {
        let dialer = self.dialer();
        self.compare_seeds(&dialer).await?;
        let seeds = self.addresses()?;
        let store_timeout = self.timeout.unwrap_or(Builder::STORE_TIMEOUT);
        let command_timeout = self.timeout.unwrap_or(Builder::COMMAND_TIMEOUT);
        let deadline = Instant::now() + store_timeout;
        let ask = async |seed: Address| (await_map(&dialer, &seed, deadline).await, seed);
        let mut probes: FuturesUnordered<_> = seeds.iter().cloned().map(ask).collect();
        let mut errors = Vec::new();
        while let Some((result, contact)) = probes.next().await {
            match result {
                Ok(map) => {
                    return Ok(Admin { map, dialer: dialer.clone(), seeds, contact, store_timeout, command_timeout });
                }
                Err(denied @ AdminError::Denied(_)) => return Err(denied),
                Err(error) => errors.push(error),
            }
        }
        let no_cluster = errors.iter().find(|error| matches!(error, AdminError::NoCluster(_))).cloned();
        let causes: Vec<_> = errors.into_iter().map(AdminError::into_cause).collect();
        Err(no_cluster.unwrap_or(AdminError::Unreachable(causes.join("; "))))
    }

    /// Checks that the seeds belong to one cluster. [`Builder::connect`] does that too.
    /// A seed that is down delays the call by up to 300 ms, and is no error.
    ///
    /// # Errors
    /// [`AdminError::Unavailable`] if two seeds differ, and [`AdminError::Unreachable`] if one is invalid.
    pub async fn check_one_cluster(&self) -> Result<(), AdminError> {
        self.compare_seeds(&self.dialer()).await
    }

    async fn compare_seeds(&self, dialer: &Dialer) -> Result<(), AdminError> {
        let seeds = self.addresses()?;
        if seeds.len() < 2 {
            return Ok(());
        }
        let deadline = Instant::now() + SEED_CHECK_TIMEOUT;
        let ask = async |seed: Address| Some((identify(dialer, &seed, deadline).await.ok()?, seed));
        let found: Vec<_> = join_all(seeds.into_iter().map(ask)).await.into_iter().flatten().collect();
        for ((hello, _), first) in &found {
            let Some(((_, map), second)) = found.iter().find(|((_, map), _)| hello.contradicts(map)) else { continue };
            let conflict = hello.describe_conflict(first, map, second);
            return Err(AdminError::Unavailable(conflict));
        }
        Ok(())
    }

    /// Returns a dialer with the credential, for a caller that keeps connections of its own.
    pub fn dialer(&self) -> Dialer {
        Dialer::new(Builder::DIAL_TIMEOUT).with_credential(self.credential.clone())
    }

    /// Returns the addresses of the seeds.
    ///
    /// # Errors
    /// [`AdminError::Unreachable`] if there is no seed, or one is not a `host:port`.
    pub fn addresses(&self) -> Result<Vec<Address>, AdminError> {
        if self.seeds.is_empty() {
            return Err(AdminError::Unreachable("the cluster, because no seed was given".into()));
        }
        let parse = |seed: &String| seed.parse::<Address>().map_err(|e| AdminError::Unreachable(e.to_string()));
        self.seeds.iter().map(parse).collect()
    }
}
