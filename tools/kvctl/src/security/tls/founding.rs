//! The part of `kvctl cluster init` that founds a secured cluster.
//!
//! A waiting node obeys only the holder of a node's certificate. kvctl takes one from the node's data directory, or
//! from the operator's files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use ringkv::Credential;
use ringkv_admin::wait::repeat;
use ringkv_net::Dialer;
use ringkv_net::admin::{AdminError, fetch_map};
use ringkv_net::tls::{Identity, verify_node};
use ringkv_pki::{ADDRESS_FILE, Bundle, FOUNDING_DIR, now_s};
use ringkv_wire::access::Token;
use ringkv_wire::address::Address;
use ringkv_wire::msg::admin::InitOptions;
use rustls::pki_types::UnixTime;

use crate::manage::cluster::found_with;
use crate::{ClusterArgs, refused};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The options of `kvctl cluster init` for a secured cluster.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Secured cluster", group = clap::ArgGroup::new("secured"))]
pub struct SecurityArgs {
    /// Found a cluster with its own CA on the node that runs on this host with `kvnode --tls --data-dir DIR`. The
    /// command prints the token with which the other nodes join.
    #[arg(long, value_name = "DIR", group = "secured", conflicts_with = "nodes")]
    pub data_dir: Option<PathBuf>,
    /// Found a cluster of the nodes that run with `kvnode --tls-dir`. DIR has the same kind of files.
    #[arg(long, value_name = "DIR", group = "secured")]
    tls_dir: Option<PathBuf>,
    /// The file for the administrator's credential. If it exists, its token becomes the administrator's [default:
    /// admin.credential].
    #[arg(long, value_name = "FILE", requires = "secured")]
    credential_out: Option<PathBuf>,
    /// Write the join token to this file instead of printing it.
    #[arg(long, value_name = "FILE", requires = "data_dir")]
    pub join_token_out: Option<PathBuf>,
    /// The number of nodes that can join with the token [default: 2, or the replica count minus 1 if that is more].
    #[arg(long, value_name = "NODES", requires = "data_dir", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub join_uses: Option<u32>,
}

impl SecurityArgs {
    /// Returns the path of the administrator's credential, or `None` for an unsecured cluster.
    pub fn credential_path(&self) -> Option<&Path> {
        self.data_dir.as_ref().or(self.tls_dir.as_ref())?;
        Some(self.credential_out.as_deref().unwrap_or(Path::new(super::CREDENTIAL_FILE)))
    }

    /// Founds a secured cluster, and returns the arguments that connect to its founder as the administrator.
    pub async fn found(&self, args: &ClusterArgs, path: &Path, options: InitOptions) -> anyhow::Result<ClusterArgs> {
        let (identity, args, options) = match (&self.data_dir, &self.tls_dir) {
            (Some(dir), _) => {
                let (identity, address) = await_waiting_node(dir, args).await?;
                (identity, args.at(address), InitOptions { nodes: Some(1), ..options })
            }
            (None, dir) => (load(dir.as_ref().context("expected --tls-dir")?)?, args.clone(), options),
        };
        // The credential is durable before the cluster exists, so that no failure leaves a cluster without it.
        let is_new = !path.exists();
        if is_new {
            super::create_credential(path, identity.pins.to_vec())?;
        }
        let credential = Credential::from_file(path)?;
        if verify_node(&identity.key.cert, credential.pins(), UnixTime::now()).is_err() {
            let path = path.display();
            return Err(refused(format!("{path} belongs to another CA; give --credential-out a new file")));
        }
        let options = InitOptions { admin_token: Some(Token::from_bytes(credential.token()).hash()), ..options };
        let founded = found_with(&node_dialer(identity), &args, options).await.inspect_err(|error| {
            if is_new && !matches!(error.downcast_ref(), Some(AdminError::OutcomeUnknown(_))) {
                let _best_effort = std::fs::remove_file(path);
            }
        });
        Ok(ClusterArgs { credential: Some(credential).into(), ..founded? })
    }
}

fn load(dir: &Path) -> anyhow::Result<Identity> {
    Ok(Bundle::read(dir)?.load(now_s())?.identity)
}

/// Returns a dialer that authenticates with a node's certificate.
pub fn node_dialer(identity: Identity) -> Dialer {
    Dialer::new(ringkv_admin::Builder::DIAL_TIMEOUT).with_identity(tokio::sync::watch::channel(identity).1)
}

/// Waits until a node that runs in `data_dir` waits for a cluster. Returns its provisional certificate and its address.
pub(super) async fn await_waiting_node(data_dir: &Path, args: &ClusterArgs) -> anyhow::Result<(Identity, Address)> {
    let folder = data_dir.join(FOUNDING_DIR);
    let dir = data_dir.display();
    // A node that is starting replaces the files, so each attempt reads them again.
    let attempt = async || {
        let text = crate::read_text(&folder.join(ADDRESS_FILE))?;
        let identity = load(&folder)?;
        let address: Address = text.parse()?;
        match fetch_map(&node_dialer(identity.clone()), &address, Default::default()).await {
            Err(AdminError::NoCluster(_)) => Ok((identity, address)),
            Err(error) => Err(anyhow!(error)),
            Ok(map) => Err(anyhow!("it belongs to the cluster {}", map.cluster)),
        }
    };
    let is_member = || data_dir.join(ringkv_shard::data_dir::MAP_FILE).exists();
    let result = repeat(args.meta_timeout(), POLL_INTERVAL, attempt, |result| result.is_ok() || is_member()).await;
    if is_member() {
        return Err(refused(format!("the node in {dir} already belongs to a cluster; see `kvctl status`")));
    }
    result.with_context(|| {
        format!("no node waits in {dir}; start `kvnode --tls`, and run this command as its user or as root")
    })
}
