//! The choice of a cluster that the tools share: a flag, then `RINGKV_URL`, then `RINGKV_SEEDS`, then a local node.

use super::{Detail, ErrorExt};
use crate::{Builder, Credential, Error, Result};
use std::path::Path;
use std::time::Duration;

const URL_VARIABLE: &str = "RINGKV_URL";
const SEEDS_VARIABLE: &str = "RINGKV_SEEDS";
const DEFAULT_SEED: &str = "127.0.0.1:7400";

/// A tool's seeds with the other settings of their URL, and where they came from.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The keyspace of the URL.
    pub keyspace: Option<String>,
    /// The `connect_timeout_ms` of the URL.
    pub connect_timeout: Option<Duration>,
    /// The `call_timeout_ms` of the URL.
    pub call_timeout: Option<Duration>,
    builder: Builder,
    /// The flag, variable or file that has given the seeds, or `None` for the default.
    source: Option<String>,
}

impl Endpoint {
    /// Takes `--seeds`, `--url` or the environment. The first source that is set replaces the others as a whole.
    ///
    /// # Errors
    /// The errors of [`Builder::from_url`].
    pub fn choose(url: Option<&str>, seeds: &[String]) -> Result<Endpoint> {
        let variable = |name| std::env::var_os(name).unwrap_or_default().to_string_lossy().into_owned();
        let url_variable = variable(URL_VARIABLE);
        let listed = variable(SEEDS_VARIABLE);
        let listed: Vec<_> = listed.split(',').map(str::trim).filter(|seed| !seed.is_empty()).collect();
        let builder = Builder::default();
        match url {
            _ if !seeds.is_empty() => Ok(Endpoint::new(builder.seeds(seeds), Some("--seeds"))),
            Some(url) => Endpoint::from_url(url, "--url"),
            None if !url_variable.is_empty() => Endpoint::from_url(&url_variable, URL_VARIABLE),
            None if !listed.is_empty() => Ok(Endpoint::new(builder.seeds(listed), Some(SEEDS_VARIABLE))),
            None => Ok(Endpoint::new(builder.seeds([DEFAULT_SEED]), None)),
        }
    }

    /// Parses `url`. Messages name its `source`.
    ///
    /// # Errors
    /// The errors of [`Builder::from_url`].
    pub fn from_url(url: &str, source: &str) -> Result<Endpoint> {
        let builder =
            Builder::from_url(url).map_err(|error| Error::invalid(format!("cannot use {source}: {error}")))?;
        Ok(Endpoint::new(builder, Some(source)))
    }

    fn new(mut builder: Builder, source: Option<&str>) -> Endpoint {
        let keyspace = builder.keyspace.take();
        let source = source.map(String::from);
        let Builder { connect_timeout, call_timeout, .. } = builder;
        Endpoint { keyspace, connect_timeout, call_timeout, builder, source }
    }

    /// Returns the flag or variable that has named the cluster, or `None` for the default seed.
    pub fn source(&self) -> Option<&str> {
        self.source.as_deref()
    }

    /// Returns the seeds. There is at least one.
    pub fn seeds(&self) -> &[String] {
        &self.builder.seeds
    }

    /// Returns the credential in `file`, or else that of the URL, or else that of the environment.
    ///
    /// # Errors
    /// The errors of [`Credential::from_file_or_env`].
    pub fn credential(&self, file: Option<&Path>) -> Result<Option<Credential>> {
        match &self.builder.io.credential {
            Some(credential) if file.is_none() => Ok(Some(credential.clone())),
            _ => Ok(Credential::from_file_or_env(file)?),
        }
    }

    /// Returns a builder with all settings but the keyspace, which each tool chooses by its own rule.
    pub fn builder(&self, credential: Option<Credential>) -> Builder {
        self.builder.clone().credential(credential)
    }

    /// Like [`Endpoint::builder`], for an operator's commands. Under overload, they wait instead of being refused.
    pub fn patient_builder(&self, credential: Option<Credential>) -> Builder {
        let mut builder = self.builder(credential);
        builder.is_patient = true;
        builder
    }

    /// Turns an error of [`Builder::connect`] into a message that names the seeds, their
    /// source and a remedy.
    pub fn explain(&self, error: &Error) -> String {
        let (source, remedy) = self.source_and_remedy();
        let reason = match error.detail() {
            Some(Detail::Deadline(failure)) if !failure.unreachable.is_empty() => {
                return self.explain_cause(&failure.describe_unreachable());
            }
            Some(Detail::Unauthenticated { .. }) => return error.to_string(),
            Some(Detail::NoKeyspace(_)) => return format!("{error}; choose another with --keyspace, or {remedy}"),
            Some(Detail::NoCluster(_)) => format!("{error}, or {remedy}"),
            _ => format!("{error}; {remedy}"),
        };
        format!("cannot connect to {} ({source}): {reason}", self.seeds().join(", "))
    }

    /// Like [`Endpoint::explain`], for a tool that connects without the client and has the `cause` as text.
    pub fn explain_cause(&self, cause: &str) -> String {
        let (source, remedy) = self.source_and_remedy();
        format!("cannot connect to {} ({source}): {cause} (or {remedy})", self.seeds().join(", "))
    }

    fn source_and_remedy(&self) -> (String, String) {
        match self.source() {
            Some(flag) if flag.starts_with("--") => (format!("from {flag}"), format!("correct {flag}")),
            Some(source) => (format!("from {source}"), format!("correct {source} or pass --seeds")),
            None => ("the default seed".to_owned(), format!("name a node with --seeds HOST:PORT or {SEEDS_VARIABLE}")),
        }
    }
}
