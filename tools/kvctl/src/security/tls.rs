//! `kvctl tls`: shows, rotates and creates certificates. The submodules also found and join a secured cluster.

pub mod founding;
pub mod join;
pub mod repin;
pub mod rotate;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, anyhow, bail};
use futures_util::future::join_all;
use ringkv::Credential;
use ringkv_admin::Admin;
use ringkv_net::tls::{Pin, is_pinned, pin};
use ringkv_net::{Dialer, Stream};
use ringkv_pki::{Summary, Trust, expiry_of, is_valid, now_s, pins_all_authorities, pins_for_credential, to_pem};
use ringkv_wire::access::Token;
use ringkv_wire::address::Address;
use ringkv_wire::hello::{ANY_STORE, Hello, Role};
use ringkv_wire::ids::StoreId;
use ringkv_wire::ring::topology::NodeInfo;
use rustls::pki_types::CertificateDer;
use serde_json::json;

use crate::cli::times::parse_duration;
use crate::output::{print_result, table};
use crate::{ClusterArgs, refused};

/// The default name of the administrator's credential file.
pub const CREDENTIAL_FILE: &str = "admin.credential";

#[derive(Debug, clap::Subcommand)]
pub enum TlsCommand {
    /// Show the certificate of each node, with its CA and the expiry of both.
    ///
    /// With the grant `monitor`, it also shows why a node does not use the files in its --tls-dir.
    ///
    /// Exit code: 0 if every node shows a valid certificate and uses its files, 1 if not, 2 if the cluster cannot be
    /// reached.
    Status,
    /// Replace the cluster's CA, the certificates of all nodes and the gossip key, while the cluster serves.
    ///
    /// Existing credentials stay valid for 4 rotations; see `kvctl tls repin`. The command is refused if it may lock
    /// one out. With your own certificates, it replaces only the gossip key. To expel a node, use `kvctl node evict`.
    ///
    /// Exit code: 0 if every node has the new keys, 1 if the command is refused, 3 if a node does not have them yet.
    /// That node gets them on its return.
    Rotate {
        /// Go on although old credentials may be locked out.
        #[arg(long)]
        force: bool,
        /// Stop waiting for the nodes after this time.
        #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
        timeout: Duration,
    },
    /// Print the certificate of the CA that has issued the nodes' certificates, for curl or Prometheus.
    Ca,
    /// Make credential files trust the cluster's current CA, and no earlier one. Their tokens stay the same.
    ///
    /// Running clients read their file again for each new connection. A file keeps its owner and its mode. With an
    /// administrator's credential, the cluster also records the change, so that a change of the CA can go on.
    Repin {
        /// The credential files to rewrite.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Pin all certificates in this PEM file instead. That needs no cluster if one of them is pinned already.
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
        /// Rewrite the files although the cluster may not accept the result.
        #[arg(long)]
        force: bool,
    },
    /// Record that all credentials trust the nodes' present CAs, for example because their owners have repinned them.
    ///
    /// Nodes that have kept their earlier certificate then change to the one in their --tls-dir. A client that does not
    /// pin its CA is locked out until you repin it.
    Confirm,
    /// Create the files for `kvnode --tls-dir` and an administrator's credential, without a cluster.
    ///
    /// All nodes share the certificate, which is valid for 10 years. The key of its CA is discarded.
    Generate {
        /// The folder for ca.crt, tls.crt and tls.key.
        dir: PathBuf,
        /// The new file for the credential. Pass it to `kvctl cluster init --tls-dir DIR --credential-out FILE`.
        #[arg(long, value_name = "FILE", default_value = CREDENTIAL_FILE)]
        credential_out: PathBuf,
    },
}

