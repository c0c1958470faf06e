//! The client's calls that create, configure and drop keyspaces.

use super::TimeLimit;
use crate::request::{Create, Mode, Plain, Task, to_ms};
use crate::{Client, Error, ErrorKind, Result};
use futures_util::future::{Either, TryFutureExt, select};
use ringkv_net::admin::{self, AdminError};
use ringkv_net::{Dialer, redact, unique_id};
use ringkv_session::{Address, Command as ClientCommand};
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::ring::hash::Routing;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::oneshot;

impl<M: Mode> Client<M> {
    /// Creates an empty keyspace with the default replica count and routing. `kvctl keyspace create` has more options.
    ///
    /// A name has 1 to 255 ASCII letters, digits, `_`, `-` and `.`.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.create_keyspace("users").await?;
    /// client.keyspace("users").await?.put("42", "Ada").await?;
    /// assert!(client.create_keyspace("users").await.is_err(), "the name is in use");
    /// client.create_keyspace("users").if_absent().await?;
    /// client.create_keyspace("carts").eventual(ringkv::eventual::Resolve::Set).await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] if the name is invalid or in use.
    /// - [`ErrorKind::Timeout`] if no definite reply arrived in time.
    /// - [`ErrorKind::Unavailable`] if no node of the cluster received the command.
    /// - [`ErrorKind::AccessDenied`] if the token lacks the right.
    pub fn create_keyspace(&self, name: &str) -> Task<'static, (), Create, M> {
        let name = redact(name.into());
        self.cluster_task(|client, options, create| async move {
            client.create(&name, create, client.time_limit(options)?).await
        })
    }

    async fn create(&self, name: &str, Create { resolve, may_exist }: Create, limit: TimeLimit) -> Result<()> {
        let eventual = resolve.map(|resolve| EventualSetting { resolve, read_quorum: None, write_quorum: None });
        let routing = resolve.map_or(Routing::default(), |_| Routing::Whole);
        if !may_exist {
            let name = name.into();
            let replicas = None;
            let shards = None;
            let command = Command::CreateKeyspace { name, routing, replicas, shards, watch_ms: None, eventual };
            return self.administer(command, limit).await;
        }
        let differs = |error: Error| match error.kind() {
            ErrorKind::InvalidInput => Error::invalid(format!(
                "keyspace {name} exists with another mode or data type; choose another name, or drop it"
            )),
            _ => error,
        };
        let find = || self.find(name, limit, |info| info.eventual.map(|it| it.resolve) == resolve).map_err(differs);
        // Looking first lets a token without the right to create a keyspace pass. The cached map could still list a
        // keyspace that was dropped.
        self.map_within(ClientCommand::RefreshMap { min_epoch: 0 }, limit).await?;
        match find().await {
            Err(error) if error.kind() == ErrorKind::NoKeyspace => {}
            found => return found.map(drop),
        }
        self.administer(Command::EnsureKeyspace { name: name.into(), routing, eventual }, limit).await?;
        // Another client may have been faster, with another type. The command is applied even if no map arrives.
        find().await.err().filter(|error| error.kind() == ErrorKind::InvalidInput).map_or(Ok(()), Err)
    }

    /// Makes a keyspace record its changes for `retention`, from 1 s to 365 days, so that clients can
    /// [watch](Client::watch) it. `None` turns the recording off, which ends all watches and invalidates their cursors.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.set_watch_retention("default", std::time::Duration::from_secs(3600)).await?;
    /// assert!(client.watch("job/").await.is_ok());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if the keyspace does not exist or is eventual, or the retention is out of range, and
    /// the other errors of [`Client::create_keyspace`].
    pub fn set_watch_retention(
        &self,
        name: &str,
        retention: impl Into<Option<Duration>>,
    ) -> Task<'static, (), Plain, M> {
        self.admin_task(Command::WatchKeyspace { name: redact(name.into()), retention_ms: retention.into().map(to_ms) })
    }

    /// Drops a keyspace and deletes its data for good. Its handles then fail with [`crate::ErrorKind::NoKeyspace`].
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// # client.create_keyspace("users").await?;
    /// client.drop_keyspace("users").await?;
    /// assert_eq!(client.keyspace("users").await.unwrap_err().kind(), ringkv::ErrorKind::NoKeyspace);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if the keyspace does not exist, and the other errors of [`Client::create_keyspace`].
    pub fn drop_keyspace(&self, name: &str) -> Task<'static, (), Plain, M> {
        self.admin_task(Command::DropKeyspace { name: redact(name.into()), id: None })
    }

    fn admin_task(&self, command: Command) -> Task<'static, (), Plain, M> {
        self.cluster_task(
            |client, options, _| async move { client.administer(command, client.time_limit(options)?).await },
        )
    }

    /// Sends `command`, and waits until the cached map reflects it.
    async fn administer(&self, command: Command, limit: TimeLimit) -> Result<()> {
        let calls = self.mode.calls()?;
        let map = self.map_within(ClientCommand::Map, limit).await?;
        let config = calls.config();
        // The seeds alternate with the nodes, because all addresses of either kind may be unreachable from here.
        let mut addresses: Vec<Address> = Vec::new();
        for index in 0..map.nodes.len().max(config.seeds.len()) {
            let node = map.nodes.get(index).map(|node| node.address_for_clients());
            addresses.extend(node.into_iter().chain(config.seeds.get(index)).cloned());
        }
        let dialer = Dialer::new(Duration::from_millis(config.attempt_timeout_ms)).with_credential(calls.credential());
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
            Ok(runtime) => match runtime.block_on(select(pin!(call), pin!(sender.closed()))) {
                Either::Left((result, _)) => result,
                Either::Right(_) => return,
            },
            Err(error) => Err(cannot_start(error)),
        };
        let _ = sender.send(result);
    };
    std::thread::Builder::new().name("ringkv-admin".into()).spawn(run).map_err(cannot_start)?;
    receiver.await.unwrap_or_else(|_| Err(AdminError::OutcomeUnknown("the command's thread has exited".into())))
}
