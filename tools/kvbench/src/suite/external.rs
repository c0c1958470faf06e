//! A running cluster that the user names with `--url`.

use std::path::Path;

use anyhow::Context;
use ringkv::internal::{ClientExt, Endpoint};

use super::load::CALL_TIMEOUT;
use super::plan::Group;

/// The default groups for such a cluster. Together they store about 350 MiB per replica.
pub const GROUPS: [Group; 4] = [Group::Goals, Group::Rates, Group::Targets, Group::Ycsb];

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
        let (builder, chosen) = (endpoint.builder(endpoint.credential(credential_file)?), endpoint.keyspace.as_deref());
        let (keyspace, builder, client) = crate::open_keyspace(&endpoint, builder, chosen, CALL_TIMEOUT).await?;
        let nodes = client.map().await.context("cannot fetch the cluster map")?.nodes.len();
        Ok(External { builder, description: format!("(nodes: {nodes}, keyspace: {keyspace})") })
    }
}