/// Runs `kvctl tls`.
pub async fn run(command: TlsCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    match command {
        TlsCommand::Status => return status(args).await,
        TlsCommand::Rotate { force, timeout } => return rotate::run(args, force, timeout).await,
        TlsCommand::Ca => {
            let (admin, credential) = connect(args).await?;
            let pem = to_pem(&current_authority(&admin, &credential).await?);
            print_result(args, json!({"certificate": pem}), pem.trim_end());
        }
        TlsCommand::Repin { files, ca, force } => repin::run(args, &files, ca.as_deref(), force).await?,
        TlsCommand::Confirm => repin::confirm(args).await?,
        TlsCommand::Generate { dir, credential_out } => generate(args, &dir, &credential_out)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Connects to a cluster that must be secured.
async fn connect(args: &ClusterArgs) -> anyhow::Result<(Admin, Credential)> {
    let admin = args.connect().await?;
    let unsecured = || refused("the cluster is not secured; its nodes run without --tls".into());
    Ok((admin, args.credential()?.ok_or_else(unsecured)?))
}

/// Exchanges hellos with any store at `address`. The reply may be a rejection.
async fn greet(dialer: Dialer, credential: &Credential, address: &Address) -> anyhow::Result<(Stream, Hello)> {
    let hello = Hello { role: Role::Admin, ..Hello::client(Default::default(), StoreId::new(0, ANY_STORE)) };
    let dialer = dialer.with_credential(Some(credential.clone()));
    dialer.dial(address, hello).await.map_err(|error| anyhow!("{address}: {error}"))
}

/// Runs [`greet`] with all members at once.
async fn greet_all<'m>(
    credential: &Credential,
    admin: &'m Admin,
) -> Vec<(&'m NodeInfo, anyhow::Result<(Stream, Hello)>)> {
    let map = &admin.map;
    let ask = async |node: &'m NodeInfo| {
        (node, greet(admin.dialer_to(map, node.id), credential, node.address_for_clients()).await)
    };
    join_all(map.expected_nodes().filter(|node| !map.is_expelled(node.id)).map(ask)).await
}

/// Returns the certificate of the CA that has issued the certificate of the remote side.
fn authority_of(stream: &Stream) -> anyhow::Result<&CertificateDer<'static>> {
    ringkv_pki::authority_of(stream.peer_certificates()).context("the node has not sent the certificate of its CA")
}

/// The certificate chains of the members with the newest map. There is at least one.
pub struct Chains(Vec<Vec<CertificateDer<'static>>>);

impl Chains {
    /// Asks the members. `own` is a working credential.
    pub async fn fetch(own: &Credential, admin: &Admin) -> anyhow::Result<Chains> {
        let greetings = Vec::from_iter(greet_all(own, admin).await.into_iter().filter_map(|(_, result)| result.ok()));
        let epoch = greetings.iter().map(|(_, reply)| reply.epoch).max();
        let epoch = epoch.context("no node answers at its advertised address; see `kvctl status`")?;
        let newest = greetings.iter().filter(|(_, reply)| reply.epoch == epoch);
        Ok(Chains(newest.map(|(stream, _)| stream.peer_certificates().to_vec()).collect()))
    }

    /// Returns the pins for a new credential.
    pub fn pins_for_credential(&self, own: &Credential) -> Vec<Pin> {
        let pins = self.0.iter().flat_map(|chain| pins_for_credential(chain, own.pins(), now_s()));
        Vec::from_iter(std::collections::BTreeSet::from_iter(pins))
    }

    /// Returns whether a credential with `pins` accepts all these nodes.
    fn are_valid(&self, pins: &[Pin]) -> bool {
        self.0.iter().all(|chain| is_valid(chain, pins, now_s()))
    }

    /// Returns whether all nodes have each of `pins` to which one node may change. They would otherwise refuse it.
    fn agree_on(&self, pins: &[Pin]) -> bool {
        pins.iter().all(|&pin| {
            let has_it = |chain: &Vec<CertificateDer<'_>>| chain.iter().any(|der| is_pinned(der, &[pin]));
            self.0.iter().all(has_it) || !self.0.iter().any(|it| has_it(it) && !is_valid(it, &[pin], now_s()))
        })
    }

    /// Returns whether `pins` have the nodes' CAs, and all others to which a node may change.
    fn are_covered_by(&self, pins: &[Pin]) -> bool {
        self.0.iter().all(|chain| pins_all_authorities(chain, pins, now_s()))
    }
}

/// Returns the pins for a new credential. `own` is a working one.
async fn current_pins(own: &Credential, admin: &Admin) -> anyhow::Result<Vec<Pin>> {
    Ok(Chains::fetch(own, admin).await?.pins_for_credential(own))
}

/// Returns the CA that has issued the certificates of all nodes that answer.
async fn current_authority(admin: &Admin, credential: &Credential) -> anyhow::Result<CertificateDer<'static>> {
    let streams = greet_all(credential, admin).await.into_iter().filter_map(|(_, result)| result.ok());
    let found: anyhow::Result<Vec<_>> = streams.map(|(stream, _)| authority_of(&stream).cloned()).collect();
    match &found?[..] {
        [] => bail!("no node answers at its advertised address; see `kvctl status`"),
        [first, others @ ..] if others.iter().all(|other| pin(other) == pin(first)) => Ok(first.clone()),
        _ => Err(refused("the nodes have different CAs; wait until they agree, and see `kvctl tls status`".into())),
    }
}

