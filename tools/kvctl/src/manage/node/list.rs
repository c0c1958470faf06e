//! `kvctl node list`: merges the cluster map and the gossip views of all nodes that answer into one row per node.

use std::collections::BTreeMap;
use std::process::ExitCode;

use comfy_table::Table;
use ringkv_admin::health::{REACH_REMEDY, node_note};
use ringkv_admin::{Replies, Survey};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, NodeState};
use ringkv_wire::store_status::{GossipMember, GossipState, GossipView};
use serde::Serialize;

use crate::ClusterArgs;
use crate::monitor::scope::{HINT, Scope, abridge, node_places, rack_cell, short_table};
use crate::output::{names, or_dash, print_result, table};

const OUT_OF_REACH: &str = "cannot be reached from this machine, although the other nodes see it running";

/// The merged views of one node. `docs/operate/health.md` describes the fields.
#[derive(Debug, Serialize)]
struct Row {
    node: NodeId,
    name: String,
    address: String,
    map_state: String,
    rack: String,
    weight: u16,
    stores: u16,
    /// The highest protocol version that the node has reported.
    protocol: u16,
    /// The replicas of data shards, including those that are joining or leaving.
    replicas: usize,
    leaders: usize,
    /// Whether the node has a replica of the meta group.
    meta: bool,
    answers: bool,
    state: GossipState,
    views: BTreeMap<GossipState, usize>,
    phi: Option<f64>,
    boot: Option<u32>,
    failed_stores: Vec<u16>,
    problems: Vec<String>,
    note: Option<String>,
    counters: BTreeMap<String, u64>,
}

/// Returns the view of each node that has a store which answered.
fn views(replies: &Replies) -> BTreeMap<NodeId, GossipView> {
    let mut views: BTreeMap<NodeId, GossipView> = BTreeMap::new();
    for report in replies.values().flatten() {
        let view = views.entry(report.node).or_default();
        if let Some(reported) = &report.gossip {
            view.clone_from(reported);
        }
    }
    views
}

fn find_member(view: &GossipView, node: NodeId) -> Option<&GossipMember> {
    view.nodes.get(view.nodes.binary_search_by_key(&node, |member| member.node).ok()?)
}

fn row(map: &ClusterMap, leaders: usize, info: &NodeInfo, all_views: &BTreeMap<NodeId, GossipView>) -> Row {
    let node = info.id;
    let is_alone = map.nodes.len() == 1;
    let own = all_views.get(&node);
    let seen = || all_views.iter().filter_map(|(&by, view)| Some((by, find_member(view, node)?)));
    // A node always sees itself as alive, so its own view says nothing about its state.
    let mut views = BTreeMap::new();
    seen().filter(|(by, _)| *by != node).for_each(|(_, seen)| *views.entry(seen.state).or_default() += 1);
    let without_views = if is_alone && own.is_some() { GossipState::Alive } else { GossipState::Unknown };
    // If two states are equally frequent among the views, the one with more evidence of life is shown.
    let state = views.iter().max_by_key(|&(state, count)| (count, state)).map_or(without_views, |(&state, _)| state);
    // Within one boot, a store that has failed stays failed.
    let newest = seen().map(|(_, seen)| seen).max_by_key(|seen| (seen.boot, seen.failed_stores.len()));
    let failed_stores = newest.map(|seen| seen.failed_stores.clone()).unwrap_or_default();

    let mut problems = Vec::new();
    match own.map(|view| &view.stopped) {
        None if map.replica_count(info.id) == 0 => {}
        None if info.state.is_absent() => {
            problems.push(format!("is {}, and its replicas are not rebuilt yet; see `kvctl moves`", info.state));
        }
        None if state == GossipState::Alive => problems.push(OUT_OF_REACH.to_owned()),
        None => problems.push("does not answer kvctl; start it, or check its TCP port".to_owned()),
        Some(Some(reason)) if !is_alone => problems.push(format!("does not gossip: {reason}")),
        // Without the view of any other node, nothing is known about this one's gossip.
        Some(_) if views.is_empty() && all_views.len() == 1 => {}
        Some(_) if state != GossipState::Alive || views.len() > 1 => {
            problems.push("answers kvctl, but is not alive in every view; if this lasts, check UDP".to_owned());
        }
        Some(_) => {}
    }
    if own.is_some() && !failed_stores.is_empty() {
        problems.push(format!("has the failed stores {failed_stores:?}; see its log and check its disk"));
    }
    let meta = map.shard(ShardId::META).into_iter().flat_map(|shard| shard.stores());
    let meta_replicas = meta.filter(|store| store.node == info.id).count();
    Row {
        node,
        name: info.name.clone(),
        address: info.address.to_string(),
        map_state: info.state.to_string(),
        rack: info.rack.clone(),
        weight: info.weight,
        stores: info.stores,
        protocol: info.versions.1,
        replicas: map.replica_count(info.id) - meta_replicas,
        leaders,
        meta: meta_replicas > 0,
        answers: own.is_some(),
        state,
        views,
        // A monitor that is cut off has a high phi for every node, so the lowest one says the most.
        phi: seen().filter_map(|(_, seen)| seen.phi).reduce(f64::min),
        boot: newest.map(|seen| seen.boot).filter(|boot| *boot > 0),
        failed_stores,
        problems,
        note: node_note(map, info, own.is_some()),
        counters: own.map(|view| view.counters.clone()).unwrap_or_default(),
    }
}

