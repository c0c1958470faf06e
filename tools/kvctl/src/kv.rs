//! The `get`, `put` and `del` subcommands.

use std::io::{self, IsTerminal, Read, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow};
use ringkv::Client;
use ringkv::cli::Seeds;

use crate::ClusterArgs;

/// Connects to the cluster given by `args`.
pub async fn connect(args: &ClusterArgs) -> anyhow::Result<Client> {
    let seeds = Seeds::from_flag_or_env(&args.seeds);
    let builder = Client::builder().seeds(seeds.addresses()).keyspace(args.keyspace.as_str());
    let timeout = Duration::from_millis(args.timeout_ms);
    let client = builder.connect_timeout(timeout).call_timeout(timeout).connect().await;
    client.map_err(|error| anyhow!(seeds.explain(&error)))
}

/// Prints a key's value, or returns exit code 1 if the key is absent. A newline is added only on a terminal.
pub async fn get(args: &ClusterArgs, key: String) -> anyhow::Result<ExitCode> {
    let Some(value) = connect(args).await?.get(key).await? else {
        eprintln!("kvctl: key not found");
        return Ok(ExitCode::from(1));
    };
    let mut out = io::stdout().lock();
    out.write_all(&value.value)?;
    if io::stdout().is_terminal() {
        out.write_all(b"\n")?;
    }
    out.flush()?;
    Ok(ExitCode::SUCCESS)
}

/// Sets a key. The value `-` is read from standard input.
pub async fn put(args: &ClusterArgs, key: String, value: String) -> anyhow::Result<ExitCode> {
    let value = match value.as_str() {
        "-" => {
            let mut bytes = Vec::new();
            io::stdin().lock().read_to_end(&mut bytes).context("cannot read the value from standard input")?;
            bytes
        }
        _ => value.into_bytes(),
    };
    let written = connect(args).await?.put(key, value).await?;
    crate::print_best_effort(format_args!("written, version {}", written.version));
    Ok(ExitCode::SUCCESS)
}

/// Deletes a key.
pub async fn delete(args: &ClusterArgs, key: String) -> anyhow::Result<ExitCode> {
    let written = connect(args).await?.delete(key).await?;
    crate::print_best_effort(format_args!("deleted, version {}", written.version));
    Ok(ExitCode::SUCCESS)
}
