//! `kvctl backup`: calls [`ringkv_backup`], and prints its results. See `docs/design/backup.md`.

mod arguments;
mod reporter;

pub use arguments::{BackupCommand, HELP};
pub use reporter::TerminalReporter;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytesize::ByteSize;
use indicatif::ProgressBar;
use ringkv_backup::cluster::{Cluster, SnapshotUse};
use ringkv_backup::create::{Part, Written};
use ringkv_backup::manifest::{BackupId, Manifest};
use ringkv_backup::prune::{self, Retention};
use ringkv_backup::repository::{Damaged, Key, Repository};
use ringkv_backup::restore::{Restore, Scope, Totals};
use ringkv_backup::{Jobs, layer, location};
use ringkv_process::errln;
use serde_json::{Value, json};

use crate::output::{count, escaped, names, print_result, progress_bar, table, word};
use crate::{ClusterArgs, EXIT_UNDERREPLICATED, EXIT_UNFINISHED, refused};
use arguments::{CreateArgs, Location, PruneArgs, RestoreArgs, Selection, Transfer};

/// Exit code of a restore that has left out values.
const EXIT_OMITTED: u8 = 4;
/// The default timeout of a call, ms. It allows for a failover, and for the write throttle during a restore.
const CALL_TIMEOUT_MS: u32 = 60_000;

/// Runs `kvctl backup`.
pub async fn run(command: BackupCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let result = match command {
        BackupCommand::Create(create) => {
            run_create(create, args).await.context("the backup failed, and earlier ones are intact")
        }
        BackupCommand::List(location) => run_list(&location.open(false)?, args).await,
        BackupCommand::Verify(selection) => run_verify(selection, args).await,
        BackupCommand::Restore(restore) => run_restore(restore, args).await.map_err(|error| {
            let advice = "nothing was restored (`kvctl backup list` shows the backups, and --backup selects another)";
            let is_damaged = error.is::<Damaged>();
            error.context(if is_damaged { advice } else { "nothing was restored" })
        }),
        BackupCommand::Prune(prune) => run_prune(prune, args).await,
        BackupCommand::Adopt { location, force } => {
            connect(args).await?.adopt(&location.open(false)?, force).await.map(|previous| {
                print_result(args, json!({ "previous_owner": previous }), "The location belongs to this cluster now.");
                ExitCode::SUCCESS
            })
        }
    };
    result.map_err(|error| if error.is::<Damaged>() { refused(format!("{error:#}")) } else { error })
}

impl Location {
    fn open(&self, may_create: bool) -> anyhow::Result<Repository> {
        let key = self.key_file.as_deref().map(Key::from_file).transpose()?;
        let mut repository = location::open(&self.path, may_create)?;
        repository.key = key;
        Ok(repository)
    }
}

impl Transfer {
    /// The progress bar disappears when the result is dropped.
    fn jobs(&self) -> Jobs {
        self.jobs_with_bar(transfer_bar())
    }

    fn jobs_with_bar(&self, bar: ProgressBar) -> Jobs {
        Jobs { limit: self.jobs.into(), reporter: Arc::new(TerminalReporter(bar)) }
    }
}

fn transfer_bar() -> ProgressBar {
    progress_bar(None, "{prefix} {bar:24} {human_pos} of {human_len} {msg}, {eta} left")
}

async fn connect(args: &ClusterArgs) -> anyhow::Result<Cluster> {
    let admin = args.connect().await?;
    let patient = ClusterArgs { timeout_ms: args.timeout_ms.or(Some(CALL_TIMEOUT_MS)), ..args.clone() };
    Cluster::new(admin, patient.client_builder()?).await
}

