//! The subcommands that read and write single keys, and the arguments that they share with `atomic` and `lock`.

mod atomic;
mod delete;
mod eventual;
mod get;
pub mod lock;
mod ttl;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use ringkv::internal::ClientExt;
use ringkv::{Client, IntoBytes, Value};
use ringkv_wire::command::{Action, Check, Command, Condition, Step, TtlChange};
use ringkv_wire::value::ttl_to_ms;
use serde_json::json;

use crate::data::notation::{Key, ValueFormat, key_parser};
use crate::output::{bytes_json, print_result};
use crate::{ClusterArgs, EXIT_REFUSED};
use eventual::{ContextFlag, ElementArgs, Flags, Keyspace, ReadFlags, ViaFlag, WriteFlags, first_set};

const WRITE_EXIT_CODES: &str = "\
Exit codes:
  0  written
  1  the key is full, is not a number or would overflow; nothing has changed
  2  invalid arguments, or the cluster cannot be reached; nothing has changed
  3  only some elements of a set were written
  4  a condition failed; nothing has changed
  5  outcome unknown: the write may or may not have been applied
  8  the write to an eventual keyspace is stored, but on fewer than W nodes; do not repeat it";

/// The subcommands that work on keys.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Print the value of a key, and with --json its version and TTL. Exits with 1 if the key is absent.
    ///
    /// For siblings and sets, the command prints one line `value<TAB>VALUE` per value, escaped as by `kvctl scan`, and
    /// then `context<TAB>CONTEXT`. A write with --context CONTEXT replaces exactly those values.
    Get(get::GetArgs),
    /// Set a key. Exits with 4 if a condition fails, and with 5 if the write may or may not have been applied.
    ///
    /// In a keyspace with siblings, the value replaces those that --context covers. Without --context, it replaces
    /// nothing and becomes another sibling.
    #[command(after_long_help = WRITE_EXIT_CODES)]
    Put(PutArgs),
    /// Delete keys, or all keys with a prefix or in a range. Exits with 1 if there was nothing to delete.
    ///
    /// Several keys are not deleted atomically, and a key that is written meanwhile may stay.
    ///
    /// For siblings and sets, the command reads the key and deletes what it has read, or else what --context covers.
    /// Concurrent writes survive. An eventual counter cannot be deleted.
    #[command(visible_alias = "delete", after_long_help = delete::EXIT_CODES)]
    Del(delete::DeleteArgs),
    /// Add to a counter, and print the sum. Exits with 1 if the value is not a number, or the sum overflows.
    ///
    /// A counter is a signed 64-bit number in decimal. An absent key counts as 0. In an eventual keyspace of
    /// counters, the command prints the number of copies, and `kvctl get` prints the sum.
    #[command(visible_alias = "incr", after_long_help = WRITE_EXIT_CODES)]
    Increment(IncrementArgs),
    /// Add elements to a set in an eventual keyspace.
    #[command(after_long_help = WRITE_EXIT_CODES)]
    Add {
        #[command(flatten)]
        args: ElementArgs,
        #[command(flatten)]
        write: WriteFlags,
        #[command(flatten)]
        via: ViaFlag,
    },
    /// Remove elements from a set in an eventual keyspace. Exits with 1 if it has none of them.
    ///
    /// The command reads the set and undoes the additions that it has read, or else those that --context covers. A
    /// concurrent addition survives.
    #[command(after_long_help = WRITE_EXIT_CODES)]
    Remove {
        #[command(flatten)]
        args: ElementArgs,
        #[command(flatten)]
        flags: Flags,
    },
    /// Print the elements of a set in an eventual keyspace, one per line, and with --json also the context.
    Members {
        #[command(flatten)]
        key: KeyArgs,
        #[command(flatten)]
        read: ReadFlags,
        #[command(flatten)]
        via: ViaFlag,
    },
    /// Append to a value, and print its new length. An absent key is created, and a TTL stays.
    Append {
        #[command(flatten)]
        key: KeyArgs,
        /// Bytes to append; `-` reads them from standard input.
        #[arg(allow_negative_numbers = true)]
        value: String,
        #[command(flatten)]
        format: ValueFormat,
    },
    /// Set the TTL of a key. Exits with 1 if the key is absent.
    Expire {
        #[command(flatten)]
        key: KeyArgs,
        /// Time until the key expires, for example 500ms, 30s or 7d.
        #[arg(allow_hyphen_values = true, value_parser = ttl::parse)]
        ttl: Duration,
    },
    /// Remove the TTL of a key. Exits with 1 if the key is absent.
    Persist(KeyArgs),
    /// Print the time until a key expires. Exits with 1 if the key is absent.
    Ttl(KeyArgs),
    /// Check conditions and change any keys, all or nothing.
    #[command(after_help = atomic::SYNTAX)]
    Atomic(atomic::AtomicArgs),
    /// Run a program while holding a lock.
    ///
    /// kvctl renews the lock while the program runs, and releases it afterwards. The program finds the fencing token
    /// in $RINGKV_LOCK_TOKEN, and the value of the lock's key in $RINGKV_LOCK_OWNER. The lock also covers the
    /// program's background jobs. If it is lost, or a tenth of the TTL before it would expire, the program and all its
    /// descendants get SIGTERM, and SIGKILL after that time. If kvctl is killed, they are killed too.
    #[command(after_help = lock::EXIT_CODES)]
    Lock(lock::LockArgs),
}

