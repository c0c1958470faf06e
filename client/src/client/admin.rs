//! The client's calls that create, configure and drop keyspaces.

use crate::{Address, AdminError, Client};
use ringkv_net::{Dialer, admin, unique_id};
use ringkv_session::Command as ClientCommand;
use ringkv_wire::eventual::{EventualSetting, Resolve};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::ring::hash::Routing;
use std::time::Duration;
use tokio::sync::oneshot;

impl Client {
    /// Creates an empty keyspace with the default replica count and routing. `kvctl keyspace create` has more options.
    ///
    /// A name has 1 to 255 ASCII letters, digits, `_`, `-` and `.`.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.create_keyspace("users").await?;
    /// client.keyspace("users").await?.put("42", "Ada").await?;
    /// assert!(client.create_keyspace("users").await.is_err(), "the name is in use");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`AdminError::Refused`] if the name is invalid or in use.
    /// - [`AdminError::OutcomeUnknown`] if no definite reply arrived within the call timeout.
    /// - Another variant if no node of the cluster received the command.
    pub async fn create_keyspace(&self, name: &str) -> Result<(), AdminError> {
        self.create(name, Routing::default(), None).await
    }

    /// Creates an empty eventual keyspace of the data type `resolve`. N is the default replica count, and R and W are a
    /// majority of it. `kvctl keyspace create --mode eventual` has more options.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.create_eventual_keyspace("carts", ringkv::Resolve::Siblings).await?;
    /// assert!(client.siblings("carts").await?.get("alice").await?.values.is_empty());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Those of [`Client::create_keyspace`].
    pub async fn create_eventual_keyspace(&self, name: &str, resolve: Resolve) -> Result<(), AdminError> {
        let setting = EventualSetting { resolve, read_quorum: None, write_quorum: None };
        self.create(name, Routing::Whole, Some(setting)).await
    }

    async fn create(&self, name: &str, routing: Routing, eventual: Option<EventualSetting>) -> Result<(), AdminError> {
        let (name, replicas, shards) = (name.into(), None, None);
        self.administer(Command::CreateKeyspace { name, routing, replicas, shards, watch_ms: None, eventual }).await
    }

    /// Makes a keyspace record its changes for `retention`, from 1 s to 365 days, so that clients can
    /// [watch](Client::watch) it. `None` turns the recording off, which ends all watches and invalidates their cursors.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.set_watch_retention("default", Some(std::time::Duration::from_secs(3600))).await?;
    /// assert!(client.watch(ringkv::KeyRange::prefix("job/")).await.is_ok());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`AdminError::Refused`] if the keyspace does not exist or is eventual, or the retention is out of range, and the
    /// other errors of [`Client::create_keyspace`].
    pub async fn set_watch_retention(&self, name: &str, retention: Option<Duration>) -> Result<(), AdminError> {
        let retention_ms = retention.map(|retention| u64::try_from(retention.as_millis()).unwrap_or(u64::MAX));
        self.administer(Command::WatchKeyspace { name: name.into(), retention_ms }).await
    }

    /// Drops a keyspace and deletes its data for good. Its handles then fail with [`crate::Error::KeyspaceDropped`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_keyspace("users").await?;
    /// client.drop_keyspace("users").await?;
    /// assert!(matches!(client.keyspace("users").await, Err(ringkv::Error::NoKeyspace(_))));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`AdminError::Refused`] if the keyspace does not exist, and the other errors of [`Client::create_keyspace`].
    pub async fn drop_keyspace(&self, name: &str) -> Result<(), AdminError> {
        self.administer(Command::DropKeyspace { name: name.into() }).await
    }

    /// Sends `command`, and waits until the cached map reflects it.
    async fn administer(&self, command: Command) -> Result<(), AdminError> {
        let (limit, config) = (self.time_limit(), self.calls.config());
        let map = self.map_within(ClientCommand::Map, limit).await;
        let map = map.map_err(|error| AdminError::Unreachable(format!("the cluster: {error}")))?;
        let nodes = map.nodes.iter().map(|node| node.client_address.as_ref().unwrap_or(&node.address));
        let addresses: Vec<Address> = nodes.chain(&config.seeds).cloned().collect();
        let dialer =
            Dialer::new(Duration::from_millis(config.attempt_timeout_ms)).with_credential(self.calls.credential());
        let request = AdminRequest { id: unique_id(), command, ticket: None };
        let call = async move { admin::call_cluster(&dialer, &addresses, map.cluster, &request, limit.left()).await };
        if let AdminReply::Done { epoch } = run_on_own_thread(call).await? {
            // The command is applied even if the map does not arrive, and later calls fetch the map themselves.
            let _ = self.map_within(ClientCommand::RefreshMap { min_epoch: epoch }, limit).await;
        }
        Ok(())
    }
}

/// Runs `call` on a thread and a runtime of its own, because the caller's executor may have no timers or sockets.
/// Dropping the future cancels the call.
async fn run_on_own_thread(
    call: impl Future<Output = Result<AdminReply, AdminError>> + Send + 'static,
) -> Result<AdminReply, AdminError> {
    let cannot_start = |error| AdminError::Unreachable(format!("the cluster, because a thread cannot start: {error}"));
    let (mut sender, receiver) = oneshot::channel();
    let run = move || {
        let result = match tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build() {
            Ok(runtime) => runtime.block_on(async {
                tokio::select! {
                    result = call => Some(result),
                    () = sender.closed() => None,
                }
            }),
            Err(error) => Some(Err(cannot_start(error))),
        };
        if let Some(result) = result {
            let _ = sender.send(result);
        }
    };
    std::thread::Builder::new().name("ringkv-admin".into()).spawn(run).map_err(cannot_start)?;
    receiver.await.unwrap_or_else(|_| Err(AdminError::OutcomeUnknown("the command's thread has exited".into())))
}
