//! `kvctl token recover`: connects with a member's key, which has all rights, and creates an administrator's token.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::Args;
use ringkv::Credential;
use ringkv_net::tls::Identity;
use ringkv_net::{admin, unique_id};
use ringkv_pki::{Bundle, Member, Trust, now_s};
use ringkv_shard::data_dir::{self, IDENTITY_FILE};
use ringkv_shard::map_file::decode_node_copy;
use ringkv_wire::access::{Grant, Right};
use ringkv_wire::msg::admin::AdminReply;
use ringkv_wire::ring::topology::ClusterMap;

use super::{NewToken, create};
use crate::ClusterArgs;
use crate::security::tls::founding::node_dialer;

/// The validity of the certificate that the command issues to itself. It never leaves the process.
const CERTIFICATE_LIFETIME_S: u64 = 3600;

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The token's name [default: recovered- and 8 random hex digits].
    name: Option<String>,
    /// The data directory of a member, which may be running. The command also finds the nodes' addresses there.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The folder with a node's certificate and key, if the cluster uses your own certificates.
    #[arg(long, value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    #[command(flatten)]
    options: NewToken,
}

pub async fn run(recover: RecoverArgs, args: &ClusterArgs) -> anyhow::Result<()> {
    let map = read_map(&recover.data_dir)?;
    let bundle = node_certificate(recover.tls_dir.as_deref(), &map)?;
    let identity = bundle.load(now_s())?.identity;
    let member = load_member(&recover.data_dir, &map)?;
    let pins = identity.pins.to_vec();
    let identity = Identity { membership: Some(Arc::new(member)), ..identity };
    let dialer = node_dialer(identity);
    let seeds = match args.names_cluster() {
        true => args.check_one_cluster().await.and_then(|()| args.seed_addresses())?,
        false => map.nodes.iter().filter(|it| !map.is_expelled(it.id)).map(|it| it.address.clone()).collect(),
    };
    let name = recover.name.unwrap_or_else(|| format!("recovered-{:08x}", rand::random::<u32>()));
    let apply = async |command| match admin::call(&dialer, &seeds, unique_id(), command, args.meta_timeout()).await? {
        AdminReply::Done { epoch } => Ok(epoch),
        _ => bail!("unexpected reply; use the kvctl of the nodes' release"),
    };
    let pins = Credential::new(pins, [0; 32]);
    create(args, (name, vec![Grant::cluster(Right::Admin)]), &recover.options, &pins, apply).await
}

/// Returns a node certificate of the cluster.
fn node_certificate(tls_dir: Option<&Path>, map: &ClusterMap) -> anyhow::Result<Bundle> {
    if let Some(dir) = tls_dir {
        return Ok(Bundle::read(dir)?);
    }
    let security = map.security.as_ref().context("the cluster is not secured, so it needs no token")?;
    Ok(Trust::decode(&security.trust.bytes)?.issue(&[], now_s(), CERTIFICATE_LIFETIME_S)?)
}

/// Returns the key of the node in `data_dir`, with the members of its `map`.
fn load_member(data_dir: &Path, map: &ClusterMap) -> anyhow::Result<Member> {
    let text = crate::read_text(&data_dir.join(IDENTITY_FILE))?;
    let identity = data_dir::Identity::decode(&text)?;
    let member = Member::new(false)?;
    let id = identity.membership.context("the node has not joined a cluster yet")?.node;
    member.load(data_dir, identity.incarnation, Some(id))?;
    member.follow(map, id);
    Ok(member)
}

/// Reads the node's copy of the cluster map (`storage/FORMAT.md` §4.2). The node replaces the file atomically.
fn read_map(data_dir: &Path) -> anyhow::Result<ClusterMap> {
    let path = data_dir.join(ringkv_shard::data_dir::MAP_FILE);
    let bytes = std::fs::read(&path).with_context(|| {
        format!("cannot read {}; run the command as root or as the user of a member's kvnode", path.display())
    })?;
    decode_node_copy(&bytes).with_context(|| format!("cannot use {}; try another node", path.display()))
}
