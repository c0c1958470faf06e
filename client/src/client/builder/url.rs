//! Settings from a connection URL and from the environment.
//!
//! General URL parsers refuse a list of hosts. No message quotes the URL, because any part may hold a misplaced secret.

#[cfg(doc)]
use crate::ErrorKind;
use crate::internal::Endpoint;
use crate::{Builder, Credential, Error, Result};
use ringkv_net::has_credential;
use ringkv_session::Address;
use std::time::Duration;

const DEFAULT_PORT: u16 = 7400;

impl Builder {
    /// Returns the settings of a URL of the form `ringkv://[CREDENTIAL@]HOST[:PORT],...[/KEYSPACE][?NAME=VALUE&...]`.
    ///
    /// The default port is 7400, and an IPv6 address is in brackets. The parameters are `credential_file`, `rack`,
    /// `connect_timeout_ms` and `call_timeout_ms`. Percent-encoding is not supported.
    ///
    /// ```
    /// let builder = ringkv::Builder::from_url("ringkv://db1,db2:7500/shop?call_timeout_ms=2000")?.connections(1);
    /// # Ok::<(), ringkv::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if the URL is malformed or the credential cannot be loaded.
    pub fn from_url(url: impl AsRef<str>) -> Result<Builder> {
        let rest =
            url.as_ref().trim().strip_prefix("ringkv://").ok_or_else(|| malformed("the scheme is not ringkv"))?;
        if rest.contains(['%', '#']) {
            return Err(malformed("it contains `%` or `#`"));
        }
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, keyspace) = rest.split_once('/').unwrap_or((rest, ""));
        let (credential, hosts) =
            authority.split_once('@').map_or((None, authority), |(text, rest)| (Some(text), rest));
        if [hosts, keyspace, query].into_iter().any(has_credential) {
            return Err(malformed("the credential must precede `@` and the hosts"));
        }
        let credential = credential.map(str::parse::<Credential>).transpose();
        let credential = credential.map_err(|_| malformed("the text before `@` is not a whole credential"))?;
        let address = |host: &str| host.parse().or_else(|_| format!("{host}:{DEFAULT_PORT}").parse());
        let seeds: Result<Vec<Address>, _> = hosts.split(',').map(address).collect();
        let seeds = seeds.map_err(|_| malformed("a host or a port is missing or invalid"))?;
        let mut builder = Builder::default().seeds(seeds).credential(credential);
        if !keyspace.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c)) {
            return Err(malformed("the path is not the name of a keyspace"));
        }
        builder.keyspace = (!keyspace.is_empty()).then(|| keyspace.to_owned());
        query.split_terminator('&').try_fold(builder, Builder::parameter)
    }

    fn parameter(self, parameter: &str) -> Result<Builder> {
        let time = |ms: &str| ms.parse().map(Duration::from_millis).map_err(|_| malformed("a timeout is not a number"));
        match parameter.split_once('=') {
            Some(("credential_file", _)) if self.io.credential.is_some() => Err(malformed("it has two credentials")),
            Some(("credential_file", path)) => Ok(self.credential(Credential::from_file(path)?)),
            Some(("rack", rack)) => Ok(self.rack(rack)),
            Some(("connect_timeout_ms", ms)) => Ok(self.connect_timeout(time(ms)?)),
            Some(("call_timeout_ms", ms)) => Ok(self.call_timeout(time(ms)?)),
            _ => Err(malformed("a parameter is not credential_file, rack, connect_timeout_ms or call_timeout_ms")),
        }
    }

    /// Returns the settings of the [URL](Builder::from_url) in `RINGKV_URL`. Without it, the seeds are those of
    /// `RINGKV_SEEDS`, or else `127.0.0.1:7400`. Unless the URL has a credential, [`Credential::from_env`] provides it.
    ///
    /// ```no_run
    /// # async fn example() -> ringkv::Result<()> {
    /// let client = ringkv::Builder::from_env()?.connect().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The errors of [`Builder::from_url`].
    pub fn from_env() -> Result<Builder> {
        let endpoint = Endpoint::choose(None, &[])?;
        Ok(Builder { keyspace: endpoint.keyspace.clone(), ..endpoint.builder(endpoint.credential(None)?) })
    }
}

fn malformed(problem: &str) -> Error {
    Error::invalid(format!("the URL is invalid, because {problem}; write it like ringkv://db1,db2:7400/keyspace"))
}
