//! The command line itself: options before the command, the grouped help, named contexts, and the shell.

mod complete;
pub mod context;
pub mod shell;
pub mod times;
pub mod words;

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Context;
use clap::{Arg, Args, Parser};

use crate::data::kv::KeyspaceArgs;
use crate::{Cli, Command};

/// The commands in groups. clap has no headings for subcommands, so a test keeps this list complete.
const COMMANDS: &str = "\
Start:
  demo                   Run a local cluster through failures; --ui shows it in a browser
  shell                  Run commands interactively, with history and completion
  context                Save clusters under names, and switch between them
  help                   Describe a command, as in `kvctl help put`

Keys:
  get, put, del          Read, set and delete keys
  scan, watch            List the keys of a range, or follow their changes
  ttl, expire, persist   Show, set and remove a TTL
  increment, append      Change a value in place
  atomic                 Check conditions and change several keys, all or nothing
  add, remove, members   Change and list a set in an eventual keyspace
  lock                   Run a program while holding a lock
  export, import         Copy keys to and from JSON lines

Monitor:
  status, doctor         Check the health of the cluster and of its machines
  disk                   Show what holds the disk space of each node
  dashboard, ring        Show the cluster in a browser, or draw its hash ring
  inspect, verify        Compare the replicas of one key, or of all shards

Administer:
  keyspace               Create, list, alter and drop keyspaces
  cluster, node          Found and configure a cluster; list, drain and remove nodes
  plan, moves            Show the replica moves of a change, or those in progress
  shard, pool            Split one shard, or all shards of a pool
  compact                Return the disk space of deleted data now
  tls, token             Manage certificates, and the rights of clients

Back up and recover:
  backup                 Back up and restore a cluster
  repair, recover        Repair replicas, or recover from a lost majority
  wal, sst               Inspect the files of a stopped node";

/// Returns the layout of `kvctl --help`.
pub fn help_template() -> String {
    let options = "Options, before or after the command:\n{options}{after-help}";
    ["{about}", "{usage-heading} {usage}", COMMANDS, options].join("\n\n")
}

/// Returns the options that may precede the command.
pub fn global_options() -> Vec<Arg> {
    let shared = KeyspaceArgs::augment_args(clap::Command::new(""));
    shared.get_arguments().map(|option| option.clone().global(false)).collect()
}

/// Parses the words after the program's name.
///
/// The options before the command move behind it. The command thus refuses one that it would not use, which a global
/// option of clap cannot do.
pub fn parse(words: impl IntoIterator<Item: Into<OsString>>) -> Result<Command, clap::Error> {
    let mut words = Vec::from_iter(words.into_iter().map(Into::into));
    let options = global_options();
    let mut start = 0;
    let end = words.iter().position(|word| word == "--").unwrap_or(words.len());
    while let Some(word) = words.get(start).map(|word| word.to_string_lossy()).filter(|word| word.starts_with('-')) {
        start += if options.iter().any(|option| expects_value(option, &word)) { 2 } else { 1 };
    }
    words[..end].rotate_left(start.min(end));
    Ok(Cli::try_parse_from(["kvctl".into()].into_iter().chain(words))?.command)
}

/// Returns whether `word` names `option`, and the next word is its value.
fn expects_value(option: &Arg, word: &str) -> bool {
    let names =
        [option.get_long().map(|long| format!("--{long}")), option.get_short().map(|short| format!("-{short}"))];
    option.get_action().takes_values() && names.iter().flatten().any(|name| name == word)
}

/// Returns kvctl's directory below the XDG base directory `variable`, whose default is `fallback` in the user's home.
fn user_dir(variable: &str, fallback: &str) -> anyhow::Result<PathBuf> {
    let base = std::env::var_os(variable).map(PathBuf::from).filter(|base| base.is_absolute());
    let base = base.or_else(|| Some(std::env::home_dir()?.join(fallback)));
    Ok(base.with_context(|| format!("the user has no home directory; set {variable}"))?.join("ringkv"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn help_lists_each_command_once() {
        let rows = COMMANDS.lines().filter_map(|line| line.strip_prefix("  ")?.split("  ").next());
        let mut listed = Vec::from_iter(rows.flat_map(|row| row.split(", ")));
        let cli = Cli::command();
        let mut commands = Vec::from_iter(cli.get_subcommands().map(clap::Command::get_name).chain(["help"]));
        listed.sort();
        commands.sort();
        assert_eq!(listed, commands);
    }
}
