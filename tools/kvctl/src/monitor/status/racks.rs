//! The tables of `kvctl status` for a large cluster: one row per rack, and one per node with a problem.

use std::collections::BTreeSet;

use ringkv_admin::overview::{SMALL_NODES_MAX, Totals, racks};
use ringkv_admin::{NodeId, Survey};
use ringkv_wire::ring::topology::NodeInfo;

use crate::monitor::scope::{rack_cell, short_table};
use crate::output::{or_dash, table};

/// The columns of [`cells`].
const COLUMNS: [&str; 5] = ["stores up", "replicas", "leaders", "max lag (entries)", "problems"];

fn cells(totals: &Totals) -> Vec<String> {
    let problems = Vec::from_iter(totals.problems.iter().map(|cause| cause.explain().label));
    vec![
        format!("{} of {}", totals.answering, totals.stores),
        totals.replicas.to_string(),
        totals.leaders.to_string(),
        or_dash(totals.lag_entries_max),
        or_dash((!problems.is_empty()).then(|| problems.join(", "))),
    ]
}

/// Returns the tables. In each, the rows with problems come first.
pub fn tables(survey: &Survey) -> Vec<String> {
    let totals = survey.node_totals();
    let lists_all = survey.map.nodes.len() <= SMALL_NODES_MAX;
    let is_sound = |node: &NodeInfo| totals[&node.id].problems.is_empty();
    let mut racks = Vec::from_iter(racks(&survey.map));
    racks.sort_by_key(|(_, nodes)| nodes.iter().copied().all(is_sound));
    let mut rack_rows = Vec::new();
    let mut listed: Vec<&NodeInfo> = Vec::new();
    for (rack, nodes) in racks {
        let of_nodes = || nodes.iter().map(|node| &totals[&node.id]);
        let sum = of_nodes().fold(Totals::default(), Totals::merge);
        let up = of_nodes().filter(|it| it.answering > 0).count();
        rack_rows.push([vec![rack_cell(rack), format!("{up} of {}", nodes.len())], cells(&sum)].concat());
        // The rack's row stands for its down nodes if they are all of it, or would fill the table.
        let lists_down = up > 0 && nodes.len() - up <= SMALL_NODES_MAX;
        let needs_row = |node: &NodeInfo| !is_sound(node) && (lists_down || totals[&node.id].answering > 0);
        listed.extend(nodes.iter().copied().filter(|&node| lists_all || needs_row(node)));
    }
    listed.sort_by_key(|&node| (is_sound(node), totals[&node.id].answering > 0, node.id));
    let mut tables = vec![short_table(["rack", "nodes up"].into_iter().chain(COLUMNS), rack_rows)];
    if !listed.is_empty() {
        let rows = listed.into_iter().map(|node| node_row(node, &totals[&node.id]));
        tables.push(short_table(["node", "rack"].into_iter().chain(COLUMNS), rows));
    }
    tables
}

fn node_row(node: &NodeInfo, totals: &Totals) -> Vec<String> {
    [vec![node.label(), rack_cell(&node.rack)], cells(totals)].concat()
}

/// Returns a table with a row for each of `nodes`, those with problems first.
pub fn nodes_table(survey: &Survey, nodes: &BTreeSet<NodeId>) -> String {
    let totals = survey.node_totals();
    let mut listed = Vec::from_iter(survey.map.nodes.iter().filter(|node| nodes.contains(&node.id)));
    listed.sort_by_key(|node| totals[&node.id].problems.is_empty());
    let mut table = table(["node", "rack"].into_iter().chain(COLUMNS));
    table.add_rows(listed.into_iter().map(|node| node_row(node, &totals[&node.id])));
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::Scene;
    use ringkv_admin::StoreId;

    #[test]
    fn a_dead_rack_is_one_row_and_does_not_hide_a_single_store() {
        let mut scene = Scene::with_racks(60, 2, 3, 8);
        scene.replies.retain(|store, _| store.node.0 % 3 != 2);
        scene.kill(StoreId::new(58, 1));
        let text = tables(&scene.survey()).join("\n");
        let first_words = Vec::from_iter(text.lines().filter_map(|line| line.split_whitespace().next()));
        assert_eq!(first_words, ["rack", "z1", "z2", "z0", "node", "n58"], "{text}");
        assert!(text.contains("0 of 20") && text.contains("39 of 40"), "{text}");
    }

    #[test]
    fn chosen_rack_has_one_row_per_node_and_its_problems_first() {
        let mut scene = Scene::with_racks(60, 2, 3, 8);
        scene.kill(StoreId::new(58, 1));
        let text = nodes_table(&scene.survey(), &(1..=60).step_by(3).map(NodeId).collect());
        assert_eq!(text.lines().count(), 1 + 20, "{text}");
        assert!(text.lines().nth(1).unwrap().contains("n58"), "{text}");
    }

    #[test]
    fn a_rack_with_one_survivor_does_not_hide_a_single_store() {
        let mut scene = Scene::with_racks(60, 2, 3, 8);
        scene.replies.retain(|store, _| store.node.0 % 3 != 2 || store.node.0 == 2);
        scene.kill(StoreId::new(58, 1));
        let text = tables(&scene.survey()).join("\n");
        assert!(text.contains("1 of 20") && text.contains("n58") && !text.contains("n11"), "{text}");
    }
}
