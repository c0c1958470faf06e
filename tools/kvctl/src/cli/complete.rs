//! The shell's completion of commands, options, keyspaces and keys.

use std::time::Duration;

use clap::{Arg, Command, CommandFactory};
use ringkv::internal::ClientExt;
use ringkv::{Client, KeyRange};
use rustyline::completion::{Completer, Pair};
use tokio::runtime::Handle;

use super::{expects_value, words};
use crate::data::notation::Key;

/// The most keys that one completion lists.
const KEYS_MAX: usize = 100;
/// The time for which the prompt may wait for the cluster.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The completer, with the shell's client and the name of its keyspace.
pub struct Completion {
    pub client: Client,
    pub keyspace: String,
}

/// The possible completions at the cursor.
enum Expected {
    Words(Vec<String>),
    Keyspace,
    Key,
}

/// Returns the completions of `typed` after the words `before`.
fn expected(before: &[&str], typed: &str) -> Expected {
    let own = [Command::new("use").arg(Arg::new("keyspace")), Command::new("exit")];
    let mut root = crate::Cli::command().subcommands(own);
    root.build();
    let mut command = &root;
    let mut option = None;
    let mut positionals = 0;
    for word in before {
        match command.find_subcommand(word) {
            _ if option.take().is_some() => {}
            Some(subcommand) => command = subcommand,
            None if word.starts_with('-') => option = command.get_arguments().find(|arg| expects_value(arg, word)),
            None => positionals += 1,
        }
    }
    if option.is_none() && typed.starts_with('-') {
        let names = command.get_arguments().filter_map(Arg::get_long);
        return Expected::Words(names.map(|name| format!("--{name}")).collect());
    }
    let repeated = command.get_positionals().find(|arg| arg.get_id() == "keys");
    let Some(arg) = option.or(command.get_positionals().nth(positionals)).or(repeated) else {
        return Expected::Words(command.get_subcommands().map(|command| command.get_name().to_owned()).collect());
    };
    match (command.get_name(), arg.get_id().as_str()) {
        (_, "keyspace") | ("alter" | "drop", "name") => Expected::Keyspace,
        (_, "key" | "keys" | "prefix" | "start" | "end") => Expected::Key,
        _ => Expected::Words(arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect()),
    }
}

impl Completion {
    async fn candidates(&self, before: &[&str], typed: &str) -> anyhow::Result<Vec<String>> {
        let words = match expected(before, typed) {
            Expected::Words(words) => words,
            Expected::Keyspace => self.client.refresh_map().await?.keyspaces.iter().map(|it| it.name.clone()).collect(),
            Expected::Key => {
                let named = before.iter().skip_while(|&&word| word != "--keyspace").nth(1).copied();
                let named = named.or(before.iter().find_map(|word| word.strip_prefix("--keyspace=")));
                return self.keys(named.unwrap_or(&self.keyspace), typed).await;
            }
        };
        Ok(words.into_iter().filter(|word| word.starts_with(typed)).collect())
    }

    async fn keys(&self, keyspace: &str, typed: &str) -> anyhow::Result<Vec<String>> {
        // An open tuple stands for its parts so far.
        let end = if typed.starts_with('(') && !typed.ends_with(')') { ")" } else { "" };
        let parse = |end| Key::parse([typed, end].concat().as_bytes());
        // An open string stands for the strings that start with it, so its terminator is left out.
        let unterminated = |key: Key| KeyRange::prefix(key.as_bytes().trim_suffix(&[0]));
        let range = parse(end).map(|key| key.as_prefix()).or_else(|_| parse("\")").map(unterminated))?;
        let rows =
            self.client.keyspace(keyspace).await?.scan(range).keys_only().limit(KEYS_MAX as u64).collect().await?;
        // The last entry also keeps the editor from inserting a prefix that only the listed keys share.
        let more = (rows.len() == KEYS_MAX).then(|| format!("{typed}..."));
        Ok(rows.iter().map(|row| words::key_word(&row.key)).chain(more).collect())
    }
}

impl Completer for Completion {
    type Candidate = Pair;

    fn complete(&self, line: &str, at: usize, _: &rustyline::Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        let mut words = words::split(&line[..at]);
        let last = words.pop_if(|word| word.span.end == at);
        let (start, typed) = last.map_or((at, String::new()), |word| (word.span.start, word.text));
        let before: Vec<&str> = words.iter().map(|word| word.text.as_str()).collect();
        let found = Handle::current().block_on(tokio::time::timeout(TIMEOUT, self.candidates(&before, &typed)));
        let found = found.into_iter().flatten().flatten();
        Ok((start, found.map(|display| Pair { replacement: format!("{display} "), display }).collect()))
    }
}

impl rustyline::hint::Hinter for Completion {
    type Hint = String;
}
impl rustyline::highlight::Highlighter for Completion {}
impl rustyline::validate::Validator for Completion {}
impl rustyline::Helper for Completion {}
