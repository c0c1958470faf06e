//! The arguments of `kvctl backup`.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use ringkv::Part;
use ringkv_backup::manifest::BackupId;

use crate::cli::times::{parse_duration, parse_time};

pub const HELP: &str = "\
A LOCATION is a directory, or s3://BUCKET/PREFIX. S3 is configured by AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, \
AWS_SESSION_TOKEN and AWS_REGION; another server also needs AWS_ENDPOINT, and AWS_ALLOW_HTTP=true if it has no TLS.

Exit codes:
  0  done
  1  refused: a damaged backup, a wrong key, a target with data, a wrong part, or a location of another cluster
  2  invalid arguments, or the cluster or the location failed; earlier backups are unchanged
  3  the restore stopped halfway; run it again to resume
  4  the restore has left out slices (--partial) or values that exceed the limits of their eventual key, or could not
     give a keyspace its pool, its shards or higher versions; or `create` or `prune` has done its work, but has found
     that earlier backups are damaged or differ from the cluster
  7  this part of the restore has finished, but other parts are missing
  8  the backup is written or restored, but is degraded: it may lack shards or writes, or hold a part of a transaction
  9  the credential lacks a grant";

/// The subcommands of `kvctl backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up all keyspaces while the cluster serves. Only the changes since the newest backup are stored.
    ///
    /// A keyspace with a watch retention is read from its change log. The others are read in full.
    ///
    /// The strong keyspaces are read from a snapshot, which pauses writes for a moment. Without one, the backup falls
    /// back to the level `shard` or `stale`, and says so. Those levels can tear a transaction.
    #[command(after_long_help = HELP)]
    Create(CreateArgs),
    /// List the backups of a location, the oldest first. The command shows the damage that others have found.
    #[command(after_long_help = HELP)]
    List(Location),
    /// Read a whole backup, and check that it is complete and intact. The command needs no cluster.
    #[command(after_long_help = HELP)]
    Verify(Selection),
    /// Verify a backup, and load it into a new cluster of any size, or one of its keyspaces into a running cluster.
    ///
    /// The command never overwrites data. Run it again to resume it, and let the applications use the restored
    /// keyspaces only after it has ended. Keys get new versions.
    ///
    /// Without --backup or --partial, a degraded backup gives way to the newest complete one before it.
    #[command(after_long_help = HELP)]
    Restore(RestoreArgs),
    /// Delete old backups, and the data that no other backup needs. A backup may run at the same time.
    ///
    /// The command first verifies the newest backup that is not degraded, and always keeps an intact one. It also
    /// reads a seventh of the older data that stays, another one each day.
    #[command(after_long_help = HELP)]
    Prune(PruneArgs),
    /// Delete one backup, or give up an unfinished one, and free the data that no other backup needs.
    #[command(after_long_help = HELP)]
    Delete {
        #[command(flatten)]
        transfer: Transfer,
        /// The backup, as `kvctl backup list` shows it.
        #[arg(long, value_name = "ID")]
        backup: BackupId,
        /// Delete it without verifying that another backup is at least as good.
        #[arg(long)]
        force: bool,
    },
    /// Pass a location to this cluster after a restore or a recovery. Only its owner can add backups to a location.
    #[command(after_long_help = HELP)]
    Adopt {
        #[command(flatten)]
        location: Location,
        /// Accept a cluster that does not continue the location's cluster. Later prunes delete the old backups.
        #[arg(long)]
        force: bool,
    },
}

