//! The metrics of each keyspace. At most 100 keyspaces have series of their own, so their number is bounded.

use super::{Page, Snapshot};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};
use std::fmt::Result;

const NAMED_MAX: usize = 100;
/// The label of all further keyspaces together. No keyspace can have this name.
const OTHER: &str = "(other)";

/// Returns each label with its keyspaces. Those with a limit come first, and then the oldest, so all nodes agree.
fn groups(map: &ClusterMap) -> Vec<(&str, Vec<&KeyspaceInfo>)> {
    let mut named = Vec::from_iter(&map.keyspaces);
    named.sort_by_key(|info| map.size_limit(info).is_none());
    let others = named.split_off(named.len().min(NAMED_MAX));
    let others = (!others.is_empty()).then_some((OTHER, others));
    named.into_iter().map(|info| (info.name.as_str(), vec![info])).chain(others).collect()
}

pub(super) fn write(page: &mut Page<'_>, node: &Snapshot) -> Result {
    let Some((_, map, _)) = &node.member else { return Ok(()) };
    let groups = groups(map);
    let sums = |of: &dyn Fn(&KeyspaceInfo) -> f64| {
        Vec::from_iter(groups.iter().map(|(name, all)| (*name, all.iter().map(|info| of(info)).sum::<f64>())))
    };
    let bytes = sums(&|info| node.keyspace_bytes.get(&info.id).map_or(0.0, |&bytes| bytes as f64));
    page.family("ringkv_keyspace_bytes", "The node's share of a keyspace's size. Use sum().", "keyspace", bytes)?;
    let limits = sums(&|info| map.size_limit(info).map_or(f64::INFINITY, |bytes| bytes as f64));
    let help = "A keyspace's size limit. Infinite if it has none. Use max().";
    page.family("ringkv_keyspace_limit_bytes", help, "keyspace", limits)?;
    let help = "1 while a keyspace refuses writes at its size limit. Use max().";
    page.family("ringkv_keyspace_full", help, "keyspace", sums(&|info| map.is_full(info.id).into()))?;
    let keys = ["read", "write"].into_iter().enumerate().flat_map(|(at, op)| {
        let counts = sums(&|info| node.totals.keyspaces.get(&info.id).map_or(0.0, |counts| counts[at] as f64));
        counts.into_iter().map(move |(name, count)| ([("keyspace", name), ("op", op)], count))
    });
    page.series("ringkv_keyspace_keys_total", "Keys that were read or written in a keyspace.", keys)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::{ClusterId, KeyspaceId};

    #[test]
    fn keyspaces_beyond_the_first_100_share_a_label_unless_they_have_a_limit() {
        let mut map = ClusterMap::from_members(ClusterId([1; 16]), &[], &[], &[]);
        map.keyspaces.extend((1..=1024).map(|id| {
            let name = format!("k{id}");
            let id = KeyspaceId(id);
            let routing = Default::default();
            KeyspaceInfo { id, name, pool: 1, routing, watch: None, eventual: None }
        }));
        map.size_limits.bytes.insert("k1000".into(), 1 << 30);
        let groups = groups(&map);
        assert_eq!((groups.len(), groups[0].0, groups[99].0), (101, "k1000", "k99"));
        assert_eq!((groups[100].0, groups[100].1.len()), (OTHER, 924));
    }
}
