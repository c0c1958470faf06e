//! `kvctl backup`: calls [`ringkv_backup`], and prints its results. See `docs/design/backup.md`.

mod arguments;
mod reporter;

pub use arguments::{BackupCommand, HELP};
pub use reporter::TerminalReporter;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use bytesize::ByteSize;
use indicatif::ProgressBar;
use ringkv::Part;
use ringkv_backup::cluster::{BackupOptions, Cluster, SnapshotUse};
use ringkv_backup::create::Written;
use ringkv_backup::manifest::{BackupId, Manifest, Quality, Reading};
use ringkv_backup::prune::{self, Pruned, Retention};
use ringkv_backup::repository::{Damaged, Key, Repository};
use ringkv_backup::restore::{Conflict, Restore, RestoreOptions, Scope, Totals};
use ringkv_backup::verify::verify;
use ringkv_backup::{Jobs, location};
use ringkv_process::errln;
use serde_json::{Value, json};

use crate::output::{count, escaped, names, print_result, progress_bar, spinner, strings, table, word};
use crate::{ClusterArgs, EXIT_UNDERREPLICATED, EXIT_UNFINISHED, refused};
use arguments::{CreateArgs, Location, PruneArgs, RestoreArgs, Selection, Transfer};

/// Exit code of a restore that differs from its backup, and of a `create` or a prune that has found a bad backup.
const EXIT_DIFFERENT: u8 = 4;
/// Exit code of a part of a restore that has not ended last.
const EXIT_PARTS_MISSING: u8 = 7;
/// The default timeout of a call, ms. It allows for a failover, and for the write throttle during a restore.
const CALL_TIMEOUT_MS: u32 = 60_000;

/// Runs `kvctl backup`.
pub async fn run(command: BackupCommand, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let result = match command {
        BackupCommand::Create(create) => {
            run_create(create, args).await.context("the backup failed, and earlier ones are unchanged")
        }
        BackupCommand::List(location) => run_list(&location.open(false)?, args).await,
        BackupCommand::Verify(selection) => run_verify(selection, args).await,
        BackupCommand::Restore(restore) => run_restore(restore, args).await.map_err(|error| {
            let advice = "nothing was restored (`kvctl backup list` shows the backups, and --backup selects another)";
            let is_damaged = error.is::<Damaged>();
            error.context(if is_damaged { advice } else { "nothing was restored" })
        }),
        BackupCommand::Prune(prune) => run_prune(prune, args).await,
        BackupCommand::Delete { transfer, backup, force } => {
            prune::delete(&transfer.location.open(false)?, backup, force, &transfer.jobs()).await.map(|freed_bytes| {
                let json = json!({ "deleted": backup.to_string(), "freed_bytes": freed_bytes });
                print_result(args, json, format!("deleted backup {backup}, and freed {}", ByteSize(freed_bytes)));
                ExitCode::SUCCESS
            })
        }
        BackupCommand::Adopt { location, force } => {
            connect(args).await?.adopt(&location.open(false)?, force).await.map(|previous| {
                print_result(args, json!({ "previous_owner": previous }), "The location belongs to this cluster now.");
                ExitCode::SUCCESS
            })
        }
    };
    let is_refusal = |error: &anyhow::Error| error.is::<Damaged>() || error.is::<Conflict>();
    result.map_err(|error| if is_refusal(&error) { refused(format!("{error:#}")) } else { error })
}

impl Location {
    fn open(&self, may_create: bool) -> anyhow::Result<Repository> {
        let key = self.key_file.as_deref().map(Key::from_file).transpose()?;
        let mut repository = location::open_with(&self.path, may_create, Arc::new(TerminalReporter::without_bar()))?;
        repository.key = key;
        Ok(repository)
    }
}

