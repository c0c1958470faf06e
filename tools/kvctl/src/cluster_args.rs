//! The options with which the online subcommands connect to a cluster.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use clap::Args;
use ringkv::Client;
use ringkv::internal::{ClientExt, Endpoint};
use ringkv_admin::{Admin, AdminError, Builder, Credential};
use ringkv_net::Dialer;
use ringkv_wire::address::Address;
use ringkv_wire::ring::topology::DEFAULT_KEYSPACE;
use tokio::sync::OnceCell;

use crate::cli::context::Contexts;

/// The arguments that all online subcommands share.
#[derive(Debug, Clone, Default, Args)]
pub struct ClusterArgs {
    /// The cluster, such as `ringkv://db1,db2/shop` [default: $RINGKV_URL, $RINGKV_SEEDS, the current context, or else
    /// 127.0.0.1:7400].
    #[arg(long, global = true, display_order = 100, conflicts_with_all = ["seeds", "use_context"])]
    pub url: Option<String>,
    /// Use the URL that `kvctl context set` has saved under this name.
    #[arg(long, short = 'c', global = true, display_order = 100, value_name = "NAME", conflicts_with = "seeds")]
    pub use_context: Option<String>,
    /// Comma-separated addresses of one or more nodes, instead of a URL.
    #[arg(long, global = true, display_order = 100)]
    #[arg(value_delimiter = ',', value_name = "HOST:PORT", value_parser = parse_seed)]
    pub seeds: Vec<String>,
    /// Timeout for connecting and for each call, in milliseconds [default: 5000; 10000 plus 420 per MiB for a key;
    /// 15000 for a call that needs the meta group].
    #[arg(long, global = true, display_order = 101, value_name = "MS")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub timeout_ms: Option<u32>,
    /// Print JSON instead of text.
    #[arg(long, global = true, display_order = 102)]
    pub json: bool,
    /// File with the credential for a secured cluster [default: that of the URL, $RINGKV_CREDENTIAL_FILE, or else the
    /// credential in $RINGKV_CREDENTIAL].
    #[arg(long, global = true, display_order = 103, value_name = "FILE")]
    pub credential_file: Option<PathBuf>,
    /// The credential once it is loaded. The file may be a pipe, which can be read only once.
    #[arg(skip)]
    pub credential: OnceLock<Option<Credential>>,
    /// The cluster once it is chosen. The shell sets it for its commands.
    #[arg(skip)]
    pub connection: OnceLock<Connection>,
}

/// The chosen cluster. Clones share the client.
#[derive(Debug, Clone)]
pub struct Connection {
    pub endpoint: Endpoint,
    pub is_in_shell: bool,
    /// Set once the seeds are known to belong to one cluster.
    checked: Arc<OnceCell<()>>,
    client: Arc<OnceCell<Client>>,
}

impl Connection {
    /// Returns the keyspace of the commands that name none.
    pub fn keyspace(&self) -> &str {
        self.endpoint.keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE)
    }
}

impl ClusterArgs {
    /// Returns whether an option names the cluster.
    pub fn names_cluster(&self) -> bool {
        self.url.is_some() || self.use_context.is_some() || !self.seeds.is_empty()
    }

    pub fn is_in_shell(&self) -> bool {
        self.connection.get().is_some_and(|connection| connection.is_in_shell)
    }

    /// Returns these options for another `seed`.
    pub fn at(&self, seed: impl ToString) -> ClusterArgs {
        let seeds = vec![seed.to_string()];
        ClusterArgs { seeds, url: None, use_context: None, connection: OnceLock::new(), ..self.clone() }
    }

    /// Chooses the cluster: that of an option, of the environment, or else of the current context.
    pub fn connection(&self) -> anyhow::Result<&Connection> {
        if let Some(connection) = self.connection.get() {
            return Ok(connection);
        }
        // clap finds no conflict between options before and after a nested subcommand.
        let given = [self.url.is_some(), self.use_context.is_some(), !self.seeds.is_empty()];
        ensure!(given.iter().filter(|&&given| given).count() < 2, "give only one of --url, --seeds and --use-context");
        let mut endpoint = match &self.use_context {
            Some(name) => Contexts::load()?.endpoint(name)?,
            None => Endpoint::choose(self.url.as_deref(), &self.seeds)?,
        };
        if endpoint.source().is_none() {
            endpoint = Contexts::load()?.current_endpoint()?.unwrap_or(endpoint);
        }
        let (is_in_shell, checked, client) = Default::default();
        Ok(self.connection.get_or_init(|| Connection { endpoint, is_in_shell, checked, client }))
    }

