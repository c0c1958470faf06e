//! A running cluster that the user names with `--url`.

use std::path::Path;

use anyhow::{Context, ensure};
use ringkv::internal::{ClientExt, Endpoint};

use super::load::CALL_TIMEOUT;
use super::plan::Group;

/// The default groups for such a cluster. Together they store about 120 MiB per replica.
pub const GROUPS: [Group; 3] = [Group::Goals, Group::Rates, Group::Ycsb];

pub struct External {
    /// Connects to the keyspace of the benchmark.
    pub builder: ringkv::Builder,
    /// The size of the cluster, and the keyspace's name.
    pub description: String,
}

impl External {
    /// Selects the keyspace of `url`, or else kvbench's own, which is created if it is absent.
    pub async fn connect(url: &str, credential_file: Option<&Path>) -> anyhow::Result<External> {
        let endpoint = Endpoint::choose(Some(url), &[])?;
        let builder = endpoint.builder(endpoint.credential(credential_file)?);
        let chosen = endpoint.keyspace.as_deref();
        let (keyspace, builder, client) = crate::open_keyspace(&endpoint, builder, chosen, CALL_TIMEOUT).await?;
        let map = client.map().await.context("cannot fetch the cluster map")?;
        let pool = map.keyspace(&keyspace).and_then(|info| map.pool(info.pool)).context("the keyspace was dropped")?;
        ensure!(
            pool.eventual.is_none(),
            "the suite needs a strong keyspace; measure this one with `kvbench --keyspace {keyspace}`"
        );
        let nodes = map.nodes.len();
        let replicas = pool.replicas;
        let tls = if map.security.is_some() { "on" } else { "off" };
        let description = format!("(members: {nodes}, keyspace: {keyspace}, replicas: {replicas}, TLS: {tls})");
        Ok(External { builder, description })
    }
}