impl Selection {
    /// Returns the backup that the arguments name, if they name one.
    async fn id(&self, repository: &Repository) -> anyhow::Result<Option<BackupId>> {
        let Some(time) = self.at else { return Ok(self.backup) };
        repository.newest_as_of(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64).await.map(Some)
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
    let options =
        BackupOptions { snapshot: usage, is_full: create.full, compares: create.compare, verifies: create.verify };
    if create.resume
        && !create.begin_only
        && let Some((id, written)) = cluster.resume_backup(&repository, options, &create.transfer.jobs()).await?
    {
        return Ok(print_written(args, id, written));
    }
    let id = match (create.backup, cluster.resumable_backup(&repository, options).await?) {
        (Some(id), _) => id,
        (None, Some(id)) if create.resume && create.begin_only => id,
        (None, unfinished) => {
            unfinished.inspect(|id| errln!("kvctl: starting a new backup; --resume would have continued {id}"));
            let _spinner = spinner("{spinner} preparing the backup");
            cluster.begin_backup(&repository, options, &TerminalReporter::without_bar()).await?
        }
    };
    if create.begin_only {
        print_result(args, state_json(id, "unfinished"), id);
        return Ok(ExitCode::SUCCESS);
    }
    let part = create.part.unwrap_or(Part::WHOLE);
    let written = cluster.write_backup(&repository, id, part, &create.transfer.jobs()).await?;
    Ok(print_written(args, id, written))
}

fn print_written(args: &ClusterArgs, id: BackupId, written: Written) -> ExitCode {
    let Written { units, read_bytes, has_found_damage, manifest } = written;
    let (mut json, text) = match &manifest {
        Some(it) => {
            let text = format!("created {}; wrote {}", describe(id, it, None), ByteSize(it.written_bytes));
            (manifest_json(id, it), text + &describe_readings(it))
        }
        None => (state_json(id, "unfinished"), format!("finished this part of backup {id}; other parts remain")),
    };
    json["read_shards"] = units.into();
    json["read_bytes"] = read_bytes.into();
    json["found_damage"] = has_found_damage.into();
    print_result(args, json, text);
    ExitCode::from(match manifest.inspect(warn) {
        Some(manifest) if manifest.readings().contains_key(&Reading::Corrected) => EXIT_DIFFERENT,
        Some(manifest) if manifest.is_degraded() => EXIT_UNDERREPLICATED,
        _ if has_found_damage => EXIT_DIFFERENT,
        _ => 0,
    })
}

/// Returns a line for each way in which the shards of the watched keyspaces were read.
fn describe_readings(manifest: &Manifest) -> String {
    let line = |(reading, slices): (Reading, usize)| match reading {
        Reading::Keys => String::new(),
        Reading::Log => format!("\n  {} read from the change log", count(slices, "slice")),
        _ => format!("\n  {} read in full: {}", count(slices, "slice"), reading.cause()),
    };
    manifest.readings().into_iter().map(line).collect()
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
                let keys = format!("{}{}", if has_key_bound(&it) { "<=" } else { "" }, it.keys());
                let cells: [&dyn ToString; 5] = [&word(level), &it.keyspaces.len(), &keys, &size, &added];
                let mut json = manifest_json(id, &it);
                if it.quality(&catalog.damaged) == Quality::Damaged {
                    json["state"] = "damaged".into();
                }
                (json, cells.map(ToString::to_string))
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

async fn run_verify(selection: Selection, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let repository = selection.transfer.location.open(false)?;
    let (id, manifest) = repository.find(selection.id(&repository).await?).await?;
    let verified = verify(&repository, &manifest, Part::WHOLE, &selection.transfer.jobs()).await?;
    verified.check().context("create a new backup; `restore --partial` loads the intact slices of this one")?;
    let keys = verified.keys;
    print_result(args, verified_json(id, &manifest, keys), format!("verified {}", describe(id, &manifest, Some(keys))));
    warn(&manifest);
    Ok(ExitCode::SUCCESS)
}

async fn run_restore(restore: RestoreArgs, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let RestoreArgs { selection, keyspace, target, tokens, partial, part } = restore;
    let part = part.unwrap_or(Part::WHOLE);
    let scope = match keyspace {
        Some(name) => Scope::Keyspace { target: target.unwrap_or(name.clone()), name },
        None => Scope::Cluster { has_tokens: tokens },
    };
    let repository = selection.transfer.location.open(false)?;
    let backup = selection.id(&repository).await?;
    let bar = transfer_bar();
    let jobs = selection.transfer.jobs_with_bar(bar.clone());
    let options = RestoreOptions { backup, is_named: selection.backup.is_some(), scope, part, is_partial: partial };
    let mut restore = Restore::check(connect(args).await?, repository, options, jobs).await?;
    bar.suspend(|| warn(&restore.manifest));
    if selection.at.is_some() {
        let time = state_time(restore.id, &restore.manifest);
        bar.suspend(|| errln!("kvctl: the chosen backup has no write from after {time}"));
    }
    let restored = restore.run().await;
    let id = restore.id;
    let manifest = &restore.manifest;
    bar.finish_and_clear();
    let Totals { missing, expired, omitted, misplaced, low_versions, lost } = match restored {
        Ok(totals) => totals,
        // Such a refusal precedes the first write, and the same command would meet it again.
        Err(error) if error.is::<Conflict>() => return Err(error),
        Err(error) => {
            errln!("kvctl: the restore stopped: {error:#}; run the command again with `--backup {id}` to resume it");
            return Ok(ExitCode::from(EXIT_UNFINISHED));
        }
    };
    let (mut json, mut text) = if part == Part::WHOLE {
        let text = format!("restored {}", describe(id, manifest, Some(restore.verified.keys)));
        (verified_json(id, manifest, restore.verified.keys), text)
    } else if missing.count == 0 {
        (
            manifest_json(id, manifest),
            format!("restored {}, of which {part} was the last part", describe(id, manifest, None)),
        )
    } else {
        let text = format!("finished part {part} of backup {id}; the restore is unfinished, and lacks {missing}");
        (state_json(id, "unfinished"), text)
    };
    json["missing_parts"] = missing.count.into();
    json["expired_keys"] = json!(expired);
    json["omitted_values"] = json!(omitted);
    json["misplaced_keyspaces"] = json!(misplaced);
    json["low_version_keyspaces"] = json!(low_versions);
    json["lost_slices"] = json!(lost);
    json["lost"] = json!(restore.verified.lost);
    if restore.verified.check().is_err() {
        json["state"] = "damaged".into();
    }
    let remarks =
        [(expired, "key", "had expired"), (omitted, "value", "did not fit"), (lost, "slice", "could not be restored")];
    for (number, noun, fate) in remarks {
        text.extend((number > 0).then(|| format!("; {} {fate}", count(number as usize, noun))));
    }
    text.extend(restore.verified.lost.iter().map(|it| format!("\n  shard {} of keyspace {}", it.shard, it.keyspace)));
    print_result(args, json, text);
    for name in &low_versions {
        errln!(
            "kvctl: the versions and fencing tokens of keyspace {name} may be below its earlier ones, because the logs \
             of its pool are too far behind. If it can have a new pool, drop all keyspaces of this one, and restore \
             again. Otherwise stop the old lock holders, and then reset the highest token of each resource that \
             checks them"
        );
    }
    Ok(ExitCode::from(match (omitted.max(lost), missing.count) {
        (_, 1..) => EXIT_PARTS_MISSING,
        (1.., _) => EXIT_DIFFERENT,
        _ if !misplaced.is_empty() || !low_versions.is_empty() => EXIT_DIFFERENT,
        _ if manifest.is_degraded() => EXIT_UNDERREPLICATED,
        _ => 0,
    }))
}

async fn run_prune(prune: PruneArgs, args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let PruneArgs { transfer, keep, keep_within, dry_run } = prune;
    let repository = transfer.location.open(false)?;
    let within_ms = keep_within.map_or(0, ringkv_wire::value::ttl_to_ms);
    let plan = prune::plan(&repository, Retention { newest: keep as usize, within_ms }, &transfer.jobs()).await?;
    let Pruned { abandoned, freed_bytes } = match dry_run {
        true => Pruned { abandoned: plan.abandoned.clone(), freed_bytes: 0 },
        false => prune::prune(&repository, &plan).await?,
    };
    let [kept, deleted, abandoned] = [&plan.kept, &plan.expired, &abandoned].map(strings);
    let number = count(deleted.len(), "backup");
    let rest = kept.len();
    let summary = match dry_run {
        true => format!("would delete {number}, and keep {rest}"),
        false => format!("deleted {number}, kept {rest}, and freed {}", ByteSize(freed_bytes)),
    };
    let text = deleted.iter().fold(summary, |text, id| format!("{text}\n  {id}"));
    let text = abandoned.iter().fold(text, |text, id| format!("{text}\n  {id} (unfinished)"));
    let mut json = json!({"deleted": deleted, "abandoned": abandoned, "kept": kept, "freed_bytes": freed_bytes, "dry_run": dry_run});
    json["verified"] = plan.verified.map(|id| id.to_string()).into();
    json["found_damage"] = plan.has_found_damage.into();
    print_result(args, json, text);
    Ok(ExitCode::from(if plan.has_found_damage { EXIT_DIFFERENT } else { 0 }))
}

/// Returns whether the manifest knows only an upper bound of its keys.
fn has_key_bound(manifest: &Manifest) -> bool {
    manifest.slices().any(|slice| slice.content.is_bound)
}

/// `counted` is the exact number of keys, if the backup was read.
fn describe(id: BackupId, manifest: &Manifest, counted: Option<u64>) -> String {
    let bound = if counted.is_none() && has_key_bound(manifest) { "at most " } else { "" };
    let keys = bound.to_owned() + &count(counted.unwrap_or(manifest.keys()) as usize, "key");
    let keyspaces = count(manifest.keyspaces.len(), "keyspace");
    format!("backup {id} with {keys} in {keyspaces} at level {}", word(manifest.level().0))
}

/// Returns the time that `--at` compares.
fn state_time(id: BackupId, manifest: &Manifest) -> String {
    BackupId { started_ms: manifest.state_ms(), ..id }.started().to_string()
}

fn state_json(id: BackupId, state: &str) -> Value {
    json!({"id": id.to_string(), "started": id.started(), "state": state})
}

fn verified_json(id: BackupId, manifest: &Manifest, keys: u64) -> Value {
    let mut json = manifest_json(id, manifest);
    json["keys"] = keys.into();
    json["keys_is_bound"] = false.into();
    json
}

fn manifest_json(id: BackupId, manifest: &Manifest) -> Value {
    let keyspaces = manifest.keyspaces.iter().map(|keyspace| {
        let slices = || manifest.slices_of(keyspace.id);
        json!({
            "name": keyspace.name,
            "keys": slices().map(|slice| slice.content.keys).fold(0, u64::saturating_add),
            "layers": slices().map(|slice| slice.layers.len()).max(),
            "missing_slices": slices().filter(|slice| slice.is_missing).count(),
            "gaps": Vec::from_iter(slices().flat_map(|slice| &slice.gaps)),
        })
    });
    json!({
        "id": id.to_string(),
        "started": BackupId { started_ms: manifest.started_ms, ..id }.started(),
        "as_of": state_time(id, manifest),
        "state": if manifest.is_degraded() { "degraded" } else { "complete" },
        "level": manifest.level().0,
        "cause": manifest.level().1,
        "half_restored": manifest.half_restored,
        "cluster": manifest.cluster,
        "keys": manifest.keys(),
        "keys_is_bound": has_key_bound(manifest),
        "slices": manifest.readings(),
        "bytes": manifest.bytes(),
        "written_bytes": manifest.written_bytes,
        "tokens": manifest.tokens.as_ref().map(Vec::len),
        "keyspaces": Value::from_iter(keyspaces),
    })
}

/// Prints the cause of a level below `snapshot`, the incomplete keyspaces, and the eventual shards that lack owners.
fn warn(manifest: &Manifest) {
    for name in &manifest.half_restored {
        errln!("kvctl: the backup has only a part of keyspace {name}, whose restore was unfinished");
    }
    if let (level, Some(cause)) = manifest.level() {
        let shards = names(manifest.units.iter().filter(|unit| unit.level == level).map(|unit| unit.shard));
        errln!("kvctl: the level is {} for {shards}: {}", word(level), escaped(cause.as_bytes()));
    }
    let corrected = manifest.units.iter().filter(|unit| unit.slices.iter().any(|it| it.reading == Reading::Corrected));
    let corrected = names(corrected.map(|unit| unit.shard));
    if !corrected.is_empty() {
        errln!(
            "kvctl: the earlier backups and the change log differ from the cluster in the shards {corrected}. This backup \
             has the cluster's keys, but the earlier ones may be wrong there. Run `kvctl verify`, and report this bug"
        );
    }
    if manifest.may_be_torn() {
        errln!("kvctl: the backup is degraded: it was not read from a snapshot, and may hold a part of a transaction");
    }
    for keyspace in &manifest.keyspaces {
        let missing = manifest.slices_of(keyspace.id).filter(|slice| slice.is_missing).count();
        if missing > 0 {
            errln!(
                "kvctl: the backup lacks {} of keyspace {}: no replica answered",
                count(missing, "shard"),
                keyspace.name
            );
        }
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