async fn status(args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let (admin, credential) = connect(args).await?;
    let mut rows = table(["node", "name", "expires", "CA", "CA expires"]);
    let mut objects = vec![];
    let mut errors = vec![];
    let date = |it: &Summary| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(it.expiry_s));
    let greetings = greet_all(&credential, &admin).await;
    let answering = greetings.iter().filter(|(_, result)| result.is_ok());
    let reports = admin.statuses(&admin.map, answering.map(|(node, _)| StoreId::new(node.id.0, 0)).collect()).await;
    for (node, result) in greetings {
        let facts = reports.get(&StoreId::new(node.id.0, 0)).and_then(|report| report.as_ref().ok()?.host.as_ref());
        let refusal = facts.and_then(|facts| facts.node.as_ref()?.certificates.as_ref()?.refusal.as_ref());
        errors.extend(refusal.map(|refusal| format!("\n{} keeps its earlier certificate: {refusal}", node.id)));
        let summaries = result.and_then(|(stream, _)| {
            let chain = stream.peer_certificates();
            let authority = authority_of(&stream)?;
            let expiry_s = expiry_of(chain, &[pin(authority)], now_s());
            Ok((Summary { expiry_s, ..Summary::of(&chain[0])? }, Summary::of(authority)?))
        });
        match summaries {
            Ok((own, ca)) => {
                let cells: [&dyn ToString; 5] = [&node.id, &node.name, &date(&own), &ca.subject, &date(&ca)];
                rows.add_row(cells.map(ToString::to_string));
                objects.push(json!({
                    "node": node.id, "name": node.name, "expiry_s": own.expiry_s,
                    "ca": ca.subject, "ca_expiry_s": ca.expiry_s, "refusal": refusal,
                }));
            }
            Err(error) => {
                errors.push(format!("\n{} shows no valid certificate: {error}", node.id));
                objects.push(json!({"node": node.id, "name": node.name, "error": error.to_string()}));
            }
        }
    }
    print_result(args, json!({"nodes": objects}), rows.trim_fmt() + &errors.concat());
    Ok(ExitCode::from(u8::from(!errors.is_empty())))
}

fn generate(args: &ClusterArgs, dir: &Path, credential_out: &Path) -> anyhow::Result<()> {
    if let Some(path) = [&dir.join("tls.key"), credential_out].into_iter().find(|path| path.exists()) {
        return Err(refused(format!("{} exists, and a cluster may depend on it; choose another", path.display())));
    }
    let trust = Trust::with_authority(now_s())?;
    trust.issue(&[], now_s(), u64::MAX)?.write(dir)?;
    create_credential(credential_out, Vec::from_iter(trust.pin()))?;
    let dir = dir.display().to_string();
    let file = credential_out.display().to_string();
    let text = format!(
        "Wrote ca.crt, tls.crt and tls.key to {dir}, and the administrator's credential to {file}.\n\
         Start the nodes with `--tls-dir {dir} --seeds ..`, and then run:\n\n    \
         kvctl cluster init --tls-dir {dir} --credential-out {file} --seeds .."
    );
    print_result(args, json!({"dir": dir, "credential_file": file}), text);
    Ok(())
}

/// Writes a credential with `pins` and a random token to the new file `path`.
fn create_credential(path: &Path, pins: Vec<Pin>) -> anyhow::Result<()> {
    let credential = Credential::new(pins, Token::generate(rand::random()).to_bytes());
    ringkv_files::create_new(path, credential.expose() + "\n")
        .with_context(|| format!("cannot write {}", path.display()))
}
