//! `kvctl recover online`: recovers the shards that have lost their majority, while the cluster serves.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use ringkv_admin::NodeId;

use super::report::{self, Summary};
use crate::cli::times::parse_duration;
use crate::cluster_args::ClusterArgs;
use crate::output::{count, names, print_result, spinner};

/// The arguments of `kvctl recover online`.
#[derive(Debug, Args)]
pub struct OnlineArgs {
    /// The ID, name or address of each node that is gone for good. Evicted nodes and corrupt stores count as lost too.
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Evict these nodes, and recover the shards. This cannot be undone.
    #[arg(long)]
    accept_loss: bool,
    /// The longest wait for the recovered shards to serve.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Runs `kvctl recover online`.
pub async fn run(args: OnlineArgs) -> anyhow::Result<ExitCode> {
    let mut admin = args.cluster.connect().await?;
    let lost: Vec<NodeId> = args.nodes.iter().map(|name| admin.node(name).map(|it| it.id)).collect::<Result<_, _>>()?;
    let bar = spinner("{spinner} {msg}");
    bar.set_message("asking the surviving replicas");
    let plan = admin.plan_recovery(&lost).await?;
    let map = admin.map.clone();
    let summary = Summary::online(&map, &lost, &plan);
    let state = match (plan.shards.is_empty(), args.accept_loss) {
        (true, _) if plan.unavailable.is_empty() => report::State::NotNeeded,
        (true, _) => return Err(crate::refused(format!("nothing was changed: {}", summary.outage()))),
        (false, false) => report::State::Proposed,
        (false, true) => report::State::Applied,
    };
    let mut unfinished = Vec::new();
    if state == report::State::Applied {
        admin.recover(&lost, &plan).await?;
        bar.set_message("waiting until the recovered shards serve");
        unfinished = admin.await_recovery(args.wait).await;
        unfinished.extend(&plan.unavailable);
    }
    bar.finish_and_clear();

    let ending = match state {
        report::State::NotNeeded => {
            "The cluster needs no recovery, because every shard can repair itself. Nothing was changed. `kvctl node \
             evict --force NODE` gives up a node at once."
                .to_owned()
        }
        report::State::Proposed => report::PROPOSED.to_owned(),
        report::State::Applied if unfinished.is_empty() => format!(
            "Recovered {}. `kvctl moves` shows how the replicas are rebuilt; the lost nodes then leave the map.",
            count(plan.shards.len(), "shard")
        ),
        report::State::Applied => format!(
            "The recovery is applied, but these shards do not serve yet: {}. `kvctl status` shows the cause.",
            names(&unfinished)
        ),
    };
    let text = if state == report::State::NotNeeded { ending } else { [summary.text(), ending].join("\n\n") };
    let mut json = summary.json(state);
    json["unfinished_shards"] = unfinished.iter().map(ToString::to_string).collect();
    print_result(&args.cluster, json, text);
    Ok(ExitCode::from(if unfinished.is_empty() { state.exit_code() } else { crate::EXIT_UNFINISHED }))
}
