//! The client's calls that create and drop keyspaces.

use crate::{Address, AdminError, Client};
use ringkv_net::{Dialer, admin};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::ring::hash::Routing;
use std::time::Duration;

/// The settings with which a client sends admin commands. They use connections of their own.
#[derive(Debug)]
pub(crate) struct AdminSettings {
    pub seeds: Vec<Address>,
    pub connect_timeout: Duration,
    pub call_timeout: Duration,
}

impl Client {
    /// Creates an empty keyspace with the default replica count and routing. `kvctl keyspace create` has more options.
    ///
    /// A name has 1 to 255 ASCII letters, digits, `_`, `-` and `.`.
    ///
    /// ```no_run
    /// # async fn example(client: ringkv::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.create_keyspace("users").await?;
    /// client.keyspace("users").await?.put("42", "Ada").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`AdminError::Refused`] if the name is invalid or in use.
    /// - [`AdminError::OutcomeUnknown`] if no definite reply arrived within the call timeout.
    /// - Another variant if no node of the cluster received the command.
    pub async fn create_keyspace(&self, name: &str) -> Result<(), AdminError> {
        let routing = Routing::default();
        self.administer(Command::CreateKeyspace { name: name.into(), routing, replicas: None, shards: None }).await
    }

    /// Drops a keyspace and deletes its data for good. Its handles then fail with [`crate::Error::KeyspaceDropped`].
    ///
    /// ```no_run
    /// # async fn example(client: ringkv::Client) -> Result<(), ringkv::AdminError> {
    /// client.drop_keyspace("users").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`AdminError::Refused`] if the keyspace does not exist, and the other errors of [`Client::create_keyspace`].
    pub async fn drop_keyspace(&self, name: &str) -> Result<(), AdminError> {
        self.administer(Command::DropKeyspace { name: name.into() }).await
    }

    /// Sends `command`, and waits until the cached map reflects it.
    async fn administer(&self, command: Command) -> Result<(), AdminError> {
        let map = self.map().await.map_err(|error| AdminError::Unreachable(format!("the cluster: {error}")))?;
        let nodes = map.nodes.iter().map(|node| node.client_address.as_ref().unwrap_or(&node.address));
        let addresses: Vec<Address> = nodes.chain(&self.admin.seeds).cloned().collect();
        let (dialer, request) = (Dialer::new(self.admin.connect_timeout), AdminRequest { id: rand::random(), command });
        let reply = admin::call_cluster(&dialer, &addresses, map.cluster, &request, self.admin.call_timeout).await?;
        if let AdminReply::Done { epoch } = reply {
            // The command is applied even if the map does not arrive, and later calls fetch the map themselves.
            let _ = self.map_since(epoch).await;
        }
        Ok(())
    }
}
