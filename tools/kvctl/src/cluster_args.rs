//! The options with which the online subcommands connect to a cluster.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use ringkv::internal::Seeds;
use ringkv_admin::{Admin, AdminError, Builder, Credential};
use ringkv_net::Dialer;
use ringkv_wire::address::Address;

/// The arguments that all online subcommands share.
#[derive(Debug, Clone, Args)]
pub struct ClusterArgs {
    /// Comma-separated addresses of one or more nodes [default: $RINGKV_SEEDS, or else 127.0.0.1:7400].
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
    /// File with the credential for a secured cluster [default: $RINGKV_CREDENTIAL_FILE, or else the credential in
    /// $RINGKV_CREDENTIAL].
    #[arg(long, global = true, display_order = 103, value_name = "FILE")]
    pub credential_file: Option<PathBuf>,
    /// The credential once it is loaded. The file may be a pipe, which can be read only once.
    #[arg(skip)]
    pub credential: OnceLock<Option<Credential>>,
}

impl ClusterArgs {
    /// Returns the credential of the flag or the environment. `None` means an unsecured cluster.
    pub fn credential(&self) -> anyhow::Result<Option<Credential>> {
        if let Some(credential) = self.credential.get() {
            return Ok(credential.clone());
        }
        let loaded = Credential::from_file_or_env(self.credential_file.as_deref())?;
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
        self.builder()?.connect().await.map_err(|error| self.explain(error))
    }

    /// Fails if the seeds belong to different clusters.
    pub async fn check_one_cluster(&self) -> anyhow::Result<()> {
        self.builder()?.check_one_cluster().await.map_err(|error| self.explain(error))
    }

    /// Returns a dialer for administrative connections.
    pub fn dialer(&self) -> anyhow::Result<Dialer> {
        Ok(self.builder()?.dialer())
    }

    /// Returns the addresses of the seeds. There is at least one.
    pub fn seed_addresses(&self) -> anyhow::Result<Vec<Address>> {
        self.with_seeds().addresses().map_err(|error| self.explain(error))
    }

    fn given_timeout(&self) -> Option<Duration> {
        self.timeout_ms.map(|ms| Duration::from_millis(ms.into()))
    }

    fn with_seeds(&self) -> Builder {
        Admin::builder().seeds(Seeds::from_flag_or_env(&self.seeds).addresses())
    }

    fn builder(&self) -> anyhow::Result<Builder> {
        Ok(self.with_seeds().credential(self.credential()?).timeout(self.given_timeout()))
    }

    /// Adds the seeds and their source to an error that concerns them.
    fn explain(&self, error: AdminError) -> anyhow::Error {
        match error {
            AdminError::Unreachable(cause) => anyhow!(Seeds::from_flag_or_env(&self.seeds).explain_cause(&cause)),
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