async fn run_create(create: CreateArgs, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let mut cluster = connect(args).await?;
    let repository = create.transfer.location.open(true)?;
    cluster.wait = create.wait.clamp(Duration::from_secs(1), Duration::from_secs(86_400));
    let usage = match create {
        CreateArgs { require_snapshot: true, .. } => SnapshotUse::Required,
        CreateArgs { no_snapshot: true, .. } => SnapshotUse::Never,
        _ => SnapshotUse::Preferred,
    };
    let id = match (create.backup, cluster.resumable_backup(&repository, usage).await?) {
        (Some(id), _) => id,
        (None, Some(id)) if create.resume => {
            errln!("kvctl: resuming backup {id}");
            id
        }
        (None, unfinished) => {
            unfinished.inspect(|id| errln!("kvctl: starting a new backup; --resume would have continued {id}"));
            let spinner = progress_bar(None, "{spinner} preparing the backup");
            spinner.enable_steady_tick(Duration::from_millis(100));
            cluster.begin_backup(&repository, usage, create.full, &TerminalReporter::without_bar()).await?
        }
    };
    if create.begin_only {
        print_result(args, state_json(id, "unfinished"), id);
        return Ok(ExitCode::SUCCESS);
    }
    let part = create.part.unwrap_or(Part::ALL);
    let Written { units, manifest } = cluster.write_backup(&repository, id, part, &create.transfer.jobs()).await?;
    let (mut json, text) = match &manifest {
        Some(it) => {
            (manifest_json(id, it), format!("created {}; wrote {}", describe(id, it), ByteSize(it.written_bytes)))
        }
        None => (state_json(id, "unfinished"), format!("finished this part of backup {id}; other parts remain")),
    };
    json["read_shards"] = units.into();
    print_result(args, json, text);
    let is_degraded = manifest.inspect(warn).is_some_and(|manifest| manifest.is_degraded());
    Ok(ExitCode::from(if is_degraded { EXIT_UNDERREPLICATED } else { 0 }))
}

async fn run_list(repository: &Repository, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let owner = repository.owner().await?;
    let catalog = repository.catalog().await?;
    let mut rows = table(["backup", "state", "level", "keyspaces", "keys", "size", "added"]);
    let mut backups = Vec::new();
    let mut causes = String::new();
    for &id in catalog.complete.union(&catalog.pending) {
        let (json, cells) = match repository.manifest(id).await {
            Ok(Some(it)) => {
                let [size, added] = [it.bytes(), it.written_bytes].map(ByteSize);
                let (level, cause) = it.level();
                causes.extend(cause.map(|cause| format!("\n{id}: {}", escaped(cause.as_bytes()))));
                causes.extend(it.half_restored.iter().map(|name| format!("\n{id}: keyspace {name} was half restored")));
                let cells: [&dyn ToString; 5] = [&word(level), &it.keyspaces.len(), &it.keys(), &size, &added];
                (manifest_json(id, &it), cells.map(ToString::to_string))
            }
            Err(error) if !error.is::<Damaged>() => return Err(error),
            other => (state_json(id, if other.is_ok() { "unfinished" } else { "damaged" }), ["-"; 5].map(String::from)),
        };
        rows.add_row([id.to_string(), word(&json["state"])].into_iter().chain(cells));
        backups.push(json);
    }
    let text = if backups.is_empty() { "The location has no backups.".to_owned() } else { rows.trim_fmt() + &causes };
    print_result(args, json!({ "owner": owner, "backups": backups }), text);
    Ok(ExitCode::SUCCESS)
}

async fn run_verify(Selection { transfer, backup }: Selection, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let repository = transfer.location.open(false)?;
    let (id, manifest) = repository.find(backup).await?;
    layer::verify(&repository, &manifest, &transfer.jobs()).await?;
    print_result(args, manifest_json(id, &manifest), format!("verified {}", describe(id, &manifest)));
    warn(&manifest);
    Ok(ExitCode::SUCCESS)
}

async fn run_restore(restore: RestoreArgs, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let RestoreArgs { selection: Selection { transfer, backup }, keyspace, target, tokens } = restore;
    let scope = match keyspace {
        Some(name) => Scope::Keyspace { target: target.unwrap_or(name.clone()), name },
        None => Scope::Cluster { has_tokens: tokens },
    };
    let repository = transfer.location.open(false)?;
    let bar = transfer_bar();
    let jobs = transfer.jobs_with_bar(bar.clone());
    let mut restore = Restore::check(connect(args).await?, repository, (backup, scope), jobs).await?;
    bar.suspend(|| warn(&restore.manifest));
    let restored = restore.run().await;
    let id = restore.id;
    let manifest = &restore.manifest;
    bar.finish_and_clear();
    let Totals { expired, omitted } = match restored {
        Ok(totals) => totals,
        Err(error) => {
            errln!("kvctl: the restore stopped: {error:#}; run the command again with `--backup {id}` to resume it");
            return Ok(ExitCode::from(EXIT_UNFINISHED));
        }
    };
    let mut json = manifest_json(id, manifest);
    let mut text = format!("restored {}", describe(id, manifest));
    json["expired_keys"] = json!(expired);
    json["omitted_values"] = json!(omitted);
    for (number, noun, fate) in [(expired, "key", "had expired"), (omitted, "value", "did not fit")] {
        text.extend((number > 0).then(|| format!("; {} {fate}", count(number as usize, noun))));
    }
    print_result(args, json, text);
    Ok(ExitCode::from(if omitted > 0 { EXIT_OMITTED } else { 0 }))
}

