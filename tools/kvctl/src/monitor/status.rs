//! `kvctl status`: fetches the report of every store, assesses the cluster's health, and prints the result.

mod eventual;
mod render;

use std::process::ExitCode;

use ringkv_admin::Survey;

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
}

/// Runs `kvctl status`. The exit code is that of the verdict.
pub async fn show(args: &ClusterArgs, sections: &StatusSections) -> anyhow::Result<ExitCode> {
    let Survey { map, replies, health } = args.connect().await?.survey().await?;
    let mut parts = Vec::new();
    if args.json {
        parts.push(format!("{:#}", render::json(&map, &health, &replies)));
    } else {
        parts.push(render::summary(&map, &health, &replies));
        parts.push(render::stores_table(&map, &health, &replies).trim_fmt());
        parts.extend(sections.shards.then(|| render::shards_table(&health, &replies).trim_fmt()));
        if sections.shards && health.shards.iter().any(|shard| shard.is_eventual) {
            parts.push(eventual::shards_table(&health).trim_fmt());
        }
        parts.extend(sections.engine.then(|| render::metrics_table(&replies, "engine", render::engine).trim_fmt()));
        parts.extend(sections.counters.then(|| render::counters_table(&replies).trim_fmt()));
    }
    // A closed pipe, as in `kvctl status | head`, must not turn the exit code into 0.
    crate::print_best_effort(parts.join("\n\n"));
    Ok(ExitCode::from(health.verdict() as u8))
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
        let counted = render::counters_table(&replies).to_string();
        assert!(counted.lines().any(|line| line.contains("writes") && line.contains('7')), "{counted}");
    }
}
