//! `kvctl tls repin` rewrites credential files so that they trust other CAs. It and `kvctl tls confirm` record that.
//!
//! A token's record is a revision of the trust state. It says that the credential pins every CA that the nodes had
//! then. A credential that lacks one gets the revision 0.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use ringkv::Credential;
use ringkv_admin::wait::repeat;
use ringkv_admin::{Admin, AdminError};
use ringkv_net::tls::{Pin, is_pinned, pin};
use ringkv_process::errln;
use ringkv_wire::access::{Token, TokenHash, TokenInfo};
use ringkv_wire::msg::admin::Command;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;

use super::{Chains, connect, current_authority};
use crate::output::{count, print_result};
use crate::{ClusterArgs, refused};

/// The most tokens in one command, which must stay below the size limit of a request.
const RECORDED_MAX: usize = 512;
/// The time that the nodes get to report a CA that was just appended to their files, and the interval of the checks.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The reason for which a record must wait. It would let a node change to a certificate that the others refuse.
const DISAGREEMENT: &str = "only some nodes have a CA in their ca.crt; make the files equal, and repeat the command";

/// A connected cluster, with the caller's credential and the nodes' certificates.
struct Cluster {
    admin: Admin,
    own: Credential,
    chains: Chains,
}

pub async fn run(args: &ClusterArgs, files: &[PathBuf], ca: Option<&Path>, force: bool) -> anyhow::Result<()> {
    let old = files.iter().map(Credential::from_file).collect::<Result<Vec<_>, _>>()?;
    let (authorities, cluster) = match ca {
        Some(path) => {
            let text = crate::read_text(path)?;
            ringkv_pki::pins_of(&text, &path.display().to_string())?;
            (CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect(), Cluster::connect(args).await)
        }
        None => {
            let cluster = Cluster::connect(args).await?;
            (vec![current_authority(&cluster.admin, &cluster.own).await?], Ok(cluster))
        }
    };
    let pins = Vec::from_iter(authorities.iter().map(|der| pin(der)));
    let new = Vec::from_iter(old.iter().map(|it| Credential::new(pins.clone(), it.token())));
    for ((path, old), new) in files.iter().zip(&old).zip(&new).filter(|_| !force) {
        if !authorities.iter().any(|der| is_pinned(der, old.pins())) {
            check_accepted(args, path, new).await?;
        } else if cluster.as_ref().is_ok_and(|it| it.chains.are_valid(old.pins()) && !it.chains.are_valid(&pins)) {
            return Err(refused(format!(
                "no file was changed, because {} would no longer trust the certificate of a node; see \
                 `kvctl tls status`, or pass --force",
                path.display()
            )));
        }
    }
    for (path, credential) in files.iter().zip(&new) {
        let written = ringkv_files::rewrite(path, credential.expose() + "\n");
        written.with_context(|| format!("cannot rewrite {}", path.display()))?;
    }
    let added = authorities.iter().filter(|der| old.iter().any(|it| !is_pinned(der, it.pins()))).map(|der| pin(der));
    let hashes = Vec::from_iter(new.iter().map(|it| Token::from_bytes(it.token()).hash()));
    let recorded = async { cluster?.record_repin(&hashes, &pins, added.collect()).await };
    if let Err(error) = recorded.await {
        let cause = match error.downcast_ref() {
            Some(AdminError::Denied(_)) => "only an administrator can do that".into(),
            _ => error.to_string(),
        };
        errln!("The files are repinned, but the cluster has not recorded it for the next change of its CA: {cause}.");
    }
    let text = format!("Pinned {} in {}.", count(pins.len(), "CA"), count(files.len(), "file"));
    print_result(args, json!({"files": files.len(), "pins": pins.len()}), text);
    Ok(())
}

/// Refuses unless the cluster accepts `credential`, which would replace the file at `path`.
async fn check_accepted(args: &ClusterArgs, path: &Path, credential: &Credential) -> anyhow::Result<()> {
    let args = ClusterArgs { credential: Some(credential.clone()).into(), ..args.clone() };
    args.connect().await.map(drop).map_err(|error| {
        let path = path.display();
        refused(format!(
            "no file was changed, because {path} would not work ({error:#}); leave it out, or pass --force"
        ))
    })
}

