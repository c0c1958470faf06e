//! `kvctl node restart`: runs a [`Restart`] with the operator's command.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use ringkv_admin::health::answers;
use ringkv_admin::restart::{Options, Restart, RestartError};
use ringkv_admin::{Admin, NodeId};
use ringkv_process::errln;
use ringkv_wire::ring::topology::NodeInfo;
use serde_json::json;

use crate::cli::times::parse_duration;
use crate::monitor::scope::resolve;
use crate::output::{count, names, print_result};
use crate::{ClusterArgs, EXIT_INTERRUPTED, EXIT_UNFINISHED};

/// Exit code after a command that has failed, or a restart that this run has not ordered.
const EXIT_HALTED: u8 = 4;

pub const HELP: &str = "\
Examples:
  kvctl node restart -- ssh {host} sudo systemctl restart kvnode
  kvctl node restart -- ssh {host} sudo systemd-run --on-active=1 systemctl reboot
  kubectl exec deploy/ringkv-admin -- kvctl node restart --print {name} | xargs -I{} kubectl delete pod {}

Exit codes:
  0    all nodes have restarted and returned
  1    refused: a node is unknown, or a shard cannot spare a replica; see --allow-outage
  2    invalid arguments, or the cluster cannot be reached
  3    halted at --timeout: a node could not stop, or has not returned
  4    halted: the command has failed, or another node has stopped or restarted meanwhile
  9    the credential lacks the grant `admin`
  130  the command was interrupted with Ctrl-C";

#[derive(Debug, clap::Args)]
pub struct RestartArgs {
    /// The ID (4 or n4), name or address of each node to restart [default: all].
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Restart the nodes of this rack or zone. May be repeated.
    #[arg(long, value_name = "NAME")]
    rack: Vec<String>,
    /// Restart all nodes of a rack at the same time.
    #[arg(long)]
    by_rack: bool,
    /// Halt if a node cannot stop, its command does not end, or it does not return within this time.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    /// The time for which a node must have run before the next one stops.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    settle: Duration,
    /// During an outage, restart the nodes that do not answer. First rule out that they serve beyond a partition.
    #[arg(long)]
    assume_down: bool,
    /// Accept the outage of shards that need all of their replicas, such as those with only 1 or 2.
    #[arg(long)]
    allow_outage: bool,
    /// Run no command, but print this line when a node is due, for a program that restarts it. This is no dry run.
    #[arg(long, value_name = "TEXT", conflicts_with = "command")]
    print: Option<String>,
    /// The program that restarts one node, and its arguments. {name} stands for the node's name, and {host} for the
    /// host of its advertised address.
    #[arg(last = true, required_unless_present = "print", value_name = "COMMAND")]
    command: Vec<String>,
}

/// Runs `kvctl node restart`.
pub async fn run(args: &ClusterArgs, given: &RestartArgs) -> anyhow::Result<ExitCode> {
    let mut admin = args.connect().await?;
    let survey = admin.survey().await?;
    let nodes = Vec::from_iter(resolve(&survey.map, &given.rack, &given.nodes)?);
    let options = Options {
        by_rack: given.by_rack,
        timeout: given.timeout,
        settle: given.settle,
        assumes_down: given.assume_down,
        allows_outage: given.allow_outage,
    };
    let mut restart = Restart::new(&survey, &nodes, options)?;
    given.check_placeholders(restart.remaining().len())?;
    let action = async |node: &NodeInfo| {
        given.restart(node).await.map_err(|error| format!("cannot restart {}: {error:#}", node.label()))
    };
    let mut print = crate::manage::wait::print_changes("Restart");
    let halt = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => Some((EXIT_INTERRUPTED, "interrupted".to_owned())),
        result = restart.run(&mut admin, action, |state| print(&(), state)) => match result {
            Ok(()) => None,
            Err(error @ RestartError::TimedOut(_)) => Some((EXIT_UNFINISHED, error.to_string())),
            Err(RestartError::Admin(error)) => Some((crate::exit_code(&error.clone().into()), error.to_string())),
            Err(error) => Some((EXIT_HALTED, error.to_string())),
        },
    };
    let (code, cause) = halt.unzip();
    let mut silent = Vec::new();
    if code.is_some_and(|code| code != EXIT_INTERRUPTED)
        && let Ok(survey) = admin.survey().await
    {
        silent.extend(survey.map.nodes.iter().filter(|node| !answers(node, &survey.replies)).map(NodeInfo::label));
    }
    let cause = cause.map(|it| {
        if silent.is_empty() { it } else { format!("{}. Not answering: {}", it.trim_end_matches('.'), names(&silent)) }
    });
    print_summary(args, given, &admin, &restart, cause);
    Ok(ExitCode::from(code.unwrap_or(0)))
}

