//! The `get`, `put` and `del` subcommands.

use std::io::{self, IsTerminal, Read, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow};
use ringkv::Client;
use ringkv::cli::Seeds;
use ringkv_wire::ring::topology::DEFAULT_KEYSPACE;
use serde_json::json;

use crate::ClusterArgs;
use crate::output::print_result;

/// The arguments that select a key.
#[derive(Debug, clap::Args)]
pub struct KeyArgs {
    /// The key.
    key: String,
    /// The keyspace of the key.
    #[arg(long, default_value = DEFAULT_KEYSPACE, value_name = "NAME")]
    keyspace: String,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

async fn connect(args: &KeyArgs) -> anyhow::Result<Client> {
    let seeds = Seeds::from_flag_or_env(&args.cluster.seeds);
    let builder = Client::builder().seeds(seeds.addresses()).keyspace(args.keyspace.as_str());
    let mut builder = builder.connect_timeout(args.cluster.timeout());
    if let Some(timeout_ms) = args.cluster.timeout_ms {
        builder = builder.call_timeout(Duration::from_millis(timeout_ms.into()));
    }
    let client = builder.connect().await;
    client.map_err(|error| anyhow!(seeds.explain(&error)))
}

/// Prints a key's value, or returns exit code 1 if the key is absent. A newline is added only on a terminal.
///
/// In JSON, a value that is not UTF-8 is an array of bytes.
pub async fn get(args: KeyArgs) -> anyhow::Result<ExitCode> {
    let Some(value) = connect(&args).await?.get(args.key).await? else {
        ringkv_process::errln!("kvctl: key not found");
        return Ok(ExitCode::from(1));
    };
    if args.cluster.json {
        let text = str::from_utf8(&value.value).map_or_else(|_| json!(&value.value[..]), |text| json!(text));
        crate::print_or_exit(json!({"value": text, "version": value.version}));
        return Ok(ExitCode::SUCCESS);
    }
    let mut out = io::stdout().lock();
    let end: &[u8] = if out.is_terminal() { b"\n" } else { b"" };
    crate::exit_unless_written(
        out.write_all(&value.value).and_then(|()| out.write_all(end)).and_then(|()| out.flush()),
    );
    Ok(ExitCode::SUCCESS)
}

/// Sets a key. The value `-` is read from standard input.
pub async fn put(args: KeyArgs, value: String) -> anyhow::Result<ExitCode> {
    let value = match value.as_str() {
        "-" => {
            let mut bytes = Vec::new();
            io::stdin().lock().read_to_end(&mut bytes).context("cannot read the value from standard input")?;
            bytes
        }
        _ => value.into_bytes(),
    };
    let version = connect(&args).await?.put(args.key, value).await?.version;
    print_result(&args.cluster, json!({ "version": version }), format!("written, version {version}"));
    Ok(ExitCode::SUCCESS)
}

/// Deletes a key.
pub async fn delete(args: KeyArgs) -> anyhow::Result<ExitCode> {
    let version = connect(&args).await?.delete(args.key).await?.version;
    print_result(&args.cluster, json!({ "version": version }), format!("deleted, version {version}"));
    Ok(ExitCode::SUCCESS)
}