/// Runs `kvctl tls confirm`.
pub async fn confirm(args: &ClusterArgs) -> anyhow::Result<()> {
    let mut cluster = Cluster::connect(args).await?;
    let hashes = Vec::from_iter(cluster.admin.tokens().await?.iter().map(|token| token.hash));
    let pins = cluster.own.pins().to_vec();
    if !cluster.chains.are_covered_by(&pins) {
        let reason = "nothing was changed, because your own credential lacks a CA of the nodes; repin it first";
        return Err(refused(reason.into()));
    }
    if !cluster.await_agreement(&pins).await? {
        return Err(refused(format!("nothing was changed, because {DISAGREEMENT}")));
    }
    record(&cluster.admin, &hashes, revision_of(&cluster.admin)).await?;
    let text = format!("The credentials of {} count as repinned.", count(hashes.len(), "token"));
    print_result(args, json!({"tokens": hashes.len()}), text);
    Ok(())
}

/// Corrects the record of the new token `hash` if its `pins` lack a CA in `chains`. A new token counts as pinned.
pub async fn record_new(admin: &Admin, hash: TokenHash, pins: &[Pin], chains: &Chains) {
    if !chains.are_covered_by(pins) {
        errln!("Note: the nodes have a CA that your credential does not pin, so the new one does not pin it either.");
        if let Err(error) = record(admin, &[hash], 0).await {
            errln!("The cluster has not recorded that, and may change to that CA without a warning: {error}.");
        }
    }
}

impl Cluster {
    async fn connect(args: &ClusterArgs) -> anyhow::Result<Cluster> {
        args.credential()?.context("no credential was given; pass --credential-file")?;
        args.check_one_cluster().await?;
        let (admin, own) = connect(args).await?;
        let chains = Chains::fetch(&own, &admin).await?;
        Ok(Cluster { admin, own, chains })
    }

    /// Records that the credentials of the tokens with `hashes` have `pins`, of which `added` are new to some.
    async fn record_repin(mut self, hashes: &[TokenHash], pins: &[Pin], mut added: Vec<Pin>) -> anyhow::Result<()> {
        added.retain(|&pin| !self.chains.are_valid(&[pin]));
        if !added.is_empty() {
            self.await_report(&added).await?;
        }
        let is_agreed = self.await_agreement(pins).await?;
        let is_covered = self.chains.are_covered_by(pins);
        record(&self.admin, hashes, if is_covered && is_agreed { revision_of(&self.admin) } else { 0 }).await?;
        anyhow::ensure!(is_covered, "a node has a CA that they do not pin");
        anyhow::ensure!(is_agreed, DISAGREEMENT);
        Ok(())
    }

    /// Waits briefly until the nodes have read the same CAs among `pins` from their files. Returns whether they have.
    async fn await_agreement(&mut self, pins: &[Pin]) -> anyhow::Result<bool> {
        if !self.chains.agree_on(pins) {
            let is_done = |chains: &anyhow::Result<Chains>| chains.as_ref().map_or(true, |it| it.agree_on(pins));
            let own = &self.own;
            let admin = &self.admin;
            self.chains = repeat(REPORT_TIMEOUT, POLL_INTERVAL, || Chains::fetch(own, admin), is_done).await?;
        }
        Ok(self.chains.agree_on(pins))
    }

    /// Waits briefly until the cluster has a token for each of `authorities`. A record from before would not count.
    async fn await_report(&mut self, authorities: &[Pin]) -> anyhow::Result<()> {
        let has_all = |tokens: &Vec<TokenInfo>| authorities.iter().all(|pin| tokens.iter().any(|it| it.hash.0 == *pin));
        let is_done = |tokens: &Result<Vec<TokenInfo>, AdminError>| tokens.as_ref().map_or(true, has_all);
        let admin = &self.admin;
        repeat(REPORT_TIMEOUT, POLL_INTERVAL, || admin.tokens(), is_done).await?;
        // The list has no epoch, but the reply to a command has.
        let epoch = self.admin.apply(Command::RecordRepin { hashes: Vec::new(), revision: 0 }).await?;
        self.admin.refresh(epoch).await?;
        self.chains = Chains::fetch(&self.own, &self.admin).await?;
        Ok(())
    }
}

/// Returns the revision of the trust state in the map of `admin`. Fetch the chains after that map.
fn revision_of(admin: &Admin) -> u64 {
    admin.map.security.as_ref().map_or(0, |security| security.trust.revision)
}

async fn record(admin: &Admin, hashes: &[TokenHash], revision: u64) -> Result<(), AdminError> {
    for chunk in hashes.chunks(RECORDED_MAX) {
        admin.apply(Command::RecordRepin { hashes: chunk.to_vec(), revision }).await?;
    }
    Ok(())
}
