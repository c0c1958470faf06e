//! `kvctl status`: fetches the report of every store, assesses the cluster's health, and prints the result.

mod eventual;
mod racks;
mod render;

use std::collections::BTreeSet;
use std::process::ExitCode;

use ringkv_admin::overview::is_large;
use ringkv_admin::{NodeId, Survey};

use super::scope::{HINT, Scope};
use crate::ClusterArgs;

/// Optional sections of the status output.
#[derive(Debug, clap::Args)]
pub struct StatusSections {
    /// Also show every replica of every shard, with its lag or the time since it last agreed with the others.
    #[arg(long)]
    shards: bool,
    /// Also show each store's storage engine statistics.
    #[arg(long)]
    engine: bool,
    /// Also show each store's counters since it was opened.
    #[arg(long)]
    counters: bool,
    #[command(flatten)]
    scope: Scope,
}

/// Runs `kvctl status`. The exit code is that of the verdict.
pub async fn show(args: &ClusterArgs, sections: &StatusSections) -> anyhow::Result<ExitCode> {
    let mut admin = args.connect().await?;
    let scope = &sections.scope;
    let is_summary = scope.is_default() && is_large(&admin.map);
    let chosen = Vec::from_iter(scope.nodes(&admin.map)?);
    let shows_reports = sections.engine || sections.counters || (args.json && !is_summary);
    let survey = match shows_reports {
        true if scope.is_default() => admin.survey_in_full(&[]).await?,
        true => admin.survey_in_full(&chosen).await?,
        false => admin.survey().await?,
    };
    let verdict = survey.health.verdict();
    // The survey may have found a newer map.
    let nodes = scope.nodes(&survey.map)?;
    let output = if args.json {
        let mut json = render::json(&survey.map, &survey.health, &survey.replies);
        let reports = survey.replies.values().flatten().filter(|it| shows_reports && nodes.contains(&it.node));
        json["stores"] = serde_json::to_value(Vec::from_iter(reports))?;
        format!("{json:#}")
    } else {
        text(survey, sections, &nodes, is_summary)
    };
    // A closed pipe, as in `kvctl status | head`, must not turn the exit code into 0.
    crate::print_best_effort(output);
    Ok(ExitCode::from(verdict as u8))
}

/// Returns the verdict and the problems of the whole cluster, and the tables for `nodes`.
fn text(survey: Survey, sections: &StatusSections, nodes: &BTreeSet<NodeId>, is_summary: bool) -> String {
    let mut parts = vec![render::summary(&survey.map, &survey.health, &survey.replies)];
    if is_summary {
        parts.extend(racks::tables(&survey));
    }
    let lists_nodes = sections.scope.names_only_racks() && is_large(&survey.map);
    let nodes_table = lists_nodes.then(|| racks::nodes_table(&survey, nodes));
    let Survey { map, mut replies, mut health } = survey;
    let mut shard_tables = Vec::new();
    if sections.shards {
        health.shards.retain(|shard| shard.replicas.iter().any(|replica| nodes.contains(&replica.store.node)));
        shard_tables.push(render::shards_table(&health, &replies).trim_fmt());
        let has_eventual = health.shards.iter().any(|shard| shard.is_eventual);
        shard_tables.extend(has_eventual.then(|| eventual::shards_table(&health).trim_fmt()));
    }
    replies.retain(|store, _| nodes.contains(&store.node));
    parts.push(match nodes_table {
        Some(table) => table,
        None if is_summary => HINT.to_owned(),
        None => render::stores_table(&map, &health, &replies).trim_fmt(),
    });
    parts.extend(shard_tables);
    parts.extend(sections.engine.then(|| render::metrics_table(&replies, "engine", render::engine).trim_fmt()));
    parts.extend(
        sections.counters.then(|| render::metrics_table(&replies, "counter", |it| it.counters.clone()).trim_fmt()),
    );
    parts.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::store_status::named_counters;

    #[test]
    fn statistics_and_counters_are_rendered() {
        let mut scene = crate::scene::Scene::new(2, 2, 0);
        let engine =
            [("flushed_bytes", 100), ("compacted_bytes", 150), ("table_bytes", 180), ("last_level_bytes", 100)];
        scene.store(0).engine = named_counters(engine);
        scene.store(0).counters = named_counters([("writes", 7)]);
        scene.store(0).memory_budget_bytes = 1000;
        scene.kill(scene.id(1));
        let replies = scene.replies;
        let engine = render::metrics_table(&replies, "engine", render::engine).to_string();
        let has = |name: &str, value: &str| engine.lines().any(|line| line.contains(name) && line.contains(value));
        assert!(has("write amplification", "2.50") && has("space amplification", "1.80"), "{engine}");
        assert!(has("memory_budget", "1000"), "{engine}");
        let counted = render::metrics_table(&replies, "counter", |it| it.counters.clone()).to_string();
        assert!(counted.lines().any(|line| line.contains("writes") && line.contains('7')), "{counted}");
    }
}
