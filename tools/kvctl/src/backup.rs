//! `kvctl backup`: incremental backups of a running cluster to a directory or to S3. See `docs/design/backup.md`.
//!
//! `source` reads a cluster, and `restore` prepares a new one. [`ringkv_backup`] has the files and the loops over keys.

mod restore;
mod source;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use ringkv::Client;
use ringkv_backup::manifest::{BackupId, Manifest};
use ringkv_backup::prune::{self, Retention};
use ringkv_backup::repository::{Damaged, Repository};
use ringkv_backup::restore::Totals;
use ringkv_backup::{create, layer, location};
use ringkv_process::errln;
use ringkv_process::machine::facts::wall_ms;
use serde_json::{Value, json};

use crate::output::{count, names, print_result, progress_bar, table};
use crate::{ClusterArgs, EXIT_UNDERREPLICATED, EXIT_UNFINISHED, refused};
use restore::{PROGRESS, Restore};

/// Exit code of a restore that has left out values.
const EXIT_OMITTED: u8 = 4;
/// The default timeout of a call, ms. It allows for a failover, and for the write throttle during a restore.
const CALL_TIMEOUT_MS: u32 = 60_000;

pub const HELP: &str = "\
A LOCATION is a directory, or s3://BUCKET/PREFIX. S3 is configured by AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
AWS_SESSION_TOKEN and AWS_REGION; another server also needs AWS_ENDPOINT, and AWS_ALLOW_HTTP=true if it has no TLS.

Exit codes:
  0  done
  1  the backup is damaged or incomplete, or the cluster refused; nothing was restored
  2  invalid arguments, or the cluster or the location failed; earlier backups are intact
  3  the restore stopped halfway; run it again to resume
  4  the restore has left out values that exceed the limits of their eventual key
  8  the backup is written, but an eventual shard was read from fewer than all its owners";

/// The subcommands of `kvctl backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up all keyspaces while the cluster serves. Only the changes since the newest backup are stored.
    ///
    /// The backup contains every write that was acknowledged before the command began. It is not a snapshot of one
    /// moment: it may also contain some of the later writes.
    #[command(after_long_help = HELP)]
    Create {
        /// A directory, which is created if necessary, or s3://BUCKET/PREFIX.
        location: String,
        /// Store all data again, so that the backup shares no file with earlier ones.
        #[arg(long)]
        full: bool,
    },
    /// List the backups of a location, the oldest first. The command reads only their manifests.
    #[command(after_long_help = HELP)]
    List {
        /// A directory, or s3://BUCKET/PREFIX.
        location: String,
    },
    /// Read a whole backup, and check that it is complete and intact. The command needs no cluster.
    #[command(after_long_help = HELP)]
    Verify(Selection),
    /// Verify a backup, and load it into a new, empty cluster of any size. Run the command again to resume it.
    ///
    /// Start the applications only after the command has ended. Keys get new versions, which are above all versions of
    /// the old cluster. Tokens, certificates and cluster settings are not restored.
    #[command(after_long_help = HELP)]
    Restore(Selection),
    /// Delete old backups, and the data that no other backup needs. A backup may run at the same time.
    #[command(after_long_help = HELP)]
    Prune {
        /// A directory, or s3://BUCKET/PREFIX.
        location: String,
        /// The number of newest backups to keep, at least 1.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        keep: u32,
        /// Also keep all backups that are younger than this, for example 30d.
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        keep_within: Option<Duration>,
        /// Show what would be deleted, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
}

/// The arguments that name one backup.
#[derive(Debug, Args)]
pub struct Selection {
    /// A directory, or s3://BUCKET/PREFIX.
    location: String,
    /// The backup, as `kvctl backup list` shows it [default: the newest].
    #[arg(long, value_name = "ID")]
    backup: Option<BackupId>,
}

impl BackupCommand {
    pub fn needs_cluster(&self) -> bool {
        matches!(self, BackupCommand::Create { .. } | BackupCommand::Restore(_))
    }
}

/// Runs `kvctl backup`.
pub async fn run(command: BackupCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let result = match command {
        BackupCommand::Create { location, full } => run_create(&location, full, args).await,
        BackupCommand::List { location } => run_list(&location::open(&location, false)?, args).await,
        BackupCommand::Verify(selection) => run_verify(selection, args).await,
        BackupCommand::Restore(selection) => run_restore(selection, args).await,
        BackupCommand::Prune { location, keep, keep_within, dry_run } => {
            let within_ms = ringkv_wire::value::ttl_to_ms(keep_within.unwrap_or_default());
            let retention = Retention { newest: keep as usize, within_ms };
            run_prune(&location::open(&location, false)?, retention, dry_run, args).await
        }
    };
    result.map_err(|error| match error.is::<Damaged>() {
        true => refused(format!("the backup is unusable: {error:#}; `kvctl backup list` shows the others")),
        false => error,
    })
}

