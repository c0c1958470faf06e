//! `kvctl tls repin`: rewrites credential files so that they trust other CAs.

use std::path::{Path, PathBuf};

use anyhow::Context;
use ringkv::Credential;
use ringkv_admin::{Admin, AdminError};
use ringkv_net::tls::{is_pinned, pin};
use ringkv_process::errln;
use ringkv_wire::access::Token;
use ringkv_wire::msg::admin::Command;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;

use super::{connect, current_authority};
use crate::output::{count, print_result};
use crate::{ClusterArgs, refused};

/// The most tokens in one command, which must stay below the size limit of a request.
const RECORDED_MAX: usize = 512;

pub async fn run(args: &ClusterArgs, files: &[PathBuf], ca: Option<&Path>, force: bool) -> anyhow::Result<()> {
    let old = files.iter().map(Credential::from_file).collect::<Result<Vec<_>, _>>()?;
    let (authorities, admin) = match ca {
        Some(path) => {
            let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
            ringkv_pki::pins_of(&text, &path.display().to_string())?;
            (CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect(), None)
        }
        None => {
            args.check_one_cluster().await?;
            let (admin, credential) = connect(args).await?;
            (vec![current_authority(&admin, &credential).await?], Some(admin))
        }
    };
    let pins = Vec::from_iter(authorities.iter().map(|der| pin(der)));
    let new = Vec::from_iter(old.iter().map(|it| Credential::new(pins.clone(), it.token())));
    for ((path, old), new) in files.iter().zip(&old).zip(&new).filter(|_| !force) {
        if !authorities.iter().any(|der| is_pinned(der, old.pins())) {
            check_accepted(args, path, new).await?;
        }
    }
    for (path, credential) in files.iter().zip(&new) {
        let written = ringkv_pki::rewrite(path, &(credential.expose() + "\n"));
        written.with_context(|| format!("cannot rewrite {}", path.display()))?;
    }
    if let Some(admin) = admin
        && let Err(error) = record(&admin, &new).await
    {
        let cause = if let AdminError::Denied(_) = error {
            "only an administrator can do that".into()
        } else {
            error.to_string()
        };
        errln!("The files are repinned, but the cluster has not recorded it for `kvctl tls rotate`: {cause}.");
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

/// Tells the cluster that `credentials` pin the CA that it had in the map of `admin`, or a later one.
async fn record(admin: &Admin, credentials: &[Credential]) -> Result<(), AdminError> {
    let revision = admin.map.security.as_ref().map_or(0, |security| security.trust.revision);
    for chunk in credentials.chunks(RECORDED_MAX) {
        let hashes = chunk.iter().map(|it| Token::from_bytes(it.token()).hash()).collect();
        admin.apply(Command::RecordRepin { hashes, revision }).await?;
    }
    Ok(())
}
