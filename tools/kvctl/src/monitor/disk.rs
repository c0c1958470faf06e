//! `kvctl disk`: shows how full each node's disk is, and what holds its space.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::process::ExitCode;

use bytesize::ByteSize;
use ringkv_admin::disk::{DiskItem, DiskState, NodeDisk};
use ringkv_wire::ring::topology::NodeInfo;
use serde_json::{Value, json};

use super::scope::{HINT, Scope, abridge, rack_cell, short_table};
use crate::ClusterArgs;
use crate::output::{names, or_dash, print_result, table, word};

/// The most nodes that one table of items has as columns.
const COLUMNS_MAX: usize = 8;

type Row<'a> = (&'a NodeInfo, Option<&'a NodeDisk>);

/// Runs `kvctl disk`.
pub async fn show(args: &ClusterArgs, scope: &Scope) -> anyhow::Result<ExitCode> {
    let survey = args.connect().await?.survey().await?;
    let disks = survey.disks();
    let chosen = scope.nodes(&survey.map)?;
    let nodes = survey.map.nodes.iter().filter(|node| chosen.contains(&node.id));
    let rows = Vec::from_iter(nodes.map(|node| (node, disks.get(&node.id))));
    let parts = if scope.summarizes(&survey.map) { summary(&rows) } else { details(&rows) };
    print_result(args, json!({"nodes": Vec::from_iter(rows.iter().map(node_json))}), parts.join("\n\n"));
    Ok(ExitCode::SUCCESS)
}

fn details(rows: &[Row<'_>]) -> Vec<String> {
    let mut parts = vec![levels_table(rows)];
    parts.extend(rows.chunks(COLUMNS_MAX).map(items_table));
    parts.extend(advice(rows));
    parts
}

/// Returns the remedies, the totals of each rack, and the details of the nodes that are closest to full.
fn summary(rows: &[Row<'_>]) -> Vec<String> {
    let mut parts = advice(rows);
    abridge(&mut parts);
    parts.push(racks_table(rows));
    let mut fullest = Vec::from_iter(rows.iter().copied().filter(|(_, disk)| disk.is_some()));
    fullest.sort_by_key(|(_, disk)| disk.map(|disk| (Reverse(disk.state), disk.usage.usable_bytes())));
    fullest.truncate(COLUMNS_MAX);
    parts.push(format!("The nodes with the least room:\n{}", levels_table(&fullest)));
    parts.extend([items_table(&fullest), HINT.to_owned()]);
    parts
}

fn racks_table(rows: &[Row<'_>]) -> String {
    let mut racks: BTreeMap<&str, Vec<Option<&NodeDisk>>> = BTreeMap::new();
    rows.iter().for_each(|&(node, disk)| racks.entry(&node.rack).or_default().push(disk));
    let mut racks = Vec::from_iter(racks);
    racks.sort_by_key(|(_, disks)| Reverse(disks.iter().flatten().map(|disk| disk.state).max()));
    let rows = racks.into_iter().map(|(rack, disks)| {
        let known = || disks.iter().flatten();
        let short = known().filter(|disk| disk.state > DiskState::Ok).count();
        let sum = |level: usize| known().map(|disk| levels(disk)[level]).fold(0, u64::saturating_add);
        let mut cells = vec![rack_cell(rack)];
        cells.extend([disks.len(), short, disks.len() - known().count()].map(|number| number.to_string()));
        cells.extend((0..SUMMED_LEVELS).map(|level| ByteSize(sum(level)).to_string()));
        cells
    });
    short_table(["rack", "nodes", "short of space", "unknown"].iter().chain(&LEVELS[..SUMMED_LEVELS]), rows)
}

/// The number of [`LEVELS`] that are summed for a rack.
const SUMMED_LEVELS: usize = 3;
/// The columns of [`levels`].
const LEVELS: [&str; 6] = ["size", "free", "usable", "low watermark", "high watermark", "reserve"];

fn levels(NodeDisk { usage, .. }: &NodeDisk) -> [u64; 6] {
    [
        usage.total_bytes,
        usage.free_bytes,
        usage.usable_bytes(),
        usage.low_watermark_bytes,
        usage.high_watermark_bytes,
        usage.reserve_bytes,
    ]
}

fn state(disk: Option<&NodeDisk>) -> String {
    disk.map_or_else(|| "unknown".to_owned(), |disk| word(disk.state))
}

fn levels_table(rows: &[Row<'_>]) -> String {
    let mut table = table(["node", "name", "state"].into_iter().chain(LEVELS));
    for &(node, disk) in rows {
        let mut cells = vec![node.id.to_string(), node.name.clone(), state(disk).replace('_', " ")];
        cells.extend(disk.into_iter().flat_map(levels).map(|bytes| ByteSize(bytes).to_string()));
        table.add_row(cells);
    }
    table.trim_fmt()
}

fn items_table(rows: &[Row<'_>]) -> String {
    let mut sizes: BTreeMap<DiskItem, Vec<Option<ByteSize>>> = BTreeMap::new();
    for (column, (_, disk)) in rows.iter().enumerate() {
        for (item, bytes) in disk.iter().flat_map(|disk| disk.usage.largest_first()) {
            sizes.entry(item).or_insert_with(|| vec![None; rows.len()])[column] = Some(ByteSize(bytes));
        }
    }
    let mut table = table(["item".to_owned()].into_iter().chain(rows.iter().map(|(node, _)| node.id.to_string())));
    for (item, sizes) in sizes {
        table.add_row([item.label().to_owned()].into_iter().chain(sizes.into_iter().map(or_dash)));
    }
    table.trim_fmt()
}

/// Returns the remedies of the nodes that are short of space. Nodes with the same remedy share a line.
fn advice(rows: &[Row<'_>]) -> Vec<String> {
    let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (node, disk) in rows {
        let text = match disk {
            Some(disk) if disk.state == DiskState::Ok => continue,
            Some(disk) => disk.remedies().join(" "),
            None => "A store does not answer, or has a file system without a size.".to_owned(),
        };
        nodes.entry(text).or_default().push(node.id.to_string());
    }
    nodes.into_iter().map(|(text, nodes)| format!("{}: {text}", names(nodes))).collect()
}

fn node_json(&(node, disk): &Row<'_>) -> Value {
    let mut object = json!({"node": node.id, "name": node.name, "state": state(disk)});
    if let Some(disk) = disk {
        for (name, bytes) in LEVELS.into_iter().zip(levels(disk)) {
            object[format!("{}_bytes", name.replace(' ', "_"))] = bytes.into();
        }
        let describe = |(item, bytes): (DiskItem, u64)| json!({"item": item, "bytes": bytes, "remedy": item.remedy()});
        object["items"] = disk.usage.largest_first().into_iter().map(describe).collect();
    }
    object
}