fn nodes_table(rows: &[Row]) -> Table {
    let columns =
        "node,name,address,state,rack,weight,stores,replicas,leaders,meta,gossip,seen so by,phi,boot,protocol";
    let mut table = table(columns.split(','));
    for row in rows {
        let all: usize = row.views.values().sum();
        table.add_row([
            row.node.to_string(),
            or_dash(Some(&row.name).filter(|name| **name != row.address)),
            row.address.clone(),
            row.map_state.clone(),
            rack_cell(&row.rack),
            row.weight.to_string(),
            row.stores.to_string(),
            row.replicas.to_string(),
            row.leaders.to_string(),
            or_dash(row.meta.then_some("yes")),
            row.state.to_string(),
            or_dash(row.views.get(&row.state).map(|count| format!("{count} of {all}"))),
            or_dash(row.phi.map(|phi| format!("{phi:.1}"))),
            or_dash(row.boot),
            row.protocol.to_string(),
        ]);
    }
    table
}

fn counters_table(rows: &[Row]) -> Table {
    let mut table = table(std::iter::once("counter".to_owned()).chain(rows.iter().map(|row| row.node.to_string())));
    let names: std::collections::BTreeSet<_> = rows.iter().flat_map(|row| row.counters.keys()).collect();
    for name in names {
        table.add_row(std::iter::once(name.clone()).chain(rows.iter().map(|row| or_dash(row.counters.get(name)))));
    }
    table
}

/// States the active protocol version, and what keeps it from rising.
fn version_remark(map: &ClusterMap) -> String {
    let highest = map.expected_nodes().map(|node| node.versions.1).fold(map.version, u16::max);
    let behind = Vec::from_iter(map.expected_nodes().filter(|node| node.versions.1 < highest).map(|node| node.id));
    let active = format!("The cluster uses protocol version {}.", map.version);
    match behind.is_empty() {
        _ if highest == map.version => active,
        true => format!("{active} It moves to version {highest} once all nodes are up."),
        false => format!("{active} It moves to version {highest} after the upgrade of {}.", names(behind)),
    }
}

fn details(map: &ClusterMap, rows: &[Row]) -> Vec<String> {
    let mut remarks = Vec::new();
    for row in rows {
        let label = or_dash(map.node(row.node).map(NodeInfo::label));
        remarks.extend(row.problems.iter().map(|problem| format!("{label} {problem}")).chain(row.note.clone()));
    }
    remarks.push(version_remark(map));
    vec![nodes_table(rows).trim_fmt(), remarks.join("\n")]
}

/// Returns each problem with all its nodes, and a table of the racks.
fn summary(map: &ClusterMap, rows: &[Row]) -> Vec<String> {
    let mut problems: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    let mut racks: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
    for row in rows {
        row.problems.iter().for_each(|problem| problems.entry(problem).or_default().push(row.node));
        racks.entry(&row.rack).or_default().push(row);
    }
    let problems = problems.into_iter().map(|(problem, nodes)| format!("{}: {problem}", node_places(map, nodes)));
    let mut remarks = Vec::from_iter(problems.chain(rows.iter().filter_map(|row| row.note.clone())));
    abridge(&mut remarks);
    remarks.push(version_remark(map));
    let mut racks = Vec::from_iter(racks);
    racks.sort_by_key(|(_, rows)| rows.iter().all(|row| row.problems.is_empty()));
    let header = ["rack", "nodes", "active", "answering", "alive", "stores", "replicas", "leaders", "meta"];
    vec![
        remarks.join("\n"),
        short_table(header, racks.iter().map(|(rack, rows)| rack_row(rack, rows))),
        HINT.to_owned(),
    ]
}

