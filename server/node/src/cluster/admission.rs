//! The two ways by which a node without the operator's certificates enters a secured cluster.
//!
//! The node offers its provisional certificate in its data directory, so that only a user of its host can found a
//! cluster with it. Meanwhile it waits for a join token, which pins the CA of the only cluster that it will talk to.

use crate::cluster::join;
use crate::cluster::seeds::Seeds;
use crate::config::{Config, ConfigError, TlsSettings};
use crate::error::NodeError;
use crate::host::listener::HELLO_TIMEOUT;
use crate::tls::Tls;
use ringkv_net::Dialer;
use ringkv_pki::{ADDRESS_FILE, FOUNDING_DIR, JOIN_TOKEN_FILE, JoinToken};
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

/// The time between two reads of the token's file.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most bytes that are read from the token's file.
const FILE_BYTES_MAX: u64 = 16 << 10;

/// Keeps the node's provisional certificate and its address in the data directory `dir`. Returns only with an error.
pub(super) async fn offer_founding(config: &Config, dir: &Path, tls: &Tls) -> Result<!, NodeError> {
    let folder = dir.join(FOUNDING_DIR);
    let mut identity = tls.identity();
    let path = folder.join(ADDRESS_FILE);
    loop {
        tls.bundle().write(&folder).map_err(|e| NodeError::Join(e.0))?;
        // The address comes last, because kvctl waits for it.
        let written = ringkv_files::replace(&path, config.local_address().to_string());
        written.map_err(|e| NodeError::Join(format!("cannot write {}: {e}", path.display())))?;
        // The channel cannot close, because `tls` holds its sender.
        let _ = identity.changed().await;
    }
}

/// Deletes the secrets that a member no longer needs from its data directory `dir`.
pub(super) fn clean_up(dir: &Path) {
    let results = [std::fs::remove_dir_all(dir.join(FOUNDING_DIR)), std::fs::remove_file(dir.join(JOIN_TOKEN_FILE))];
    for e in results.into_iter().filter_map(Result::err).filter(|e| e.kind() != io::ErrorKind::NotFound) {
        tracing::warn!("cannot delete {FOUNDING_DIR} or {JOIN_TOKEN_FILE} in {}: {e}; delete them", dir.display());
    }
}

/// Joins with the token from the environment, or else with the one in the token's file, for which it waits.
///
/// # Errors
/// Those of [`join::join`] for a token from the environment. A token in a file can be replaced, so its refusal is only
/// logged.
pub(super) async fn join_with_token(
    config: &Config,
    (settings, tls): (&TlsSettings, &Tls),
    dir: &Path,
    profile: &NodeProfile,
) -> Result<ClusterMap, NodeError> {
    if let Some(token) = &settings.join_token {
        return join_by(token.clone(), config, tls, profile).await;
    }
    let path = settings.join_token_file.clone().unwrap_or_else(|| dir.join(JOIN_TOKEN_FILE));
    tracing::info!(
        "waiting for a cluster; to found one, run `kvctl cluster init --data-dir {0}` on this host; to join one, run \
         `kvctl node join --data-dir {0}` or put a join token into {1}",
        dir.display(),
        path.display()
    );
    let mut content = Ok(String::new());
    loop {
        let attempt = async {
            let error = match content.clone().map(|text| (text.is_empty(), text.parse())) {
                Ok((true, _)) => return std::future::pending().await,
                Ok((_, Ok(token))) => match join_by(token, config, tls, profile).await {
                    Ok(map) => return map,
                    Err(e) => e.to_string(),
                },
                Ok((_, Err(ringkv_pki::Error(e)))) | Err(e) => e,
            };
            tracing::error!("{error}; the node waits for another token in {}", path.display());
            std::future::pending().await
        };
        content = tokio::select! {
            map = attempt => return Ok(map),
            changed = next_content(&path, &content) => changed,
        };
    }
}

async fn join_by(token: JoinToken, config: &Config, tls: &Tls, profile: &NodeProfile) -> Result<ClusterMap, NodeError> {
    let mut addresses = config.seeds.clone();
    addresses.extend(token.seeds.into_iter().filter(|seed| !config.seeds.contains(seed)));
    if addresses.is_empty() {
        return Err(ConfigError("the join token names no node; pass --seeds".into()).into());
    }
    let member = tls.joiner_dialer(token.credential.pins());
    let dialer = Dialer::new(HELLO_TIMEOUT).with_credential(Some(token.credential));
    join::join(&Seeds::new(addresses, dialer), &member, profile).await
}

/// Waits until reading the file at `path` has another result than `known`. A missing file counts as empty.
async fn next_content(path: &Path, known: &Result<String, String>) -> Result<String, String> {
    loop {
        let mut text = String::new();
        let content = match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(format!("cannot read the join token: {e}")),
            _ => Ok(text),
        };
        if content != *known {
            return content;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