async fn run_create(location: &str, is_full: bool, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let id = BackupId { started_ms: wall_ms(), random: rand::random() };
    let mut cluster = source::Cluster::connect(args).await?;
    if cluster.admin.map.keyspace(PROGRESS).is_some() {
        return Err(refused("the cluster has an unfinished restore; finish it with `kvctl backup restore`".into()));
    }
    let repository = location::open(location, true)?;
    if let Some(problem) = repository.catalog().await?.complete.last().and_then(future_dated) {
        errln!("kvctl: {problem}");
    }
    let bar = progress_bar(None, "{spinner} backing up {msg}: {human_pos} keys ({per_sec})");
    let created = create::create(&repository, &mut cluster, (id, is_full), &bar).await;
    drop(bar);
    let manifest = created.map_err(|error| anyhow!("the backup failed, and earlier ones are intact: {error:#}"))?;
    let text = format!("created {}; wrote {}", describe(id, &manifest), ByteSize(manifest.written_bytes));
    print_result(args, manifest_json(id, &manifest), text);
    warn_of_gaps(&manifest);
    Ok(ExitCode::from(if manifest.reached_all_owners() { 0 } else { EXIT_UNDERREPLICATED }))
}

async fn run_list(repository: &Repository, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let catalog = repository.catalog().await?;
    let (mut rows, mut backups) = (table(["backup", "state", "keyspaces", "keys", "size", "added"]), Vec::new());
    for &id in catalog.complete.union(&catalog.pending) {
        let (json, numbers) = match repository.manifest(id).await {
            Ok(Some(it)) => {
                let sizes = [it.bytes(), it.written_bytes].map(|bytes| ByteSize(bytes).to_string());
                (manifest_json(id, &it), [[it.keyspaces.len().to_string(), it.keys().to_string()], sizes].concat())
            }
            Err(error) if !error.is::<Damaged>() => return Err(error),
            other => {
                let state = if other.is_ok() { "unfinished" } else { "damaged" };
                (json!({"id": id.to_string(), "started": id.started(), "state": state}), vec!["-".to_owned(); 4])
            }
        };
        let state = json["state"].as_str().unwrap_or_default().to_owned();
        rows.add_row([id.to_string(), state].into_iter().chain(numbers));
        backups.push(json);
    }
    let text = if backups.is_empty() { "The location has no backups.".to_owned() } else { rows.trim_fmt() };
    print_result(args, json!({ "backups": backups }), text);
    Ok(ExitCode::SUCCESS)
}

async fn run_verify(selection: Selection, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let repository = location::open(&selection.location, false)?;
    let (id, manifest) = select(&repository, selection.backup).await?;
    layer::verify(&repository, &manifest, &key_bar("verifying", &manifest)).await?;
    print_result(args, manifest_json(id, &manifest), format!("verified {}", describe(id, &manifest)));
    warn_of_gaps(&manifest);
    Ok(ExitCode::SUCCESS)
}

async fn run_restore(selection: Selection, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let repository = &location::open(&selection.location, false)?;
    let (id, ref manifest) = select(repository, selection.backup).await?;
    let (admin, totals) = (args.connect().await?, Totals::default());
    let mut restore = Restore { repository, id, manifest, args, admin, totals };
    // The first check only saves the wait for the verification, which may take hours.
    restore.check_target().await?;
    layer::verify(repository, manifest, &key_bar("verifying", manifest)).await?;
    restore.check_target().await?;
    let restored = restore.run(&key_bar("restoring", manifest)).await;
    if let Err(error) = restored {
        errln!("kvctl: the restore stopped: {error:#}; run the command again with `--backup {id}` to resume it");
        return Ok(ExitCode::from(EXIT_UNFINISHED));
    }
    let (Totals { expired, omitted }, mut json) = (restore.totals, manifest_json(id, manifest));
    (json["expired_keys"], json["omitted_values"]) = (json!(expired), json!(omitted));
    let mut text = format!("restored {}", describe(id, manifest));
    for (number, noun, fate) in [(expired, "key", "had expired"), (omitted, "value", "did not fit")] {
        text.extend((number > 0).then(|| format!("; {} {fate}", count(number as usize, noun))));
    }
    print_result(args, json, text);
    warn_of_gaps(manifest);
    Ok(ExitCode::from(if omitted > 0 { EXIT_OMITTED } else { 0 }))
}

async fn run_prune(
    repository: &Repository,
    retention: Retention,
    is_dry_run: bool,
    args: &ClusterArgs,
) -> anyhow::Result<ExitCode> {
    let plan = plan_prune(repository, retention).await?;
    let freed_bytes = if is_dry_run { 0 } else { prune::prune(repository, &plan).await? };
    let [kept, deleted] = [&plan.kept, &plan.expired].map(|ids| Vec::from_iter(ids.iter().map(BackupId::to_string)));
    let (number, rest) = (count(deleted.len(), "backup"), kept.len());
    let summary = match is_dry_run {
        true => format!("would delete {number}, and keep {rest}"),
        false => format!("deleted {number}, kept {rest}, and freed {}", ByteSize(freed_bytes)),
    };
    let text = deleted.iter().fold(summary, |text, id| format!("{text}\n  {id}"));
    let json = json!({"deleted": deleted, "kept": kept, "freed_bytes": freed_bytes, "dry_run": is_dry_run});
    print_result(args, json, text);
    Ok(ExitCode::SUCCESS)
}