fn rack_row(rack: &str, rows: &[&Row]) -> Vec<String> {
    let sum = |field: fn(&Row) -> usize| rows.iter().copied().map(field).sum::<usize>().to_string();
    let active = NodeState::Active.to_string();
    vec![
        rack_cell(rack),
        rows.len().to_string(),
        rows.iter().filter(|row| row.map_state == active).count().to_string(),
        sum(|row| row.answers.into()),
        sum(|row| (row.state == GossipState::Alive).into()),
        sum(|row| row.stores.into()),
        sum(|row| row.replicas),
        sum(|row| row.leaders),
        names(rows.iter().filter(|row| row.meta).map(|row| row.node)),
    ]
}

/// Runs `kvctl node list`.
pub async fn run(args: &ClusterArgs, counters: bool, scope: &Scope) -> anyhow::Result<ExitCode> {
    let survey = args.connect().await?.survey().await?;
    let Survey { map, replies, .. } = &survey;
    let totals = survey.node_totals();
    let views = views(replies);
    let chosen = scope.nodes(map)?.into_iter().filter_map(|id| map.node(id));
    let rows: Vec<Row> = chosen.map(|info| row(map, totals[&info.id].leaders, info, &views)).collect();
    let mut parts = if scope.summarizes(map) { summary(map, &rows) } else { details(map, &rows) };
    let is_out_of_reach = |row: &Row| row.problems.iter().any(|problem| problem == OUT_OF_REACH);
    parts.extend(rows.iter().any(is_out_of_reach).then(|| format!("If that lasts: {REACH_REMEDY}")));
    parts.extend(counters.then(|| counters_table(&rows).trim_fmt()));
    print_result(
        args,
        serde_json::json!({"epoch": map.epoch, "protocol": map.version, "nodes": rows}),
        parts.join("\n\n"),
    );
    Ok(ExitCode::from(u8::from(rows.iter().any(|row| !row.problems.is_empty()))))
}

#[cfg(test)]
mod tests {
    use super::GossipState::{Alive, Down};
    use super::*;
    use ringkv_wire::ids::ClusterId;

    /// Merges the views of a cluster in which node `i + 1` sees node `j + 1` as `states[i][j]`.
    fn merge(states: &[&[GossipState]]) -> Vec<Row> {
        let member = |id| NodeInfo::new(NodeId(id), format!("db{id}:7400").parse().unwrap(), 1);
        let members: Vec<_> = (1..=states.len() as u32).map(member).collect();
        let map = ClusterMap::from_members(ClusterId([1; 16]), &members, &[], &[]);
        let seen = |(node, &state): (u32, &GossipState)| {
            let phi = Some(if state == Alive { 0.5 } else { 100.0 });
            GossipMember {
                node: NodeId(node),
                address: member(node).address,
                state,
                boot: 1,
                failed_stores: Vec::new(),
                phi,
            }
        };
        let view = |states: &&[GossipState]| GossipView {
            nodes: (1..).zip(*states).map(seen).collect(),
            ..GossipView::default()
        };
        let views = (1..).map(NodeId).zip(states.iter().map(view)).collect();
        map.nodes.iter().map(|info| row(&map, 0, info, &views)).collect()
    }

    #[test]
    fn node_without_udp_does_not_make_the_others_look_down() {
        let rows = merge(&[&[Alive, Alive, Down], &[Alive, Alive, Down], &[Down, Down, Alive]]);
        assert_eq!(rows.iter().map(|row| row.state).collect::<Vec<_>>(), [Alive, Alive, Down]);
        assert_eq!((rows[0].phi, rows[0].problems.len()), (Some(0.5), 1));
    }

    #[test]
    fn single_node_is_alive_without_gossip() {
        let rows = merge(&[&[]]);
        assert_eq!((rows[0].state, rows[0].problems.len()), (Alive, 0));
    }
}