fn print_summary(args: &ClusterArgs, given: &RestartArgs, admin: &Admin, restart: &Restart, halt: Option<String>) {
    let names_of = |ids: &[NodeId]| Vec::from_iter(ids.iter().filter_map(|&id| Some(&admin.map.node(id)?.name)));
    let done = names_of(restart.done());
    let remaining = names_of(&restart.remaining());
    let mut text = format!("Restarted {}.", count(done.len(), "node"));
    if let Some(cause) = &halt {
        errln!("kvctl: the restart has halted, and stops no further node: {cause}");
        text += &format!(" Remaining: {}. Remove the cause, and repeat the command.", names(&remaining));
    }
    match given.print {
        // The reader of standard output takes each line for a node.
        Some(_) => errln!("{text}"),
        None => print_result(args, json!({"restarted": done, "remaining": remaining, "halted": halt}), text),
    }
}

impl RestartArgs {
    /// Fails if the command or the line would not tell `node_count` nodes apart, and might thus act on the wrong one.
    fn check_placeholders(&self, node_count: usize) -> anyhow::Result<()> {
        let words = Vec::from_iter(self.print.iter().chain(&self.command).flat_map(|text| placeholders(text)));
        if let Some(unknown) = words.iter().find(|word| !["name", "host"].contains(word)) {
            anyhow::bail!("{{{unknown}}} is no placeholder; use {{name}} or {{host}}");
        }
        anyhow::ensure!(
            node_count <= 1 || !words.is_empty(),
            "the command is the same for all nodes; put {{name}} or {{host}} in it, or name a single node"
        );
        Ok(())
    }

    /// Runs the command for `node`, or prints its line.
    async fn restart(&self, node: &NodeInfo) -> anyhow::Result<()> {
        if let Some(text) = &self.print {
            return writeln!(io::stdout(), "{}", expand(text, node)?).context("cannot write to standard output");
        }
        let words = self.command.iter().map(|word| expand(word, node)).collect::<anyhow::Result<Vec<_>>>()?;
        let (program, arguments) = words.split_first().context("no command was given")?;
        let mut command = tokio::process::Command::new(program);
        command.args(arguments).stdout(io::stderr()).kill_on_drop(true);
        let status = command.status().await.with_context(|| format!("cannot run {program}"))?;
        anyhow::ensure!(status.success(), "`{}` has failed with {status}", words.join(" "));
        Ok(())
    }
}

/// Returns each word of `text` that stands in braces. `${WORD}` belongs to a shell.
fn placeholders(text: &str) -> impl Iterator<Item = &str> {
    let starts = text.match_indices('{').map(|(at, _)| at).filter(|&at| !text[..at].ends_with('$'));
    let words = starts.filter_map(|at| Some(text[at + 1..].split_once('}')?.0));
    words.filter(|word| !word.is_empty() && word.chars().all(|c| c.is_alphanumeric() || "-_".contains(c)))
}

/// Replaces the placeholders in `text`. A node chooses its own name, which must not become an option or shell code.
fn expand(text: &str, node: &NodeInfo) -> anyhow::Result<String> {
    let address = node.address.to_string();
    let host = address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
    let mut text = text.to_owned();
    for (placeholder, value) in [("{name}", node.name.as_str()), ("{host}", host)] {
        let is_plain = !value.starts_with('-') && value.chars().all(|c| c.is_alphanumeric() || "-_.:".contains(c));
        anyhow::ensure!(is_plain || !text.contains(placeholder), "its {placeholder} is not safe in a command");
        text = text.replace(placeholder, value);
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_replaced_unless_a_name_could_be_code() {
        let node =
            |name: &str| NodeInfo { name: name.into(), ..NodeInfo::new(NodeId(1), "[::1]:7".parse().unwrap(), 1) };
        assert_eq!(expand("{name}@{host}", &node("db-1")).unwrap(), "db-1@::1");
        assert_eq!(Vec::from_iter(placeholders("{host} ${HOME} {} {a b} x{nmae}")), ["host", "nmae"]);
        for name in ["-oProxyCommand", "a;b", "a b", "$(a)"] {
            assert!(expand("{name}", &node(name)).is_err() && expand("{host}", &node(name)).is_ok(), "{name}");
        }
    }
}
