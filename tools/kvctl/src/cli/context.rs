//! `kvctl context`: connection URLs that are saved under names.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use ringkv::internal::{Endpoint, has_credential};
use ringkv_process::errln;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::output::table;

const FILE: &str = "contexts.toml";

/// The arguments of `kvctl context`.
#[derive(Debug, clap::Args)]
pub struct ContextArgs {
    #[command(subcommand)]
    command: ContextCommand,
    /// Print the contexts as JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, clap::Subcommand)]
enum ContextCommand {
    /// Save a URL under a name, or replace it.
    Set {
        /// The name of the context.
        name: String,
        /// The URL, such as `ringkv://db1,db2/shop?credential_file=shop.credential`.
        url: String,
    },
    /// Make a context the current one. Commands use it unless an option or a variable names a cluster.
    Use {
        /// The name of the context.
        name: String,
    },
    /// Make no context the current one.
    Unset,
    /// List the contexts, and mark the current one.
    List,
    /// Forget a context. Its cluster and its credential file stay.
    Remove {
        /// The name of the context.
        name: String,
    },
}

/// The content of the file.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Contexts {
    current: Option<String>,
    /// The URLs by name.
    contexts: BTreeMap<String, String>,
}

fn dir() -> anyhow::Result<PathBuf> {
    super::user_dir("XDG_CONFIG_HOME", ".config")
}

impl Contexts {
    /// Reads the file. There are no contexts without it, or without access to the home directory, as under `sudo -u`.
    pub fn load() -> anyhow::Result<Contexts> {
        let Some(path) = dir().ok().map(|dir| dir.join(FILE)).filter(|path| path.exists()) else {
            return Ok(Contexts::default());
        };
        let read = || {
            let text = fs::read_to_string(&path)?;
            // The list and the errors of the parser would show it.
            ensure!(!has_credential(&text), "it contains a credential, instead of the parameter credential_file");
            Ok(toml::from_str(&text)?)
        };
        read().with_context(|| format!("correct or delete {}, which cannot be used", path.display()))
    }

    /// Returns the cluster of the context `name`.
    pub fn endpoint(&self, name: &str) -> anyhow::Result<Endpoint> {
        Ok(Endpoint::from_url(self.url(name)?, &format!("the context {name}"))?)
    }

    /// Returns the cluster of the current context, if there is one.
    pub fn current_endpoint(&self) -> anyhow::Result<Option<Endpoint>> {
        self.current.as_ref().map(|name| self.endpoint(name)).transpose()
    }

    fn url(&self, name: &str) -> anyhow::Result<&String> {
        self.contexts.get(name).with_context(|| format!("no context is named {name}; see `kvctl context list`"))
    }

    /// Applies `change` to the file, under a lock and by an atomic rename.
    fn edit(change: ContextCommand) -> anyhow::Result<Contexts> {
        let dir = dir()?;
        let path = dir.join(FILE);
        let failed = || format!("cannot write {}", path.display());
        let lock = ringkv_files::create_dir_all(&dir).and_then(|()| File::open(&dir)).with_context(failed)?;
        let _unsupported_on_nfs = lock.lock();
        let mut contexts = Contexts::load()?;
        contexts.apply(change)?;
        ringkv_files::replace(&path, toml::to_string(&contexts)?).with_context(failed)?;
        Ok(contexts)
    }

    fn apply(&mut self, change: ContextCommand) -> anyhow::Result<()> {
        match change {
            ContextCommand::List => {}
            ContextCommand::Set { name, url } => {
                let is_word = name.chars().all(|c| c.is_alphanumeric() || "_-.".contains(c));
                ensure!(is_word && !name.is_empty(), "the name of a context has letters, digits, `_`, `-` and `.`");
                self.contexts.insert(name.clone(), with_absolute_path(url.trim())?);
                self.endpoint(&name)?;
            }
            ContextCommand::Use { name } => {
                self.url(&name)?;
                self.current = Some(name);
            }
            ContextCommand::Unset => self.current = None,
            ContextCommand::Remove { name } => {
                self.url(&name)?;
                self.contexts.remove(&name);
                self.current.take_if(|current| *current == name);
            }
        }
        Ok(())
    }

    fn to_text(&self) -> String {
        let mut table = table(["context", "URL", ""]);
        for (name, url) in &self.contexts {
            table.add_row([name.as_str(), url, if self.current.as_ref() == Some(name) { "current" } else { "" }]);
        }
        if table.is_empty() { "There are no contexts. `kvctl context set` saves one.".into() } else { table.trim_fmt() }
    }
}

/// Makes the path of the URL's credential file absolute, because a context is used from any directory.
fn with_absolute_path(url: &str) -> anyhow::Result<String> {
    let Some((start, rest)) = url.split_once("credential_file=") else { return Ok(url.to_owned()) };
    let (path, end) = rest.split_at(rest.find('&').unwrap_or(rest.len()));
    Ok(format!("{start}credential_file={}{end}", std::path::absolute(path)?.display()))
}

/// Runs `kvctl context`. Each command prints the resulting list.
pub fn run(ContextArgs { command, json }: ContextArgs) -> anyhow::Result<ExitCode> {
    let contexts = match command {
        ContextCommand::List => Contexts::load()?,
        change => Contexts::edit(change)?,
    };
    crate::print_best_effort(if json { format!("{:#}", json!(contexts)) } else { contexts.to_text() });
    if contexts.current.is_some()
        && let Some(variable) = Endpoint::choose(None, &[]).ok().as_ref().and_then(Endpoint::source)
    {
        errln!("kvctl: {variable} overrides the current context; unset it, or pass --use-context");
    }
    Ok(ExitCode::SUCCESS)
}
