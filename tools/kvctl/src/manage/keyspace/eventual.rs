//! The options of `kvctl keyspace` that only eventual keyspaces have.

use anyhow::bail;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use ringkv_wire::eventual::{EventualSetting, Resolve};
use ringkv_wire::limits::REPLICAS_MAX;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::ClusterMap;
use serde::Serialize;

use super::parse_replicas;

/// How a keyspace is replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Linearizable, with Raft. A shard serves while a majority of its replicas is up.
    Strong,
    /// Without a leader. Any replica accepts writes, and the replicas converge later.
    Eventual,
}

/// The value of `-r` or `-w`: a count, or `None` for `majority`.
#[derive(Clone, Copy, Debug)]
pub struct Quorum(Option<u8>);

/// R and W.
#[derive(Debug, clap::Args)]
pub struct QuorumArgs {
    /// Eventual keyspaces: the replicas that a read asks by default, from 1 to N, or `majority`, as in a new keyspace.
    #[arg(long, short, value_name = "R", value_parser = parse_quorum, allow_negative_numbers = true)]
    read_quorum: Option<Quorum>,
    /// Eventual keyspaces: the nodes that store a write before it is acknowledged by default, from 1 to N, or
    /// `majority`, as in a new keyspace. With 1, a node that is cut off from all others still accepts writes.
    #[arg(long, short, value_name = "W", value_parser = parse_quorum, allow_negative_numbers = true)]
    write_quorum: Option<Quorum>,
}

/// The mode of a new keyspace, and the settings that depend on it.
#[derive(Debug, clap::Args)]
pub struct ModeArgs {
    /// How the keyspace is replicated. It cannot change later.
    #[arg(long, value_enum, default_value = "strong")]
    mode: Mode,
    /// Eventual keyspaces: what becomes of concurrent writes. It cannot change later [default: siblings].
    #[arg(long, value_name = "TYPE", value_parser = resolve_parser())]
    resolve: Option<Resolve>,
    #[command(flatten)]
    quorums: QuorumArgs,
}

fn parse_quorum(text: &str) -> Result<Quorum, String> {
    match parse_replicas(text) {
        Ok(count) => Ok(Quorum(Some(count))),
        Err(_) if text == "majority" => Ok(Quorum(None)),
        Err(_) => Err(format!("expected `majority`, or a number from 1 to the replica count (at most {REPLICAS_MAX})")),
    }
}

fn resolve_parser() -> impl TypedValueParser<Value = Resolve> {
    let values = [
        PossibleValue::new("siblings").help("A read returns all concurrent values"),
        PossibleValue::new("lww").help("Last writer wins: the value with the highest timestamp remains"),
        PossibleValue::new("set").help("A set, in which an addition wins over a concurrent removal"),
        PossibleValue::new("counter").help("A counter, to which all increments contribute"),
    ];
    let find =
        |name: String| Resolve::ALL.into_iter().find(|resolve| resolve.to_string() == name).ok_or("unknown type");
    PossibleValuesParser::new(values).try_map(find)
}

impl QuorumArgs {
    fn is_given(&self) -> bool {
        self.read_quorum.is_some() || self.write_quorum.is_some()
    }

    /// Returns R and W. One that was not given is taken from `old`, or else is a majority.
    fn or(&self, old: Option<EventualSetting>) -> (Option<u8>, Option<u8>) {
        (
            self.read_quorum.map_or(old.and_then(|old| old.read_quorum), |Quorum(new)| new),
            self.write_quorum.map_or(old.and_then(|old| old.write_quorum), |Quorum(new)| new),
        )
    }

    /// Returns the command that gives the keyspace `name` these values, if any was given.
    pub fn command(&self, map: &ClusterMap, name: &str) -> Option<Command> {
        let (read_quorum, write_quorum) = self.or(map.keyspace(name).and_then(|keyspace| keyspace.eventual));
        self.is_given().then(|| Command::SetQuorums { name: name.into(), read_quorum, write_quorum })
    }
}

impl ModeArgs {
    /// Returns the settings of an eventual keyspace, or `None` for a strong one. The cluster checks R and W against N.
    pub fn setting(&self) -> anyhow::Result<Option<EventualSetting>> {
        let resolve = self.resolve.unwrap_or(Resolve::Siblings);
        let (read_quorum, write_quorum) = self.quorums.or(None);
        match self.mode {
            Mode::Eventual => Ok(Some(EventualSetting { resolve, read_quorum, write_quorum })),
            Mode::Strong if self.resolve.is_some() => {
                bail!("a strong keyspace has no concurrent writes to resolve; add --mode eventual, or omit --resolve")
            }
            Mode::Strong if self.quorums.is_given() => {
                bail!("a strong keyspace has no R and W; add --mode eventual, or omit -r and -w")
            }
            Mode::Strong => Ok(None),
        }
    }
}
