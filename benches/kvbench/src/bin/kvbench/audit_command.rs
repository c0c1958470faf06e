//! The `kvbench audit-load` and `kvbench audit-check` commands.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use kvbench::audit::{self, Call, Load, Promises};
use ringkv::internal::Endpoint;
use ringkv::{Builder, Client};

use crate::{HISTORY_CONNECT_TIMEOUT, output};

/// The most findings that are printed.
const FINDINGS_SHOWN_MAX: usize = 20;

/// The two steps of an audit of eventual keyspaces.
#[derive(Debug, clap::Subcommand)]
pub enum AuditCommand {
    /// Records additions, removals, increments and reads on eventual keyspaces, with random quorums and coordinators
    AuditLoad {
        #[command(flatten)]
        common: Common,
        /// Name of a keyspace that was created with `--resolve set`.
        #[arg(long, value_name = "KEYSPACE")]
        sets: String,
        /// Name of a keyspace that was created with `--resolve counter`.
        #[arg(long, value_name = "KEYSPACE")]
        counters: String,
        /// Duration of the load, in seconds.
        #[arg(long, default_value_t = 10, value_name = "S", value_parser = clap::value_parser!(u32).range(1..=3600))]
        seconds: u32,
        /// Ends the load early once this file exists.
        #[arg(long, value_name = "FILE")]
        stop_file: Option<PathBuf>,
        /// Seed for the random choices.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Checks the history of audit-load against itself and against every replica; exits with 1 after a violation
    ///
    /// Run it once `kvctl status` shows that the replicas have agreed since the end of the load.
    AuditCheck {
        #[command(flatten)]
        common: Common,
        /// The most nodes that have lost their data at a time. A write with no more copies than this may be lost.
        #[arg(long, default_value_t = 0, value_name = "COUNT")]
        lost_nodes: u8,
        /// Requires a read to reflect each earlier strict write with R + W above this replica count. That holds only if
        /// no replica was lost or evacuated.
        #[arg(long, value_name = "N", conflicts_with = "lost_nodes")]
        overlap_replicas: Option<u8>,
    },
}

/// The arguments of both steps.
#[derive(Debug, clap::Args)]
pub struct Common {
    /// Comma-separated addresses of one or more nodes [default: $RINGKV_SEEDS, or else 127.0.0.1:7400].
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    seeds: Vec<String>,
    /// The cluster as a URL, such as `ringkv://db1,db2/shop` [default: $RINGKV_URL, which overrides $RINGKV_SEEDS].
    #[arg(long, conflicts_with = "seeds")]
    url: Option<String>,
    /// File with the credential for a secured cluster [default: $RINGKV_CREDENTIAL_FILE, or else the credential in
    /// $RINGKV_CREDENTIAL].
    #[arg(long, value_name = "FILE")]
    credential_file: Option<PathBuf>,
    /// The file of the calls, as JSON lines.
    #[arg(long, value_name = "FILE")]
    history: PathBuf,
}

impl Common {
    async fn connect(&self) -> anyhow::Result<(Builder, Client)> {
        let endpoint = Endpoint::choose(self.url.as_deref(), &self.seeds)?;
        let builder = endpoint.builder(endpoint.credential(self.credential_file.as_deref())?);
        let builder = builder.connect_timeout(endpoint.connect_timeout.unwrap_or(HISTORY_CONNECT_TIMEOUT));
        let client = builder.clone().connect().await.map_err(|error| anyhow!(endpoint.explain(&error)))?;
        Ok((builder, client))
    }
}

/// Runs the command, and returns whether it has found no violation.
pub async fn run(command: &AuditCommand) -> anyhow::Result<bool> {
    match command {
        AuditCommand::AuditLoad { common, sets, counters, seconds, stop_file, seed } => {
            // A bad path must not waste a run.
            write_history(&common.history, &[])?;
            let load = Load {
                sets: sets.clone(),
                counters: counters.clone(),
                prefix: format!("{:08x}-", rand::random::<u32>()),
                seed: *seed,
                duration: Duration::from_secs((*seconds).into()),
                stop_file: stop_file.clone(),
            };
            let (builder, _) = common.connect().await?;
            let history = audit::record(&builder, &load).await?;
            write_history(&common.history, &history)?;
            output::print(&format!("recorded {} calls\n", history.len()))?;
            Ok(true)
        }
        AuditCommand::AuditCheck { common, lost_nodes, overlap_replicas } => {
            let mut history = read_history(&common.history)?;
            let calls = history.len();
            history.extend(audit::inspect(&common.connect().await?.1, &history).await?);
            let promises = Promises { lost_nodes: *lost_nodes, overlap_replicas: *overlap_replicas };
            let findings = audit::check(&history, promises);
            let shown: String = findings.iter().take(FINDINGS_SHOWN_MAX).map(|text| format!("{text}\n")).collect();
            let count = findings.len();
            let finals = history.len() - calls;
            output::print(&format!("{count} findings in {calls} calls and {finals} final states\n{shown}"))?;
            Ok(findings.is_empty())
        }
    }
}

fn write_history(path: &Path, history: &[Call]) -> anyhow::Result<()> {
    output::write(path, |file| history.iter().try_for_each(|call| writeln!(file, "{}", serde_json::to_string(call)?)))
}

fn read_history(path: &Path) -> anyhow::Result<Vec<Call>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    let history: Result<Vec<Call>, _> = serde_json::Deserializer::from_str(&text).into_iter().collect();
    let history = history.with_context(|| format!("{} is not a history of audit-load", path.display()))?;
    anyhow::ensure!(!history.is_empty(), "{} has no calls; record some with audit-load", path.display());
    Ok(history)
}
