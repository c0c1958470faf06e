//! The key subcommands on eventual keyspaces: their flags, and the calls that each data type offers.

mod write;

use std::io::{self, BufWriter, Write};
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use ringkv::eventual::Versioned;
use ringkv::internal::ClientExt;
use ringkv::{Bytes, Client, Ttl};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::context::Context;
use ringkv_wire::ids::NodeId;
use ringkv_wire::limits::REPLICAS_MAX;
use ringkv_wire::value::ttl_to_ms;
use serde_json::json;

use super::get::print_value;
use super::{Key, KeyArgs, KeyspaceArgs, ValueFormat, not_found};
use crate::output::{bytes_json, escaped};
use crate::{ClusterArgs, exit_unless_written, print_or_exit};

const HEADING: &str = "Eventual keyspaces";

/// The flags of a read.
#[derive(Debug, Default, Args)]
pub struct ReadFlags {
    /// R: the number of replicas to read from, 1 to N [default: the keyspace's].
    #[arg(short = 'r', long, value_name = "R", help_heading = HEADING)]
    #[arg(allow_negative_numbers = true, value_parser = parse_quorum)]
    read_quorum: Option<u8>,
}

/// The flags of a write.
#[derive(Debug, Default, Args)]
pub struct WriteFlags {
    /// W: the number of nodes that must store the write, 1 to N [default: the keyspace's].
    #[arg(short = 'w', long, value_name = "W", help_heading = HEADING)]
    #[arg(allow_negative_numbers = true, value_parser = parse_quorum)]
    write_quorum: Option<u8>,
    /// Count only the key's replicas toward W, and not the nodes that store hints for them.
    #[arg(long, help_heading = HEADING)]
    strict: bool,
}

/// The flag that selects the coordinator.
#[derive(Debug, Default, Args)]
pub struct ViaFlag {
    /// Send the call only to the key's replica on this node, given by ID, name or address [default: any replica].
    #[arg(long, value_name = "NODE", help_heading = HEADING)]
    via: Option<String>,
}

/// The flag of a write that replaces or removes what a read has returned.
#[derive(Debug, Default, Args)]
pub struct ContextFlag {
    /// Replace or remove only the values that `kvctl get` printed with this context.
    #[arg(long, help_heading = HEADING, value_parser = parse_context)]
    context: Option<Context>,
}

impl ContextFlag {
    pub fn is_given(&self) -> bool {
        self.context.is_some()
    }
}

/// All flags that apply only to eventual keyspaces. Each subcommand offers some of them.
#[derive(Debug, Default, Args)]
pub struct Flags {
    #[command(flatten)]
    pub context: ContextFlag,
    #[command(flatten)]
    pub read: ReadFlags,
    #[command(flatten)]
    pub write: WriteFlags,
    #[command(flatten)]
    pub via: ViaFlag,
}

/// The arguments of `kvctl add` and `kvctl remove`.
#[derive(Debug, Args)]
pub struct ElementArgs {
    #[command(flatten)]
    pub key: KeyArgs,
    /// The elements; a single `-` reads one element from standard input.
    #[arg(required = true, allow_negative_numbers = true, value_name = "ELEMENT")]
    elements: Vec<String>,
    #[command(flatten)]
    format: ValueFormat,
}

fn parse_context(text: &str) -> Result<Context, String> {
    text.parse().map_err(|error| format!("{error}; to choose a cluster by its named context, use -c"))
}

fn parse_quorum(text: &str) -> Result<u8, String> {
    let quorum = text.parse().ok().filter(|quorum| (1..=REPLICAS_MAX).contains(quorum));
    quorum.ok_or_else(|| "R and W must be between 1 and the keyspace's replica count".to_owned())
}

impl Flags {
    /// Returns the name of a flag that is set.
    fn any(&self) -> Option<&'static str> {
        first_set([
            ("--context", self.context.context.is_some()),
            ("-r", self.read.read_quorum.is_some()),
            ("-w", self.write.write_quorum.is_some()),
            ("--strict", self.write.strict),
            ("--via", self.via.via.is_some()),
        ])
    }
}

