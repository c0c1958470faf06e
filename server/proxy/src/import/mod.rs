//! `kvproxy import`: copies the strings of a running Redis server into the keyspaces that the proxy uses.
//!
//! It needs only `INFO`, `SELECT`, `SCAN` and commands that read, so it works where replication is not offered. The
//! copy is no snapshot: each key is of the moment at which it was read.

use crate::cluster::{DATABASES, Databases};
use crate::limits::WINDOW_BYTES;
use crate::resp::replies::{self, bulk};
use crate::resp::{Version, write};
use crate::ring::dial::{self, ServerError};
use crate::ring::servers::Server;
use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use ringkv::{Client, Outcome};
use ringkv_wire::limits::{KEY_BYTES_MAX, TTL_MS_MAX, VALUE_BYTES_MAX};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use tokio::net::TcpStream;

/// The `COUNT` of each `SCAN`.
const PAGE_KEYS: &[u8] = b"1000";
/// Maximum length of the part of a key that is printed.
const SHOWN_KEY_BYTES_MAX: usize = 512;
/// The longest wait for the Redis server, and for the creation of a keyspace.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The result of an import.
#[derive(Debug, Default)]
pub struct Report {
    copied: u64,
    expiring: u64,
    /// The number of keys that were not copied, by their type or by the limit that they exceed.
    skipped: BTreeMap<String, u64>,
}

impl Report {
    /// Returns whether all keys were copied.
    pub fn is_complete(&self) -> bool {
        self.skipped.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "copied {} strings, {} of them with a TTL", self.copied, self.expiring)?;
        self.skipped.iter().try_for_each(|(reason, count)| write!(f, "\nskipped {count} keys: {reason}"))
    }
}

/// Splits the number of a database off the end of `url`, if it has the form `redis://SERVER/NUMBER`.
pub fn split_database(url: &str) -> (&str, Option<u32>) {
    let split = url.rsplit_once('/').filter(|(server, _)| server.starts_with("redis://"));
    split.and_then(|(server, number)| Some((server, Some(number.parse().ok()?)))).unwrap_or((url, None))
}

/// Copies each database of `server`, or `only` one, into its keyspace, where that of database 0 is named `base`. It
/// calls `print` with one line for each key that it does not copy.
///
/// # Errors
/// If the server or the cluster fails. The keys that were copied stay, and the import may be repeated. Without
/// `allows_partial`, also if the server may have only a part of the data.
pub async fn run(
    server: &Server,
    only: Option<u32>,
    allows_partial: bool,
    client: Client,
    base: String,
    print: impl Fn(String),
) -> anyhow::Result<Report> {
    let stream = dial::connect(server, Version::Two).await;
    let stream = stream.with_context(|| format!("cannot connect to the Redis server {}", server.name))?;
    let mut import = Import { stream, allows_partial, database: 0, report: Report::default(), print };
    import.check_source().await.context("nothing was copied")?;
    match import.copy_all(only, &Databases::new(client, base, TIMEOUT)).await {
        Ok(()) => Ok(import.report),
        Err(error) => Err(error.context(format!("the import has stopped after {} strings", import.report.copied))),
    }
}

struct Import<P> {
    stream: TcpStream,
    allows_partial: bool,
    /// The selected database.
    database: u32,
    report: Report,
    print: P,
}

impl<P: Fn(String)> Import<P> {
    /// Sends the commands `names` for each of `keys`, and returns their replies.
    async fn ask_each(&mut self, names: [&str; 2], keys: &[&[u8]]) -> anyhow::Result<Vec<Vec<u8>>> {
        let commands = keys.iter().flat_map(|key| names.map(|name| write::command(&[name.as_bytes(), key])));
        self.exchange(&commands.collect::<Vec<_>>().concat(), 2 * keys.len()).await
    }

    async fn ask(&mut self, words: &[&[u8]]) -> anyhow::Result<Vec<u8>> {
        Ok(self.exchange(&write::command(words), 1).await?.swap_remove(0))
    }

    /// Sends `commands`, and returns at least `count` replies. The only errors among them are `WRONGTYPE`.
    async fn exchange(&mut self, commands: &[u8], count: usize) -> anyhow::Result<Vec<Vec<u8>>> {
        let exchange = async {
            let found = dial::pipeline(&mut self.stream, commands, count).await?;
            match found.iter().find(|reply| reply.starts_with(b"-") && !reply.starts_with(b"-WRONGTYPE")) {
                Some(reply) => bail!(ServerError::from_reply(reply)),
                None => Ok(found),
            }
        };
        let result = tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or_else(|_| bail!("it does not answer"));
        result.context("cannot read from the Redis server")
    }

    async fn info(&mut self) -> anyhow::Result<String> {
        Ok(String::from_utf8_lossy(&self.ask(&[b"INFO"]).await?).into_owned())
    }

    /// Fails if a `SCAN` of the server may silently miss keys of the data set.
    async fn check_source(&mut self) -> anyhow::Result<()> {
        if self.allows_partial {
            return Ok(());
        }
        let unknown = "cannot ask with INFO whether the server has all keys (--allow-partial skips this check)";
        let info = self.info().await.context(unknown)?;
        ensure!(
            !info.contains("\ncluster_enabled:1"),
            "the server is one node of a cluster, and has only the keys of its own slots; run the import with \
             --allow-partial for each primary that `redis-cli cluster nodes` lists"
        );
        ensure!(
            !info.contains("\nmaster_link_status:down"),
            "the server is a replica that is not synchronized, so its keys may be old or missing; import from its \
             primary, or pass --allow-partial if that is lost"
        );
        Ok(())
    }

