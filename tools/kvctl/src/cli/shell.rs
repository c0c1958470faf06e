//! `kvctl shell`: reads commands with a line editor, and runs them in this process over one client.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use ringkv::Client;
use ringkv::internal::has_credential;
use ringkv_process::errln;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config};
use tokio::signal::unix::{SignalKind, signal};

use super::complete::Completion;
use super::words;
use crate::data::kv::{KeyCommand, KeyspaceArgs};
use crate::manage::wait::interrupted;
use crate::{ClusterArgs, Command, EXIT_FAILED, print_best_effort, report};

pub const HELP: &str = "\
In the shell:
  COMMAND ...    Run a command, without the word `kvctl`
  use KEYSPACE   Change the keyspace
  exit           Leave the shell, as Ctrl-D does

Tab completes commands, options, keyspaces and keys. Ctrl-R searches the history, and Ctrl-C ends a
command. Quote a word that has spaces. Tuples, JSON objects and backslashes need no quotes.
A word that starts with # begins a comment.
A line that starts with a space or contains a credential stays out of the history.
Without a terminal, the shell stops at the first command that fails, and exits with its code.";

const HISTORY_LINES_MAX: usize = 1_000;
/// The time in which a command that handles Ctrl-C itself can report how far it got.
const INTERRUPT_GRACE: Duration = Duration::from_millis(200);

type Editor = rustyline::Editor<Completion, FileHistory>;

struct Shell {
    /// The options of `kvctl shell`, whose connection every command gets.
    cluster: ClusterArgs,
    keyspace: String,
}

/// Runs `kvctl shell`.
pub async fn run(args: KeyspaceArgs) -> anyhow::Result<ExitCode> {
    let keyspace = args.name()?.to_owned();
    let mut cluster = args.cluster;
    // The shell's timeout is that of the shared client, so that only a command's own timeout needs another client.
    let timeout = cluster.given_timeout();
    cluster.timeout_ms = None;
    if let Some(connection) = cluster.connection.get_mut() {
        connection.endpoint.call_timeout = timeout;
        connection.is_in_shell = true;
    }
    let client = cluster.client(&keyspace, None).await?;
    let mut shell = Shell { cluster, keyspace };
    if io::stdin().is_terminal() { shell.interact(client).await } else { shell.run_script().await }
}

impl Shell {
    async fn interact(&mut self, client: Client) -> anyhow::Result<ExitCode> {
        let config = Config::builder().max_history_size(HISTORY_LINES_MAX)?.history_ignore_space(true);
        let mut editor = Editor::with_config(config.completion_type(CompletionType::List).build())?;
        let not_saved = |error: &dyn std::fmt::Display| errln!("kvctl: the history is not saved: {error:#}");
        let mut history = load_history(&mut editor).inspect_err(|error| not_saved(error)).ok();
        let endpoint = &self.cluster.connection()?.endpoint;
        let seed = endpoint.seeds()[0].clone();
        let source = endpoint.source().unwrap_or("the default seed");
        print_best_effort(format!("Connected by {source}. `help` lists the commands, Tab completes, Ctrl-D exits."));
        loop {
            editor.set_helper(Some(Completion { client: client.clone(), keyspace: self.keyspace.clone() }));
            let line = match tokio::task::block_in_place(|| editor.readline(&format!("{seed}/{}> ", self.keyspace))) {
                Err(ReadlineError::Interrupted) => continue,
                Err(ReadlineError::Eof) => return Ok(ExitCode::SUCCESS),
                line => line.context("cannot read from the terminal")?,
            };
            if !has_credential(&line) && editor.add_history_entry(&line)? {
                history.take_if(|path| save_history(&mut editor, path).inspect_err(|error| not_saved(error)).is_err());
            }
            // A paste can have several lines, which must not become the arguments of one command.
            for line in line.lines() {
                if is_exit(line) {
                    return Ok(ExitCode::SUCCESS);
                }
                if report(until_ctrl_c(self.execute(line)).await) != ExitCode::SUCCESS {
                    break;
                }
            }
        }
    }