/// Returns the name of the first flag that is set.
pub fn first_set<const N: usize>(flags: [(&'static str, bool); N]) -> Option<&'static str> {
    flags.into_iter().find_map(|(name, is_set)| is_set.then_some(name))
}

/// Returns the error for `feature`, such as `--ttl`, which the eventual keyspace `name` does not offer.
pub fn needs_strong(feature: &str, name: &str, resolve: Resolve) -> anyhow::Error {
    anyhow::anyhow!("{feature} needs a strong keyspace, but {name} is eventual ({resolve}); {}", offers(resolve))
}

fn offers(resolve: Resolve) -> &'static str {
    match resolve {
        Resolve::Lww => "use `kvctl get`, `put`, `put --ttl`, `ttl`, `scan` or `del`, without conditions",
        Resolve::Siblings => "use `kvctl get`, `put`, `scan` or `del`, without conditions or a TTL",
        Resolve::Set => "use `kvctl add`, `remove`, `members`, `get`, `scan` or `del`",
        Resolve::Counter => "use `kvctl increment`, `get` or `scan`",
    }
}

/// An eventual keyspace, with flags that have been checked against it.
pub struct Keyspace<'a> {
    client: &'a Client,
    name: &'a str,
    cluster: &'a ClusterArgs,
    resolve: Resolve,
    via: Option<NodeId>,
    flags: Flags,
}

/// Returns the client's handle of one data type, with the flags applied. The four handles share no trait.
macro_rules! handle {
    ($keyspace:expr, $kind:ident) => {{
        let Keyspace { client, name, via, flags, .. } = $keyspace;
        let mut handle = client.$kind(name).await?;
        handle = flags.read.read_quorum.into_iter().fold(handle, |handle, r| handle.r(r));
        handle = flags.write.write_quorum.into_iter().fold(handle, |handle, w| handle.w(w));
        handle = via.iter().fold(handle, |handle, &node| handle.via(node.0));
        if flags.write.strict { handle.strict() } else { handle }
    }};
}
use handle;

impl<'a> Keyspace<'a> {
    /// Returns the keyspace if it is eventual, and `None` if it is strong.
    ///
    /// `strong_flag` is the name of a flag that was given and needs a strong keyspace. The call fails if any flag does
    /// not fit the keyspace.
    pub async fn find(
        client: &'a Client,
        target: &'a KeyspaceArgs,
        flags: Flags,
        strong_flag: Option<&str>,
    ) -> anyhow::Result<Option<Keyspace<'a>>> {
        let map = client.map().await?;
        let name = target.name()?;
        let Some((setting, pool)) = map.keyspace(name).and_then(|info| info.eventual.zip(map.pool(info.pool))) else {
            return flags.any().map_or(Ok(None), |flag| Err(needs_eventual(flag, name, "siblings|lww|set|counter")));
        };
        let resolve = setting.resolve;
        if let Some(flag) = strong_flag {
            return Err(needs_strong(flag, name, resolve));
        }
        for (flag, quorum) in [("-r", flags.read.read_quorum), ("-w", flags.write.write_quorum)] {
            if let Some(quorum) = quorum.filter(|&quorum| quorum > pool.replicas) {
                bail!("{flag} {quorum} exceeds the replica count of {name}; use 1 to {}", pool.replicas);
            }
        }
        let via = flags.via.via.as_ref().map(|text| ringkv_admin::find_node(&map, text)).transpose();
        // The exit code of an unknown node would be that of an absent key.
        let via = via.map_err(|error| anyhow::anyhow!("--via: {error}"))?.map(|node| node.id);
        Ok(Some(Keyspace { client, name, cluster: &target.cluster, resolve, via, flags }))
    }

    /// Returns the keyspace for `command`, which works only on sets.
    async fn of_sets(
        client: &'a Client,
        target: &'a KeyspaceArgs,
        flags: Flags,
        command: &str,
    ) -> anyhow::Result<Keyspace<'a>> {
        match Keyspace::find(client, target, flags, None).await? {
            Some(keyspace) if keyspace.resolve == Resolve::Set => Ok(keyspace),
            Some(keyspace) => Err(keyspace.lacks(command)),
            None => Err(needs_eventual(command, target.name()?, "set")),
        }
    }

    /// Returns the error for a subcommand or flag that the keyspace's data type does not offer.
    fn lacks(&self, feature: &str) -> anyhow::Error {
        let Keyspace { name, resolve, .. } = self;
        anyhow::anyhow!("{feature} does not apply to {name}, which is eventual ({resolve}); {}", offers(*resolve))
    }

    /// Reads the siblings or the elements of `key`.
    async fn read(&self, key: &Key) -> Result<Versioned, ringkv::Error> {
        match self.resolve {
            Resolve::Set => handle!(self, set).members(key).await,
            _ => handle!(self, siblings).get(key).await,
        }
    }

    /// Reads what a removal without `--context` removes.
    async fn read_before_removal(&self, key: &Key) -> anyhow::Result<Versioned> {
        self.read(key).await.context("nothing was removed, because the read that precedes the removal failed")
    }

    /// Returns the TTL of `key`.
    pub async fn ttl(&self, key: &Key) -> anyhow::Result<Ttl> {
        match self.resolve {
            Resolve::Lww => Ok(handle!(self, lww).ttl(key).await?),
            _ => Err(self.lacks("`kvctl ttl`")),
        }
    }

    /// Runs `kvctl get`.
    pub async fn get(&self, key: &Key) -> anyhow::Result<ExitCode> {
        match self.resolve {
            Resolve::Siblings | Resolve::Set => {
                let read = self.read(key).await?;
                if self.cluster.json {
                    print_or_exit(versioned_json(&read));
                } else if !read.values.is_empty() {
                    print_lines("value\t", &read.values);
                    print_or_exit(format_args!("context\t{}", read.context));
                }
                if read.values.is_empty() {
                    return Ok(not_found());
                }
            }
            Resolve::Lww => match handle!(self, lww).get_with_ttl(key).await? {
                None => return Ok(not_found()),
                Some((value, ttl)) if self.cluster.json => {
                    print_or_exit(json!({ "value": bytes_json(&value), "ttl_ms": ttl.map(ttl_to_ms) }))
                }
                Some((value, _)) => print_value(&value, self.cluster),
            },
            Resolve::Counter => {
                let sum = handle!(self, counter).get(key).await?;
                print_or_exit(if self.cluster.json { json!({ "value": sum }) } else { json!(sum) });
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn needs_eventual(feature: &str, name: &str, types: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{feature} needs an eventual keyspace, but {name} is strong; select one with --keyspace, or create one with \
         `kvctl keyspace create NAME --mode eventual --resolve {types}`"
    )
}

/// Runs `kvctl members`.
pub async fn members(KeyArgs { key, target }: KeyArgs, flags: Flags) -> anyhow::Result<ExitCode> {
    let client = target.connect().await?;
    let read = Keyspace::of_sets(&client, &target, flags, "`kvctl members`").await?.read(&key).await?;
    if target.cluster.json {
        print_or_exit(versioned_json(&read))
    } else {
        print_lines("", &read.values)
    }
    Ok(ExitCode::SUCCESS)
}

impl ElementArgs {
    /// Returns the distinct elements.
    fn read_elements(&self) -> anyhow::Result<Vec<Bytes>> {
        if self.elements.len() > 1 && self.elements.iter().any(|element| element == "-") {
            bail!("`-` reads one element from standard input, and must be the only element");
        }
        let distinct: std::collections::BTreeSet<&String> = self.elements.iter().collect();
        distinct.into_iter().cloned().map(|element| self.format.read(element, &self.key.target.cluster)).collect()
    }

    /// Runs `kvctl add`.
    pub async fn add(self, flags: Flags) -> anyhow::Result<ExitCode> {
        let elements = self.read_elements()?;
        let KeyArgs { key, target } = &self.key;
        let client = target.connect().await?;
        Keyspace::of_sets(&client, target, flags, "`kvctl add`").await?.add(key, elements).await
    }

    /// Runs `kvctl remove`.
    pub async fn remove(self, flags: Flags) -> anyhow::Result<ExitCode> {
        let elements = self.read_elements()?;
        let KeyArgs { key, target } = &self.key;
        let client = target.connect().await?;
        Keyspace::of_sets(&client, target, flags, "`kvctl remove`").await?.remove(key, elements).await
    }
}

fn versioned_json(read: &Versioned) -> serde_json::Value {
    let values: Vec<_> = read.values.iter().map(|value| bytes_json(value)).collect();
    json!({"values": values, "context": read.context.to_string()})
}

fn print_lines(prefix: &str, values: &[Bytes]) {
    let mut out = BufWriter::new(io::stdout().lock());
    let written = values.iter().try_for_each(|value| writeln!(out, "{prefix}{}", escaped(value)));
    exit_unless_written(written.and_then(|()| out.flush()));
}