/// Returns the backup `id`, or else the newest one. Refuses to choose if a wrong clock may have changed the order.
async fn select(repository: &Repository, id: Option<BackupId>) -> anyhow::Result<(BackupId, Manifest)> {
    let complete = repository.catalog().await?.complete;
    match complete.last().and_then(future_dated) {
        Some(problem) if id.is_none() && complete.len() > 1 => {
            Err(refused(format!("name a backup with --backup, because {problem}")))
        }
        _ => repository.find(id).await,
    }
}

async fn plan_prune(repository: &Repository, retention: Retention) -> anyhow::Result<prune::Plan> {
    let plan = prune::plan(repository, retention, wall_ms()).await?;
    match plan.kept.last().and_then(future_dated) {
        Some(problem) => Err(refused(format!("nothing was pruned, because {problem}"))),
        None => Ok(plan),
    }
}

/// Describes a backup whose ID is ahead of the clock. It would pass for the newest in a restore and in a prune.
fn future_dated(id: &BackupId) -> Option<String> {
    const SKEW_MAX_MS: u64 = 60_000;
    (id.started_ms > wall_ms() + SKEW_MAX_MS).then(|| {
        format!(
            "backup {id} is dated in the future and counts as the newest; correct the clock, or delete its manifest"
        )
    })
}

fn key_bar(verb: &str, manifest: &Manifest) -> ProgressBar {
    progress_bar(
        Some(manifest.keys()),
        &format!("{verb} {{bar:24}} {{human_pos}} of {{human_len}} keys, {{eta}} left {{msg}}"),
    )
}

fn describe(id: BackupId, manifest: &Manifest) -> String {
    let (keys, keyspaces) = (count(manifest.keys() as usize, "key"), count(manifest.keyspaces.len(), "keyspace"));
    format!("backup {id} with {keys} in {keyspaces}")
}

fn manifest_json(id: BackupId, manifest: &Manifest) -> Value {
    let keyspaces = manifest.keyspaces.iter().map(
        |it| json!({"name": it.settings.name, "keys": it.content.keys, "layers": it.layers.len(), "gaps": it.gaps}),
    );
    json!({
        "id": id.to_string(),
        "started": id.started(),
        "state": if manifest.reached_all_owners() { "complete" } else { "degraded" },
        "cluster": manifest.cluster,
        "keys": manifest.keys(),
        "bytes": manifest.bytes(),
        "written_bytes": manifest.written_bytes,
        "keyspaces": Value::from_iter(keyspaces),
    })
}

fn warn_of_gaps(manifest: &Manifest) {
    for keyspace in manifest.keyspaces.iter().filter(|keyspace| !keyspace.gaps.is_empty()) {
        let shards =
            names(keyspace.gaps.iter().map(|gap| format!("{} ({} of {})", gap.shard, gap.reached, gap.owners)));
        errln!(
            "kvctl: keyspace {} was read from fewer than all owners, so the backup lacks any write that only the \
             others held. Shards: {shards}",
            keyspace.settings.name
        );
    }
}

/// Connects a client to `keyspace`.
async fn connect(args: &ClusterArgs, keyspace: &str) -> anyhow::Result<Client> {
    let cluster = ClusterArgs { timeout_ms: args.timeout_ms.or(Some(CALL_TIMEOUT_MS)), ..args.clone() };
    cluster.client(keyspace, None).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn backup_from_a_clock_that_was_ahead_is_not_taken_for_the_newest() {
        let dir = tempfile::tempdir().unwrap();
        let repository = location::open(dir.path().to_str().unwrap(), false).unwrap();
        let [past, future] = [0, 2 * wall_ms()].map(|started_ms| BackupId { started_ms, random: 0 });
        let manifest = r#"{"format":1,"cluster":"","default_replicas":1,"written_bytes":0,"keyspaces":[]}"#;
        let select = async |id| select(&repository, id).await.map(|(id, _)| id);
        repository.put(&future.manifest_file(), manifest.into()).await.unwrap();
        assert_eq!(select(None).await.unwrap(), future);
        repository.put(&past.manifest_file(), manifest.into()).await.unwrap();
        assert!(select(None).await.unwrap_err().to_string().contains("--backup"));
        assert_eq!(select(Some(past)).await.unwrap(), past);
        let refusal = plan_prune(&repository, Retention { newest: 1, within_ms: 0 }).await.err().unwrap();
        assert!(refusal.to_string().contains("dated in the future"), "{refusal}");
    }
}
