use super::*;
use proptest::prelude::*;
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;

pub const MIB: u64 = 1 << 20;
pub const OPTIONS: CompactionOptions = CompactionOptions {
    runs_max: 8,
    table_bytes: 8 * MIB,
    table_bytes_max: u64::MAX,
    full: false,
    log_time_ms: 0,
    load: Load::Heavy,
    exemption: None,
};

pub fn meta<'v>(number: u64, level: u8, run: u64, mib: u64, keys: (&'v [u8], &'v [u8])) -> TableMeta<'v> {
    let key = |key| (KeyspaceId(1), key);
    let smallest = key(keys.0);
    let largest = key(keys.1);
    TableMeta {
        number,
        level,
        run,
        bytes: mib * MIB,
        tombstones: 0,
        reclaimable_bytes: 0,
        hidden_bytes: 0,
        expiring: None,
        skip_cost: 0,
        inherited_skip_cost: 0,
        readable: true,
        degraded: false,
        smallest,
        largest,
    }
}

fn picked(tables: &[TableMeta<'_>]) -> Option<(Vec<u64>, u8, bool, bool)> {
    let compaction = pick_compaction(tables, &OPTIONS)?;
    Some((compaction.inputs.into_iter().collect(), compaction.level, compaction.bottommost, compaction.trivial_move))
}

#[test]
fn single_table_is_moved_trivially_unless_it_has_tombstones() {
    let mut table = meta(1, 0, 1, 46, (b"a", b"z"));
    assert_eq!(picked(&[table]), Some((vec![1], 6, true, true)));
    table.tombstones = 1;
    assert_eq!(picked(&[table]), Some((vec![1], 6, true, false)));
    assert_eq!(picked(&[meta(1, 6, 0, 46, (b"a", b"z"))]), None, "a last-level table is not moved again");
}

#[test]
fn only_the_group_over_its_trigger_is_compacted() {
    let low = meta(1, 6, 0, 20, (b"a", b"f"));
    let high = meta(2, 6, 0, 20, (b"g", b"m"));
    let above_high = meta(3, 0, 1, 3, (b"h", b"l"));
    let above_low = meta(4, 0, 2, 4, (b"b", b"c"));
    assert_eq!(picked(&[above_low, above_high, low, high]), None, "4 MiB over a base of 20 MiB is below the trigger");
    let [x, y, z] = [5, 6, 7].map(|number| meta(number, 0, number, 4, (b"k", b"l")));
    assert_eq!(picked(&[z, y, x, above_low, above_high, low, high]), Some((vec![2, 3, 5, 6, 7], 6, true, false)));
    let corrupt = TableMeta { readable: false, ..high };
    assert_eq!(picked(&[z, y, x, above_low, above_high, low, corrupt]), None, "the base table is unreadable");
}

/// Returns the number of 4 MiB flushes that trigger the compaction of a last-level table with this number and size.
fn flushes_until_compacted(number: u64, mib: u64) -> u64 {
    let mut tables = vec![meta(number, 6, 0, mib, (b"a", b"z"))];
    while picked(&tables).is_none() {
        let run = tables.len() as u64;
        tables.insert(0, meta(number + run, 0, run, 4, (b"b", b"y")));
    }
    assert_eq!(picked(&tables).map(|(inputs, ..)| inputs.len()), Some(tables.len()));
    tables.len() as u64 - 1
}

/// The size trigger alone would rewrite a small tree after every one or two flushes.
#[test]
fn small_base_is_compacted_every_four_flushes_on_average() {
    let flushes = |mib| (0..100).map(|number| flushes_until_compacted(number, mib)).sum::<u64>();
    assert!((370..430).contains(&flushes(15)), "{}", flushes(15));
    assert!(flushes(16) <= 300, "the size trigger of 35 to 75% applies: {}", flushes(16));
}

/// A store flushes its trees round-robin. If they all compacted in the same round, write latency would spike.
#[test]
fn small_trees_flushed_round_robin_do_not_compact_together() {
    let mut compactions = [0; 100];
    let mut numbers = 0..;
    for _tree in 0..16 {
        let mut round = 0;
        while let Some(count) = compactions.get_mut(round) {
            *count += 1;
            round += flushes_until_compacted(numbers.next().expect("endless"), 4) as usize;
        }
    }
    assert!(compactions[1..].iter().all(|count| *count <= 10), "{compactions:?}");
}

#[test]
fn group_triggers_are_jittered() {
    let trigger_mib = |number: u64| {
        let below = meta(number, 6, 0, 100, (b"a", b"m"));
        let flush = |run: u64, mib: u64| meta(9999 - run, 0, run, mib, (b"b", b"c"));
        // Four flushes, each small enough relative to the base that the size trigger applies.
        let is_due = |mib: &u64| {
            picked(&[flush(4, *mib / 4), flush(3, *mib / 4), flush(2, *mib / 4), flush(1, mib - *mib / 4 * 3), below])
                .is_some()
        };
        (1..200).find(is_due).expect("some size triggers a compaction")
    };
    let all: Vec<u64> = (1..200).map(trigger_mib).collect();
    assert!(all.iter().all(|mib| (35..=76).contains(mib)), "{all:?}");
    let early = all.iter().filter(|mib| **mib < 55).count();
    assert!((60..140).contains(&early), "{early} of 199 groups are due below 55%");
}

#[test]
fn run_limit_triggers_compaction_regardless_of_size() {
    let base = meta(1, 6, 0, 600, (b"a", b"z"));
    let mut tables: Vec<_> = (0..7).map(|n| meta(10 + n, 0, 1 + n, 8, (b"c", b"d"))).collect();
    tables.push(base);
    assert_eq!(picked(&tables), None);
    tables.insert(0, meta(20, 0, 9, 8, (b"a", b"z")));
    assert_eq!(picked(&tables).map(|(inputs, ..)| inputs.len()), Some(9));
    // With an empty base level, two runs are too few to compact.
    assert_eq!(picked(&tables[..2]), None);
}

#[test]
fn runs_newer_than_a_corrupt_table_are_compacted_in_level0() {
    let bad = TableMeta { readable: false, ..meta(3, 0, 3, 1, (b"a", b"z")) };
    let mut tables: Vec<_> = (4..20).map(|run| meta(run, 0, run, 1, (b"a", b"z"))).collect();
    tables.extend([bad, meta(2, 0, 2, 1, (b"a", b"z")), meta(1, 6, 0, 100, (b"a", b"z"))]);
    let compaction = pick_compaction(&tables, &OPTIONS).expect("16 runs exceed the limit");
    assert_eq!(compaction.inputs, (4..20).collect());
    assert_eq!((compaction.level, compaction.run, compaction.bottommost), (0, 4, false));
    assert_eq!(pick_compaction(&tables[8..], &OPTIONS), None, "8 runs are within the limit");
}

#[test]
fn intermediate_level_compacts_its_cheapest_table() {
    let last: Vec<_> = (b'a'..=b'p').map(|n| [n]).collect();
    let mut tables: Vec<_> = last.iter().enumerate().map(|(n, key)| meta(n as u64, 6, 0, 350, (key, key))).collect();
    assert_eq!(base_level(&tables, &OPTIONS), 5, "10% of the last level exceeds level 0's 64 MiB");
    tables.push(meta(100, 5, 0, 500, (b"a", b"c")));
    tables.push(meta(101, 5, 0, 600, (b"d", b"d")));
    assert_eq!(picked(&tables), Some((vec![3, 101], 6, true, false)), "1,100 MiB exceeds 10% of 5,600 MiB");
    // Level 0 is compacted into the intermediate level, and keeps its tombstones.
    tables.pop();
    tables.extend((200..204).map(|n| TableMeta { tombstones: 5, ..meta(n, 0, n, 100, (b"a", b"b")) }));
    assert_eq!(picked(&tables), Some((vec![100, 200, 201, 202, 203], 5, false, false)));
}

/// Tombstones count with the bytes that they free, not only with their own size.
#[test]
fn small_tombstones_that_reclaim_much_trigger_compaction() {
    let below = [meta(1, 6, 0, 200, (b"a", b"m")), meta(2, 6, 0, 200, (b"n", b"z"))];
    let deletes =
        |frees: u64| TableMeta { tombstones: 1, reclaimable_bytes: frees * MIB, ..meta(3, 0, 1, 2, (b"a", b"m")) };
    assert_eq!(picked(&[&[deletes(20)], &below[..]].concat()), None, "freeing 10% is below the trigger");
    assert_eq!(picked(&[&[deletes(150)], &below[..]].concat()), Some((vec![1, 3], 6, true, false)));
}

#[test]
fn small_adjacent_tables_are_joined_when_idle() {
    let keys: Vec<[u8; 2]> = (0..100u16).map(u16::to_be_bytes).collect();
    let mut tables: Vec<_> = keys.iter().enumerate().map(|(n, key)| meta(n as u64, 6, 0, 20, (key, key))).collect();
    assert_eq!(picked(&tables[..64]), None, "64 tables are within the limit");
    // The target size, 1/16 of 2,000 MiB, fits six tables of 20 MiB.
    assert_eq!(picked(&tables), Some(((0..6).collect(), 6, true, false)));
    tables.iter_mut().step_by(4).for_each(|table| table.readable = false);
    assert_eq!(picked(&tables), Some((vec![1, 2, 3], 6, true, false)), "unreadable tables are skipped");
    let large: Vec<_> = keys.iter().enumerate().map(|(n, key)| meta(n as u64, 6, 0, 200, (key, key))).collect();
    assert_eq!(picked(&large), None, "two tables of 200 MiB exceed the maximum table size");
    let sizes = |n: usize| if n.is_multiple_of(2) { 200 } else { 20 };
    let uneven: Vec<_> = keys.iter().enumerate().map(|(n, key)| meta(n as u64, 6, 0, sizes(n), (key, key))).collect();
    assert_eq!(picked(&uneven), None, "one table would be more than half of the output");
}

#[test]
fn tiny_tables_are_joined_early_even_next_to_a_larger_one() {
    let keys: Vec<[u8; 1]> = (0..12).map(|n| [n]).collect();
    let tiny = |n: usize| TableMeta { bytes: 8192, ..meta(n as u64, 6, 0, 0, (&keys[n], &keys[n])) };
    let mut tables: Vec<_> = (0..12).map(tiny).collect();
    tables[0].bytes = 4 * MIB;
    assert_eq!(picked(&tables[..9]), None, "9 tables are within the limit for 4 MiB");
    assert_eq!(picked(&tables), Some(((1..12).collect(), 6, true, false)));
}

/// Applies `compaction` to a model in which a table is `(level, run, number, one-byte keys)`.
fn apply_compaction(tables: &mut Vec<(u8, u64, u64, Vec<u8>)>, compaction: &Compaction, next: &mut u64) {
    let mut keys = BTreeMap::new();
    tables.retain(|(_, _, number, held)| {
        let is_input = compaction.inputs.contains(number);
        if is_input {
            held.iter().for_each(|key| *keys.entry(*key).or_insert(0) += 1);
        }
        !is_input
    });
    let all: Vec<u8> = keys.into_keys().collect();
    for part in all.chunks(if compaction.table_bytes == u64::MAX { usize::MAX } else { 3 }) {
        *next += 1;
        tables.push((compaction.level, compaction.run, *next, part.to_vec()));
    }
}

fn metas(tables: &[(u8, u64, u64, Vec<u8>)]) -> Vec<TableMeta<'_>> {
    let fields = |(level, run, number, keys): &(u8, u64, u64, Vec<u8>)| (*level, *run, *number, keys.len() as u64);
    let mut all_metas: Vec<_> = tables
        .iter()
        .map(|table| {
            let (level, run, number, bytes) = fields(table);
            let least = &table.3[..1];
            let greatest = &table.3[table.3.len() - 1..];
            TableMeta { bytes, ..self::meta(number, level, run, 0, (least, greatest)) }
        })
        .collect();
    all_metas.sort_by_key(|meta| (meta.level, std::cmp::Reverse(meta.run)));
    all_metas
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn compaction_terminates_and_preserves_level_invariants(flushes in prop::collection::vec(prop::collection::btree_set(any::<u8>(), 1..20), 1..40)) {
        let options = CompactionOptions { runs_max: 3, table_bytes: 3, ..OPTIONS };
        let mut tables = Vec::new();
        let mut next = 0;
        for (run, flush) in (1u64..).zip(&flushes) {
            next += 1;
            tables.push((0, run, next, flush.iter().copied().collect()));
            for full in [false, run == flushes.len() as u64] {
                let options = CompactionOptions { full, ..options };
                for compactions in 0.. {
                    let all_metas = metas(&tables);
                    let Some(compaction) = pick_compaction(&all_metas, &options) else { break };
                    prop_assert!(compactions < 400, "compaction does not terminate: {compaction:?}");
                    let is_input = |meta: &&TableMeta<'_>| compaction.inputs.contains(&meta.number);
                    for input in all_metas.iter().filter(is_input) {
                        for other in all_metas.iter().filter(|meta| !compaction.inputs.contains(&meta.number) && overlap(meta, input)) {
                            let newer = (other.level, std::cmp::Reverse(other.run)) < (input.level, std::cmp::Reverse(input.run));
                            prop_assert!(newer || other.level > compaction.level, "older {other:?} stays above the output of {compaction:?}");
                            prop_assert!(newer || !compaction.bottommost, "bottommost compaction overlaps the older {other:?}");
                        }
                    }
                    apply_compaction(&mut tables, &compaction, &mut next);
                    for level in 1..=LAST_LEVEL {
                        let mut held: Vec<_> = tables.iter().filter(|table| table.0 == level).map(|table| (table.3[0], table.3[table.3.len() - 1])).collect();
                        held.sort_unstable();
                        prop_assert!(held.windows(2).all(|pair| pair[0].1 < pair[1].0), "level {level}: {held:?}");
                    }
                }
            }
        }
        prop_assert!(tables.iter().all(|table| table.0 == LAST_LEVEL), "full compaction left tables above the last level: {tables:?}");
    }
}