    /// Returns the credential of the flag, the URL or the environment. `None` means an unsecured cluster.
    pub fn credential(&self) -> anyhow::Result<Option<Credential>> {
        if let Some(credential) = self.credential.get() {
            return Ok(credential.clone());
        }
        let loaded = self.connection()?.endpoint.credential(self.credential_file.as_deref())?;
        Ok(self.credential.get_or_init(|| loaded).clone())
    }

    /// Returns the timeout for connecting, and for a call that one store answers.
    pub fn timeout(&self) -> Duration {
        self.given_timeout().unwrap_or(Builder::STORE_TIMEOUT)
    }

    /// Returns the timeout for a call to the meta group.
    pub fn meta_timeout(&self) -> Duration {
        self.given_timeout().unwrap_or(Builder::COMMAND_TIMEOUT)
    }

    /// Connects to the seed that answers first.
    pub async fn connect(&self) -> anyhow::Result<Admin> {
        let admin = self.builder()?.connect().await.map_err(|error| self.explain(error))?;
        let _set_before = self.connection()?.checked.set(());
        Ok(admin)
    }

    /// Returns a client for `keyspace`. It has its own connections only with its own rack or timeout.
    pub async fn client(&self, keyspace: &str, rack: Option<&str>) -> anyhow::Result<Client> {
        self.check_one_cluster().await?;
        let Connection { endpoint, client: shared, .. } = self.connection()?;
        let builder = self.client_builder()?.keyspace(keyspace);
        let builder = rack.into_iter().fold(builder, ringkv::Builder::rack);
        let client = match shared.get() {
            _ if rack.is_some() || self.timeout_ms.is_some() => builder.connect().await,
            Some(client) => {
                // The keyspace may have been dropped and created again since the last command.
                client.refresh_map().await?;
                return Ok(client.keyspace(keyspace).await?);
            }
            None => shared.get_or_try_init(|| builder.connect()).await.cloned(),
        };
        client.map_err(|error| match error.kind() {
            ringkv::ErrorKind::AccessDenied => error.into(),
            _ => anyhow!(endpoint.explain(&error)),
        })
    }

    /// Returns the settings of a client with connections of its own.
    pub fn client_builder(&self) -> anyhow::Result<ringkv::Builder> {
        let endpoint = &self.connection()?.endpoint;
        let connect_timeout = endpoint.connect_timeout.filter(|_| self.timeout_ms.is_none()).unwrap_or(self.timeout());
        let builder = endpoint.patient_builder(self.credential()?).connect_timeout(connect_timeout);
        Ok(self.given_timeout().into_iter().fold(builder, ringkv::Builder::call_timeout))
    }

    /// Fails if the seeds belong to different clusters. [`ClusterArgs::connect`] and [`ClusterArgs::client`] do so too.
    pub async fn check_one_cluster(&self) -> anyhow::Result<()> {
        let check = async || self.builder()?.check_one_cluster().await.map_err(|error| self.explain(error));
        self.connection()?.checked.get_or_try_init(check).await.copied()
    }

    /// Returns a dialer for administrative connections.
    pub fn dialer(&self) -> anyhow::Result<Dialer> {
        Ok(self.builder()?.dialer())
    }

    /// Returns the addresses of the seeds. There is at least one.
    pub fn seed_addresses(&self) -> anyhow::Result<Vec<Address>> {
        self.with_seeds()?.addresses().map_err(|error| self.explain(error))
    }

    /// Returns the timeout of the flag, or else of the URL.
    pub fn given_timeout(&self) -> Option<Duration> {
        let of_url = self.connection.get().and_then(|connection| connection.endpoint.call_timeout);
        let limit = Duration::from_millis(u32::MAX.into());
        self.timeout_ms.map(|ms| Duration::from_millis(ms.into())).or(of_url.map(|timeout| timeout.min(limit)))
    }

    fn with_seeds(&self) -> anyhow::Result<Builder> {
        Ok(Admin::builder().seeds(self.connection()?.endpoint.seeds()))
    }

    fn builder(&self) -> anyhow::Result<Builder> {
        Ok(self.with_seeds()?.credential(self.credential()?).timeout(self.given_timeout()))
    }

    /// Adds the seeds and their source to an error that concerns them.
    fn explain(&self, error: AdminError) -> anyhow::Error {
        match error {
            AdminError::Unreachable(cause) if let Some(chosen) = self.connection.get() => {
                anyhow!(chosen.endpoint.explain_cause(&cause))
            }
            other => other.into(),
        }
    }
}

/// Validates a `HOST:PORT` seed. The host may be a name or an IP address.
fn parse_seed(text: &str) -> Result<String, String> {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
    if matches!(port, Some(Ok(_))) {
        Ok(text.to_owned())
    } else {
        Err("expected HOST:PORT, e.g. localhost:7400".to_owned())
    }
}
