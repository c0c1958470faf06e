//! Lazy clients, which look up their keyspace in the first call that needs it.
//!
//! A task replaces its lazy client with an ordinary one before it starts, and a request waits for the lookup before it
//! is submitted. Each waiting call runs its own lookup, so none depends on another's future or timeout.

use super::{classify, default_keyspace};
use crate::eventual::Resolve;
use crate::request::{Async, Mode, Options, Plain, Task};
use crate::{Builder, Client, Result};
use ringkv_net::redact;
use ringkv_session::{Command, KeyspaceId};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};
use std::sync::{Arc, OnceLock};

/// The first map of a client and its handles. It names the cluster in which their keyspace IDs are valid.
pub(crate) type FirstMap = Arc<OnceLock<Arc<ClusterMap>>>;

/// The keyspace of a lazy client and its clones.
pub(crate) struct LazyKeyspace {
    /// `None` is the default keyspace, which may have been dropped.
    name: Option<String>,
    /// The data type that the keyspace must have.
    resolve: Option<Resolve>,
    id: OnceLock<KeyspaceId>,
    first_map: FirstMap,
}

impl std::fmt::Debug for LazyKeyspace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LazyKeyspace").field(&self.name).finish()
    }
}

impl Builder {
    /// Returns a client at once, so that a service can start while its cluster is down or its seeds do not resolve.
    ///
    /// The client connects in the background. Its [`Client::keyspace`] and its handles of eventual keyspaces return at
    /// once too. The first calls of each handle wait for the cluster, in no particular order, and report a wrong name,
    /// type or credential. After such a failure, the next call tries again.
    ///
    /// The wait counts toward a call's own `timeout`. Without one, it may take one further [`Builder::call_timeout`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |_| {
    /// let shop = ringkv::Builder::from_url("ringkv://127.0.0.1:1/shop?call_timeout_ms=10")?.connect_lazy()?;
    /// let likes = shop.counter("likes").await?;
    /// assert_eq!(likes.get("post").await.unwrap_err().advice(), ringkv::Advice::Retry);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`InvalidInput`](crate::ErrorKind::InvalidInput) for missing or malformed seeds, and outside a tokio runtime.
    pub fn connect_lazy(self) -> Result<Client> {
        Ok(self.open_lazy(self.start_driver()?, FirstMap::default()))
    }

    pub(crate) fn open_lazy<M>(&self, mode: M, first_map: FirstMap) -> Client<M> {
        let lazy = LazyKeyspace { name: self.keyspace.clone(), resolve: None, id: OnceLock::new(), first_map };
        Client { mode, keyspace: KeyspaceId::default(), lazy: Some(Arc::new(lazy)) }
    }
}

fn has_type(info: &KeyspaceInfo, resolve: Option<Resolve>) -> bool {
    resolve.is_none() || info.eventual.map(|own| own.resolve) == resolve
}

impl<M: Mode> Client<M> {
    /// Returns a client for the keyspace `name`, which is lazy if this one is.
    pub(crate) fn open_keyspace(&self, name: &str, resolve: Option<Resolve>) -> Task<'static, Self, Plain, M> {
        let name = redact(name.to_owned());
        self.cluster_task(move |client, options, _| async move {
            let Some(first_map) = client.lazy.as_ref().map(|lazy| lazy.first_map.clone()) else {
                return client.find(&name, client.time_limit(options)?, |info| has_type(info, resolve)).await;
            };
            let lazy = LazyKeyspace { name: Some(name), resolve, id: OnceLock::new(), first_map };
            Ok(Client { lazy: Some(Arc::new(lazy)), ..client })
        })
    }

    /// Returns the ID of the keyspace, or `None` if it needs [`Client::look_up`].
    #[inline]
    pub(crate) fn keyspace_id(&self) -> Option<KeyspaceId> {
        self.lazy.as_ref().map_or(Some(self.keyspace), |lazy| lazy.id.get().copied())
    }

    /// Returns the same client with a valid `keyspace`, and subtracts the wait from the timeout of `options`.
    pub(crate) async fn look_up(&self, options: &mut Options) -> Result<Self> {
        if let Some(lazy) = self.lazy.as_ref().filter(|lazy| lazy.id.get().is_none()) {
            let limit = self.time_limit(*options)?;
            let map = self.map_within(Command::Map, limit).await.map_err(|error| classify(error, true))?;
            let id = match &lazy.name {
                Some(name) => self.find(name, limit, |info| has_type(info, lazy.resolve)).await?.keyspace,
                None => default_keyspace(&map),
            };
            lazy.first_map.get_or_init(|| map);
            lazy.id.get_or_init(|| id);
            options.timeout = options.timeout.map(|_| limit.left());
        }
        Ok(Client { mode: self.mode.clone(), keyspace: self.keyspace_id().unwrap_or_default(), lazy: None })
    }

    /// Returns this client in a form that the call of another client can look up.
    pub(crate) fn as_async(&self) -> Result<Client> {
        if self.keyspace_id().is_none() {
            self.mode.keep_driving()?;
        }
        Ok(Client { mode: Async(self.mode.calls()?.clone()), keyspace: self.keyspace, lazy: self.lazy.clone() })
    }
}