#[test]
fn degraded_table_is_rewritten_in_its_level() {
    let mut table = meta(4, 5, 0, 20, (b"a", b"m"));
    let below = meta(2, 6, 0, 200, (b"a", b"z"));
    assert_eq!(picked(&[table, below]), None);
    table.degraded = true;
    assert_eq!(picked(&[table, below]), Some((vec![4], 5, false, false)));
    table.readable = false;
    assert_eq!(picked(&[table, below]), None, "an unreadable table is not rewritten");
}

fn picked_at(load: Load, tables: &[TableMeta<'_>]) -> Option<(Vec<u64>, u8)> {
    let compaction = pick_compaction(tables, &CompactionOptions { load, log_time_ms: 100, ..OPTIONS })?;
    Some((compaction.inputs.into_iter().collect(), compaction.level))
}

#[test]
fn hidden_bytes_must_pay_for_the_rewrite() {
    let low = meta(1, 6, 0, 200, (b"a", b"m"));
    let high = meta(2, 6, 0, 200, (b"n", b"z"));
    let hiding = |mib| [TableMeta { hidden_bytes: mib * MIB, ..meta(3, 0, 1, 1, (b"b", b"c")) }, low, high];
    assert_eq!(picked_at(Load::Idle, &hiding(1)), None);
    assert_eq!(picked_at(Load::Idle, &hiding(20)), Some((vec![1, 3], 6)));
    assert_eq!(picked_at(Load::Light, &hiding(20)), None);
    assert_eq!(picked_at(Load::Heavy, &hiding(120)), Some((vec![1, 3], 6)));
    let intermediate = TableMeta { level: 5, run: 0, ..hiding(20)[0] };
    assert_eq!(picked_at(Load::Idle, &[intermediate, low, high]), Some((vec![1, 3], 6)));
    assert_eq!(picked_at(Load::Light, &[intermediate, low, high]), None);
}

#[test]
fn expired_values_are_removed_within_their_level() {
    let quantiles_ms = std::array::from_fn(|at| if at < 10 { 100 } else { u64::MAX });
    let stats = ExpiryStats { entries: 1, first_ms: 100, last_ms: 100, quantiles_ms };
    let base = meta(1, 6, 0, 200, (b"a", b"z"));
    let above = TableMeta { expiring: Some(&stats), ..meta(2, 0, 1, 10, (b"a", b"z")) };
    assert_eq!(picked_at(Load::Heavy, &[above, base]), None, "31% has expired");
    assert_eq!(picked_at(Load::Light, &[above, base]), Some((vec![2], 0)));
    assert_eq!(picked_at(Load::Idle, &[TableMeta { expiring: Some(&stats), ..base }]), Some((vec![1], 6)));
}

#[test]
fn skip_cost_buys_the_cheapest_compaction_that_helps() {
    let base = meta(1, 6, 0, 200, (b"a", b"z"));
    let run = |run, cost_mib| TableMeta { skip_cost: cost_mib * MIB, ..meta(1 + run, 0, run, 1, (b"b", b"c")) };
    assert_eq!(picked_at(Load::Heavy, &[run(2, 2), run(1, 0), base]), None);
    assert_eq!(picked_at(Load::Heavy, &[run(2, 3), run(1, 0), base]), Some((vec![2, 3], 0)));
    assert_eq!(picked_at(Load::Heavy, &[run(2, 0), run(1, 100), base]), None, "the oldest run hides base entries");
    assert_eq!(dead_data::inherited_skip_cost(&[run(2, 3), run(1, 100)]), 100 * MIB);
    let merged = TableMeta { inherited_skip_cost: 100 * MIB, ..run(1, 102) };
    assert_eq!(picked_at(Load::Heavy, &[merged, base]), Some((vec![1, 2], 6)));
}

#[test]
fn tiny_flushes_do_not_rewrite_a_large_base() {
    let tiny = |run| TableMeta { bytes: 4096, ..meta(1 + run, 0, run, 0, (b"a", b"z")) };
    let tables: Vec<_> = (1..=8).rev().map(tiny).chain([meta(1, 6, 0, 200, (b"a", b"z"))]).collect();
    assert_eq!(picked(&tables), Some(((2..=9).collect(), 0, false, false)));
}
