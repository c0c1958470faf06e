//! `kvctl token recover`: connects with a node's identity, which has all rights, and creates an administrator's token.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use ringkv::Credential;
use ringkv_net::tls::Pin;
use ringkv_net::{Dialer, admin, unique_id};
use ringkv_pki::{Bundle, Trust, now_s, pins_of};
use ringkv_shard::map_file::decode_node_copy;
use ringkv_wire::access::{Grant, Right};
use ringkv_wire::msg::admin::AdminReply;
use ringkv_wire::ring::topology::ClusterMap;
use tokio::sync::watch;

use super::{NewToken, create};
use crate::ClusterArgs;

/// The validity of the certificate that the command issues to itself. It never leaves the process.
const CERTIFICATE_LIFETIME_S: u64 = 3600;

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The token's name [default: recovered- and 8 random hex digits].
    name: Option<String>,
    /// The data directory of a member, which may be running. The command also finds the nodes' addresses there.
    #[arg(long, value_name = "DIR", required_unless_present = "tls_dir")]
    data_dir: Option<PathBuf>,
    /// The folder with a node's certificate and key, if the cluster uses your own certificates.
    #[arg(long, value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    #[command(flatten)]
    options: NewToken,
}

pub async fn run(recover: RecoverArgs, args: &ClusterArgs) -> anyhow::Result<()> {
    let map = recover.data_dir.as_deref().map(read_map).transpose()?;
    let (bundle, pins) = node_certificate(recover.tls_dir.as_deref(), map.as_ref())?;
    let dialer = Dialer::new(ringkv_admin::Builder::DIAL_TIMEOUT)
        .with_identity(watch::channel(bundle.load(now_s())?.identity).1);
    let seeds = match map.filter(|_| !args.names_cluster()) {
        Some(map) => map.nodes.into_iter().map(|node| node.address).collect(),
        None => args.check_one_cluster().await.and_then(|()| args.seed_addresses())?,
    };
    let name = recover.name.unwrap_or_else(|| format!("recovered-{:08x}", rand::random::<u32>()));
    let apply = async |command| match admin::call(&dialer, &seeds, unique_id(), command, args.meta_timeout()).await? {
        AdminReply::Done { epoch } => Ok(epoch),
        _ => bail!("unexpected reply; use the kvctl of the nodes' release"),
    };
    let pins = Credential::new(pins, [0; 32]);
    create(args, (name, vec![Grant::cluster(Right::Admin)]), &recover.options, &pins, apply).await
}

/// Returns a node certificate of the cluster, and the pins by which a client recognizes that cluster.
fn node_certificate(tls_dir: Option<&Path>, map: Option<&ClusterMap>) -> anyhow::Result<(Bundle, Vec<Pin>)> {
    if let Some(dir) = tls_dir {
        let (bundle, path) = (Bundle::read(dir)?, dir.join("ca.crt"));
        let authorities = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        return Ok((bundle, pins_of(&authorities, "ca.crt")?));
    }
    let security = map.and_then(|map| map.security.as_ref());
    let trust = Trust::decode(&security.context("the cluster is not secured, so it needs no token")?.trust.bytes)?;
    Ok((trust.issue(&[], now_s(), CERTIFICATE_LIFETIME_S)?, trust.pin().into_iter().collect()))
}

/// Reads the node's copy of the cluster map (`storage/FORMAT.md` §4.2). The node replaces the file atomically.
fn read_map(data_dir: &Path) -> anyhow::Result<ClusterMap> {
    let path = data_dir.join(ringkv_shard::data_dir::MAP_FILE);
    let bytes = std::fs::read(&path).with_context(|| {
        format!("cannot read {}; run the command as root or as the user of a member's kvnode", path.display())
    })?;
    decode_node_copy(&bytes).with_context(|| format!("cannot use {}; try another node", path.display()))
}