/// The arguments that select a keyspace of a cluster.
#[derive(Debug, Args)]
pub struct KeyspaceArgs {
    /// The keyspace to use [default: that of the URL, or else `default`].
    #[arg(long, value_name = "NAME", display_order = 100)]
    pub keyspace: Option<String>,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

/// The arguments that select a key.
#[derive(Debug, Args)]
pub struct KeyArgs {
    /// The key, as `scan` prints it: text with escapes such as \xff, or a tuple such as ("user", 42).
    #[arg(value_parser = key_parser())]
    pub key: Key,
    #[command(flatten)]
    pub target: KeyspaceArgs,
}

/// The conditions that `put` and `del` share.
#[derive(Debug, Args)]
pub struct Conditions {
    /// Write only if the key has this version, which `get --json` shows.
    #[arg(long, value_name = "VERSION", allow_negative_numbers = true, value_parser = parse_version)]
    if_version: Option<u64>,
    /// Write only if the key has this value.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    if_value: Option<String>,
}

/// The arguments of `kvctl put`.
#[derive(Debug, Args)]
pub struct PutArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// Value to store; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    value: String,
    #[command(flatten)]
    format: ValueFormat,
    /// Time until the key expires, for example 500ms, 30s or 7d [default: never, even if the key had a TTL].
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = ttl::parse)]
    ttl: Option<Duration>,
    /// Write only if the key is absent.
    #[arg(long, conflicts_with_all = ["if_version", "if_value"])]
    if_absent: bool,
    #[command(flatten)]
    conditions: Conditions,
    #[command(flatten)]
    context: ContextFlag,
    #[command(flatten)]
    write: WriteFlags,
    #[command(flatten)]
    via: ViaFlag,
}

/// The arguments of `kvctl increment`.
#[derive(Debug, Args)]
pub struct IncrementArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// The number to add. It may be negative.
    #[arg(default_value = "1", allow_negative_numbers = true, value_parser = parse_amount)]
    amount: i64,
    /// Give the counter this TTL if it has none, for example 60s [default: the TTL stays as it is].
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = ttl::parse)]
    ttl: Option<Duration>,
    #[command(flatten)]
    write: WriteFlags,
    #[command(flatten)]
    via: ViaFlag,
}

impl KeyCommand {
    pub fn target(&self) -> &KeyspaceArgs {
        match self {
            KeyCommand::Get(get::GetArgs { key, .. })
            | KeyCommand::Put(PutArgs { key, .. })
            | KeyCommand::Increment(IncrementArgs { key, .. })
            | KeyCommand::Add { args: ElementArgs { key, .. }, .. }
            | KeyCommand::Remove { args: ElementArgs { key, .. }, .. }
            | KeyCommand::Members { key, .. }
            | KeyCommand::Append { key, .. }
            | KeyCommand::Expire { key, .. }
            | KeyCommand::Persist(key)
            | KeyCommand::Ttl(key)
            | KeyCommand::Lock(lock::LockArgs { key, .. }) => &key.target,
            KeyCommand::Del(args) => &args.target,
            KeyCommand::Atomic(args) => &args.target,
        }
    }

    pub async fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            KeyCommand::Get(args) => get::run(args).await,
            KeyCommand::Put(args) => put(args).await,
            KeyCommand::Del(args) => delete::run(args).await,
            KeyCommand::Increment(args) => increment(args).await,
            KeyCommand::Add { args, write, via } => args.add(Flags { write, via, ..Flags::default() }).await,
            KeyCommand::Remove { args, flags } => args.remove(flags).await,
            KeyCommand::Members { key, read, via } => {
                eventual::members(key, Flags { read, via, ..Flags::default() }).await
            }
            KeyCommand::Append { key, value, format } => append(format.read(value, &key.target.cluster)?, key).await,
            KeyCommand::Expire { key, ttl } => ttl::expire(key, ttl).await,
            KeyCommand::Persist(key) => ttl::persist(key).await,
            KeyCommand::Ttl(key) => ttl::show(key).await,
            KeyCommand::Atomic(args) => atomic::run(args).await,
            KeyCommand::Lock(args) => lock::run(args).await,
        }
    }
}