    /// Returns the databases that have keys. Fails if the server is a proxy that does not tell.
    async fn list_databases(&mut self) -> anyhow::Result<Vec<u32>> {
        let info = self.info().await?;
        let number = |line: &str| line.strip_prefix("db")?.split_once(':')?.0.parse::<u32>().ok();
        let numbers = Vec::from_iter(info.lines().filter_map(number));
        if numbers.is_empty() && (info.contains("\nkvproxy_version:") || self.ask(&[b"DBSIZE"]).await? != b":0\r\n") {
            bail!("the server does not list its databases; name one, as in --redis redis://HOST:PORT/0");
        }
        Ok(numbers)
    }

    async fn copy_all(&mut self, only: Option<u32>, databases: &Databases) -> anyhow::Result<()> {
        let numbers = match only {
            Some(number) => vec![number],
            None => self.list_databases().await?,
        };
        for number in numbers {
            // A node of Redis Cluster has no `SELECT`.
            if std::mem::replace(&mut self.database, number) != number {
                self.ask(&[b"SELECT", number.to_string().as_bytes()]).await?;
            }
            let client = match u8::try_from(number).ok().filter(|number| *number < DATABASES) {
                Some(number) => Some(databases.with(number, async |database| Ok(database.client.clone())).await),
                None => None,
            };
            let client = client.transpose().map_err(|failure| anyhow!("database {number}: {}", failure.text()))?;
            self.copy_database(client.as_ref()).await?;
        }
        // A replica may have lost its primary during the copy.
        self.check_source().await
    }

    /// Copies the selected database to the keyspace of `client`. Without one, it only lists the keys.
    async fn copy_database(&mut self, client: Option<&Client>) -> anyhow::Result<()> {
        let mut cursor = b"0".to_vec();
        loop {
            let reply = self.ask(&[b"SCAN", &cursor, b"COUNT", PAGE_KEYS]).await?;
            let page = replies::elements(&reply).and_then(|parts| {
                let keys = replies::elements(parts.get(1)?)?.into_iter().map(bulk).collect::<Option<Vec<_>>>()?;
                Some((bulk(parts[0])?, keys))
            });
            let (next, keys) = page.context("the Redis server's reply to SCAN is invalid")?;
            match client {
                Some(client) => self.copy_page(client, &keys).await?,
                None => keys.iter().for_each(|key| self.skip(key, "database above 15")),
            }
            if next == b"0" {
                return Ok(());
            }
            cursor = next.to_vec();
        }
    }

    fn skip(&mut self, key: &[u8], reason: &str) {
        let (start, rest) = key.split_at(key.len().min(SHOWN_KEY_BYTES_MAX));
        let ellipsis = if rest.is_empty() { "" } else { "..." };
        (self.print)(format!("not copied: database {}, {reason}: {}{ellipsis}", self.database, start.escape_ascii()));
        *self.report.skipped.entry(reason.to_owned()).or_default() += 1;
    }

    /// Copies the strings among `keys`, in groups whose values fit into memory.
    async fn copy_page(&mut self, client: &Client, keys: &[&[u8]]) -> anyhow::Result<()> {
        let replies = self.ask_each(["TYPE", "STRLEN"], keys).await?;
        let mut group = Vec::new();
        let mut group_bytes = 0;
        for (key, [kind, length]) in keys.iter().zip(replies.as_chunks().0) {
            let bytes = replies::integer(length).map_or(0, |bytes| bytes as usize);
            match kind.get(1..).unwrap_or_default().trim_ascii_end() {
                b"none" => {}
                b"string" if !(1..=KEY_BYTES_MAX).contains(&key.len()) => self.skip(key, "key is empty or too long"),
                b"string" if bytes > VALUE_BYTES_MAX => self.skip(key, "value above 16 MiB"),
                b"string" => {
                    group.push(*key);
                    group_bytes += key.len() + bytes;
                }
                other => self.skip(key, &other.escape_ascii().to_string()),
            }
            if group_bytes >= WINDOW_BYTES {
                self.copy_strings(client, &std::mem::take(&mut group)).await?;
                group_bytes = 0;
            }
        }
        self.copy_strings(client, &group).await
    }

    async fn copy_strings(&mut self, client: &Client, keys: &[&[u8]]) -> anyhow::Result<()> {
        let replies = self.ask_each(["GET", "PTTL"], keys).await?;
        let mut puts = Vec::new();
        for (key, [value, ttl]) in keys.iter().zip(replies.as_chunks().0) {
            let put = |value| client.put(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            match (bulk(value), replies::integer(ttl).unwrap_or(0)) {
                (None, _) if value.starts_with(b"-") => self.skip(key, "type has changed"),
                (Some(value), -1) => puts.push((put(value), false)),
                (Some(value), ms @ 1..) => {
                    puts.push((put(value).ttl(Duration::from_millis(TTL_MS_MAX.min(ms as u64))), true));
                }
                // The key has expired, or was deleted.
                _ => {}
            }
        }
        for (result, expires) in join_all(puts.into_iter().map(async |(put, expires)| (put.await, expires))).await {
            match result {
                Err(error) if error.outcome() != Outcome::Applied => {
                    return Err(error).context("cannot write to the cluster");
                }
                _ => self.report.copied += 1,
            }
            self.report.expiring += u64::from(expires);
        }
        Ok(())
    }
}