async fn run_prune(prune: PruneArgs, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let PruneArgs { transfer, keep, keep_within, dry_run } = prune;
    let repository = transfer.location.open(false)?;
    let within_ms = keep_within.map_or(0, ringkv_wire::value::ttl_to_ms);
    let plan = prune::plan(&repository, Retention { newest: keep as usize, within_ms }, &transfer.jobs()).await?;
    let freed_bytes = if dry_run { 0 } else { prune::prune(&repository, &plan).await? };
    let [kept, deleted] = [&plan.kept, &plan.expired].map(|ids| Vec::from_iter(ids.iter().map(BackupId::to_string)));
    let number = count(deleted.len(), "backup");
    let rest = kept.len();
    let summary = match dry_run {
        true => format!("would delete {number}, and keep {rest}"),
        false => format!("deleted {number}, kept {rest}, and freed {}", ByteSize(freed_bytes)),
    };
    let text = deleted.iter().fold(summary, |text, id| format!("{text}\n  {id}"));
    let mut json = json!({"deleted": deleted, "kept": kept, "freed_bytes": freed_bytes, "dry_run": dry_run});
    json["verified"] = plan.verified.map(|id| id.to_string()).into();
    print_result(args, json, text);
    Ok(ExitCode::SUCCESS)
}

fn describe(id: BackupId, manifest: &Manifest) -> String {
    let keys = count(manifest.keys() as usize, "key");
    let keyspaces = count(manifest.keyspaces.len(), "keyspace");
    format!("backup {id} with {keys} in {keyspaces} at level {}", word(manifest.level().0))
}

fn state_json(id: BackupId, state: &str) -> Value {
    json!({"id": id.to_string(), "started": id.started(), "state": state})
}

fn manifest_json(id: BackupId, manifest: &Manifest) -> Value {
    let keyspaces = manifest.keyspaces.iter().map(|keyspace| {
        let slices = || manifest.slices_of(keyspace.id);
        json!({
            "name": keyspace.name,
            "keys": slices().map(|slice| slice.content.keys).fold(0, u64::saturating_add),
            "layers": slices().map(|slice| slice.layers.len()).max(),
            "gaps": Vec::from_iter(slices().flat_map(|slice| &slice.gaps)),
        })
    });
    json!({
        "id": id.to_string(),
        "started": BackupId { started_ms: manifest.started_ms, ..id }.started(),
        "state": if manifest.is_degraded() { "degraded" } else { "complete" },
        "level": manifest.level().0,
        "cause": manifest.level().1,
        "half_restored": manifest.half_restored,
        "cluster": manifest.cluster,
        "keys": manifest.keys(),
        "bytes": manifest.bytes(),
        "written_bytes": manifest.written_bytes,
        "tokens": manifest.tokens.as_ref().map(Vec::len),
        "keyspaces": Value::from_iter(keyspaces),
    })
}

/// Prints the cause of a level below `snapshot`, the half-restored keyspaces, and the eventual shards that lack owners.
fn warn(manifest: &Manifest) {
    for name in &manifest.half_restored {
        errln!("kvctl: the backup has only a part of keyspace {name}, whose restore was unfinished");
    }
    if let (level, Some(cause)) = manifest.level() {
        let shards = names(manifest.units.iter().filter(|unit| unit.level == level).map(|unit| unit.shard));
        errln!("kvctl: the level is {} for {shards}: {}", word(level), escaped(cause.as_bytes()));
    }
    if manifest.may_be_torn() {
        errln!("kvctl: the backup is degraded: it was not read from a snapshot, and may hold a part of a transaction");
    }
    for keyspace in &manifest.keyspaces {
        let gaps = manifest.slices_of(keyspace.id).flat_map(|slice| &slice.gaps);
        let shards = names(gaps.map(|gap| format!("{} ({} of {})", gap.shard, gap.reached, gap.owners)));
        if !shards.is_empty() {
            errln!(
                "kvctl: keyspace {} was read from fewer than all owners, so the backup lacks any write that only the \
                 others held. Shards: {shards}",
                keyspace.name
            );
        }
    }
}