impl KeyspaceArgs {
    /// Returns the name of the keyspace.
    pub fn name(&self) -> anyhow::Result<&str> {
        Ok(self.keyspace.as_deref().unwrap_or(self.cluster.connection()?.keyspace()))
    }

    pub async fn connect(&self) -> anyhow::Result<Client> {
        self.cluster.client(self.name()?, None).await
    }

    /// Connects a client for the subcommand `command`, which eventual keyspaces do not offer.
    pub async fn connect_strong(&self, command: &str) -> anyhow::Result<Client> {
        let client = self.connect().await?;
        match client.map().await?.keyspace(self.name()?).and_then(|info| info.eventual) {
            Some(setting) => Err(eventual::needs_strong(&format!("`kvctl {command}`"), self.name()?, setting.resolve)),
            None => Ok(client),
        }
    }
}

impl Conditions {
    /// Returns the name of a flag that is set.
    fn any(&self) -> Option<&'static str> {
        first_set([("--if-version", self.if_version.is_some()), ("--if-value", self.if_value.is_some())])
    }

    fn of(self, key: &Key, format: ValueFormat) -> anyhow::Result<Vec<Condition>> {
        let value = self.if_value.map(|value| format.decode(value.into())).transpose()?;
        let checks = [self.if_version.map(Check::Version), value.map(Check::Value)];
        Ok(checks.into_iter().flatten().map(|check| Condition { key: key.into_bytes(), check }).collect())
    }
}

fn parse_version(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "a version is a positive whole number; `kvctl get --json` shows it".to_owned())
}

fn parse_amount(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_| format!("expected a whole number from {} to {}", i64::MIN, i64::MAX))
}

fn not_found() -> ExitCode {
    ringkv_process::errln!("kvctl: key not found");
    ExitCode::from(EXIT_REFUSED)
}

/// Returns a value with its version and TTL. A value that is not UTF-8 is an array of bytes.
pub fn value_json(value: &Value) -> serde_json::Value {
    json!({"value": bytes_json(value), "version": value.version, "ttl_ms": value.ttl.map(ttl_to_ms)})
}

async fn put(args: PutArgs) -> anyhow::Result<ExitCode> {
    let KeyArgs { key, target } = args.key;
    let value = args.format.read(args.value, &target.cluster)?;
    let client = target.connect().await?;
    let flags = Flags { context: args.context, write: args.write, via: args.via, ..Flags::default() };
    let strong_flag = first_set([("--if-absent", args.if_absent)]);
    if let Some(keyspace) = Keyspace::find(&client, &target, flags, strong_flag.or(args.conditions.any())).await? {
        return keyspace.put(&key, value, args.ttl).await;
    }
    let mut conditions = args.conditions.of(&key, args.format)?;
    conditions.extend(args.if_absent.then(|| Condition { key: key.clone().into(), check: Check::Absent }));
    let version = if conditions.is_empty() {
        client.put(key, value).ttl(args.ttl).await?.version
    } else {
        let ttl = args.ttl.map_or(TtlChange::Clear, |ttl| TtlChange::Set(ttl_to_ms(ttl)));
        let steps = vec![Step { key: key.into(), action: Action::Put(value), ttl }];
        atomic::commit(&client, &Command { conditions, steps }, &target.cluster)
            .await?
            .version
            .context("the reply has no version")?
    };
    print_result(&target.cluster, json!({ "version": version }), format!("written, version {version}"));
    Ok(ExitCode::SUCCESS)
}

async fn increment(args: IncrementArgs) -> anyhow::Result<ExitCode> {
    let KeyArgs { key, target } = args.key;
    let client = target.connect().await?;
    let flags = Flags { write: args.write, via: args.via, ..Flags::default() };
    if let Some(keyspace) = Keyspace::find(&client, &target, flags, args.ttl.map(|_| "--ttl")).await? {
        return keyspace.increment(&key, args.amount).await;
    }
    let ttl = args.ttl.map_or(TtlChange::Keep, |ttl| TtlChange::SetIfNone(ttl_to_ms(ttl)));
    let steps = vec![Step { key: key.into(), action: Action::Increment(args.amount), ttl }];
    let command = Command { conditions: Vec::new(), steps };
    let commit = atomic::commit(&client, &command, &target.cluster).await?;
    let sum = commit.number(0).context("the reply has no sum")?;
    print_result(&target.cluster, json!({ "value": sum, "version": commit.version }), sum);
    Ok(ExitCode::SUCCESS)
}

async fn append(value: ringkv::Bytes, KeyArgs { key, target }: KeyArgs) -> anyhow::Result<ExitCode> {
    let length = target.connect_strong("append").await?.append(key, value).await?;
    print_result(&target.cluster, json!({ "length": length }), format!("appended, length {length}"));
    Ok(ExitCode::SUCCESS)
}