    async fn run_script(&mut self) -> anyhow::Result<ExitCode> {
        let mut interrupt = signal(SignalKind::interrupt()).context("cannot install a signal handler")?;
        loop {
            let read = tokio::task::spawn_blocking(|| io::stdin().lines().next().transpose());
            let line = tokio::select! {
                biased;
                _ = interrupt.recv() => return Err(interrupted()),
                line = read => line?.context("cannot read a command from standard input")?,
            };
            let Some(line) = line.filter(|line| !is_exit(line)) else { return Ok(ExitCode::SUCCESS) };
            let code = until_ctrl_c(self.execute(&line)).await?;
            if code != ExitCode::SUCCESS {
                return Ok(code);
            }
        }
    }

    async fn execute(&mut self, line: &str) -> anyhow::Result<ExitCode> {
        // An error of the parser would repeat it.
        ensure!(!has_credential(line), "the line contains a credential; start the shell with --credential-file");
        let words = words::split(line);
        ensure!(
            words.iter().all(|word| !word.is_open),
            "a quote or a bracket is not closed at the end of its word; close it, or put the word in the other quotes"
        );
        let words: Vec<&str> = words.iter().map(|word| word.text.as_str()).collect();
        match words.trim_prefix(&["kvctl"]) {
            [] => {}
            ["help"] | ["help", "use" | "exit"] => print_best_effort(format!("{}\n\n{HELP}", super::COMMANDS)),
            ["use", name] => {
                self.cluster.client(name, None).await?;
                self.keyspace = (*name).to_owned();
            }
            ["use", ..] => bail!("`use` takes the name of one keyspace; see `keyspace list`"),
            words => return self.run_command(words).await,
        }
        Ok(ExitCode::SUCCESS)
    }

    async fn run_command(&self, words: &[&str]) -> anyhow::Result<ExitCode> {
        let json = (self.cluster.json && !words.contains(&"--json") && words[0] != "help").then_some(&"--json");
        let command = match super::parse(json.into_iter().chain(words)) {
            Ok(command) => command,
            Err(error) => {
                let _best_effort = error.print();
                return Ok(ExitCode::from(if error.use_stderr() { EXIT_FAILED } else { 0 }));
            }
        };
        // These commands take over signals such as SIGTERM for the rest of the process.
        let needs_process =
            matches!(command, Command::Shell(_) | Command::Dashboard(_) | Command::Key(KeyCommand::Lock(_)));
        let args = command.cluster_args().filter(|_| !needs_process);
        let args = args.context("this command does not run in the shell; leave it with `exit` first")?;
        ensure!(
            !args.names_cluster() && args.credential_file.is_none(),
            "a shell keeps its cluster and its credential; start another shell with these options"
        );
        let mut connection = self.cluster.connection()?.clone();
        connection.endpoint.keyspace = Some(self.keyspace.clone());
        let _both_were_empty = (args.connection.set(connection), args.credential.set(self.cluster.credential()?));
        crate::run(command).await
    }
}

fn is_exit(line: &str) -> bool {
    matches!(&words::split(line)[..], [word] if word.text == "exit" || word.text == "quit")
}

async fn until_ctrl_c(work: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    let mut work = Box::pin(work);
    tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => {}
        result = &mut work => return result,
    }
    tokio::time::timeout(INTERRUPT_GRACE, work).await.unwrap_or_else(|_| Err(interrupted()))
}

/// Loads the history, and returns the path of its file. The editor creates that for its owner alone.
fn load_history(editor: &mut Editor) -> anyhow::Result<PathBuf> {
    let dir = super::user_dir("XDG_STATE_HOME", ".local/state")?;
    ringkv_files::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let path = dir.join("history");
    if path.exists() {
        editor.load_history(&path).with_context(|| format!("cannot read {}", path.display()))?;
    }
    Ok(path)
}

fn save_history(editor: &mut Editor, path: &Path) -> anyhow::Result<()> {
    let _owner = ringkv_files::act_as_owner(path)?;
    Ok(editor.append_history(path)?)
}