/// The arguments that open a location.
#[derive(Debug, Args)]
pub struct Location {
    /// A directory, or s3://BUCKET/PREFIX.
    #[arg(value_name = "LOCATION")]
    pub path: String,
    /// The key of an encrypted location: a file with 32 random bytes in base64.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

/// The arguments of the commands that read or write a location's data.
#[derive(Debug, Args)]
pub struct Transfer {
    #[command(flatten)]
    pub location: Location,
    /// The number of shards to work on at a time, up to 32. Each takes a thread and up to 100 MiB.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=32))]
    pub jobs: u8,
}

/// The arguments that name one backup.
#[derive(Debug, Args)]
pub struct Selection {
    #[command(flatten)]
    pub transfer: Transfer,
    /// The backup, as `kvctl backup list` shows it [default: the newest, or that of an unfinished restore].
    #[arg(long, value_name = "ID")]
    pub backup: Option<BackupId>,
    /// Take the newest backup that has no write from after this time, such as 2026-12-27T13:00:00+02:00.
    #[arg(long, value_name = "TIME", conflicts_with = "backup", value_parser = parse_time)]
    pub at: Option<SystemTime>,
}

/// The arguments of `kvctl backup create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    #[command(flatten)]
    pub transfer: Transfer,
    /// Store all data again, so that the backup shares no file with earlier ones.
    #[arg(long)]
    pub full: bool,
    /// Also read all keys of the watched keyspaces, and check the change logs against them [default: every 30 days].
    #[arg(long, conflicts_with = "full")]
    pub compare: bool,
    /// Read all older files on which the backup builds, and store damaged data again [default: once a day].
    #[arg(long, conflicts_with = "backup")]
    pub verify: bool,
    /// Fail instead of falling back to a lower level.
    #[arg(long)]
    pub require_snapshot: bool,
    /// Pause no write, and read each shard at an instant of its own. The backup is then degraded.
    #[arg(long, conflicts_with = "require_snapshot")]
    pub no_snapshot: bool,
    /// The wait for a shard without a leader, before an older state is stored. A snapshot is tried for half as long.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    pub wait: Duration,
    /// Continue the newest backup if it is unfinished, less than 12 hours old, still has its snapshot, and does what
    /// the other options ask for. Otherwise give up the unfinished backups, and start a new one.
    #[arg(long)]
    pub resume: bool,
    /// Continue this unfinished backup, with the options with which it began.
    #[arg(long, value_name = "ID", conflicts_with_all = ["resume", "full", "compare", "require_snapshot", "no_snapshot"])]
    pub backup: Option<BackupId>,
    /// Only take the snapshot, and print the ID for --backup.
    #[arg(long, conflicts_with = "backup")]
    pub begin_only: bool,
    /// Write only the I-th of N shares of the shards. The part that ends last completes the backup.
    #[arg(long, value_name = "I/N", requires = "backup")]
    pub part: Option<Part>,
}

/// The arguments of `kvctl backup restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub selection: Selection,
    /// Restore only this keyspace. The cluster may have other keyspaces, and goes on serving them.
    #[arg(long, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// The name of the restored keyspace, which must be unused or empty [default: its old name].
    #[arg(long = "as", value_name = "NAME", requires = "keyspace")]
    pub target: Option<String>,
    /// Also restore the tokens, including any that were revoked after the backup.
    #[arg(long, conflicts_with = "keyspace")]
    pub tokens: bool,
    /// Leave out the slices (one keyspace in one shard) that are damaged or missing, name them, and exit with 4.
    #[arg(long)]
    pub partial: bool,
    /// Restore only the I-th of N shares of the shards. The part that ends last finishes the restore.
    #[arg(long, value_name = "I/N")]
    pub part: Option<Part>,
}

/// The arguments of `kvctl backup prune`.
#[derive(Debug, Args)]
pub struct PruneArgs {
    #[command(flatten)]
    pub transfer: Transfer,
    /// The number of newest backups to keep, at least 1. Damaged ones do not count.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: u32,
    /// Also keep all backups that began less than this long before the newest one, for example 30d.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub keep_within: Option<Duration>,
    /// Show the backups that would be deleted, and delete nothing.
    #[arg(long)]
    pub dry_run: bool,
}

impl BackupCommand {
    pub fn needs_cluster(&self) -> bool {
        matches!(self, BackupCommand::Create(_) | BackupCommand::Restore(_) | BackupCommand::Adopt { .. })
    }

    /// Returns the number of threads for the runtime: one for each job, and one for the client.
    pub fn threads(&self) -> usize {
        match self {
            BackupCommand::Create(CreateArgs { transfer, .. })
            | BackupCommand::Verify(Selection { transfer, .. })
            | BackupCommand::Restore(RestoreArgs { selection: Selection { transfer, .. }, .. })
            | BackupCommand::Delete { transfer, .. }
            | BackupCommand::Prune(PruneArgs { transfer, .. }) => usize::from(transfer.jobs) + 1,
            BackupCommand::List(_) | BackupCommand::Adopt { .. } => 1,
        }
    }
}
