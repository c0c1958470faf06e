use super::*;
use proptest::prelude::*;
use ringkv_wire::ids::KeyspaceId;

pub const MIB: u64 = 1 << 20;
pub const OPTIONS: CompactionOptions = CompactionOptions {
    runs_max: 8,
    table_bytes: 8 * MIB,
    table_bytes_max: u64::MAX,
    input_bytes_max: u64::MAX,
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

fn picked(tables: &[TableMeta<'_>]) -> Option<(Vec<u64>, u8, bool)> {
    let compaction = pick_compaction(tables, &OPTIONS)?;
    Some((compaction.inputs.into_iter().collect(), compaction.level, compaction.trivial_move))
}

#[test]
fn single_table_is_moved_trivially_unless_it_has_tombstones() {
    let mut table = meta(1, 0, 1, 46, (b"a", b"z"));
    assert_eq!(picked(&[table]), Some((vec![1], 6, true)));
    table.tombstones = 1;
    assert_eq!(picked(&[table]), Some((vec![1], 6, false)));
    assert_eq!(picked(&[meta(1, 6, 0, 46, (b"a", b"z"))]), None, "a last-level table is not moved again");
}

#[test]
fn only_the_group_over_its_trigger_is_compacted() {
    let low = meta(1, 6, 0, 20, (b"a", b"f"));
    let high = meta(2, 6, 0, 20, (b"g", b"m"));
    let above_high = meta(3, 0, 1, 3, (b"h", b"l"));
    let above_low = meta(4, 0, 2, 3, (b"b", b"c"));
    assert_eq!(picked(&[above_low, above_high, low, high]), None, "3 MiB over 20 MiB is below the trigger");
    let [x, y, z] = [5, 6, 7].map(|number| meta(number, 0, number, 4, (b"k", b"l")));
    assert_eq!(picked(&[z, y, x, above_low, above_high, low, high]), Some((vec![2, 3, 5, 6, 7], 6, false)));
    let corrupt = TableMeta { readable: false, ..high };
    assert_eq!(picked(&[z, y, x, above_low, above_high, low, corrupt]), None, "the base table is unreadable");
}

#[test]
fn compaction_that_does_not_fit_on_the_disk_takes_its_oldest_runs() {
    let flushes = (1..=40).rev().map(|run| meta(10 + run, 0, run, 4, (b"a", b"z")));
    let inputs = |last_level: &[TableMeta<'static>], mib: u64| {
        let tables = Vec::from_iter(flushes.clone().chain(last_level.iter().copied()));
        let compaction =
            pick_compaction(&tables, &CompactionOptions { input_bytes_max: mib * MIB, ..OPTIONS }).unwrap();
        (Vec::from_iter(compaction.inputs), compaction.level)
    };
    let narrow = [meta(1, 6, 0, 10, (b"a", b"z"))];
    assert_eq!(inputs(&narrow, 20), (vec![1, 11, 12], 6));
    assert_eq!(inputs(&narrow, 12).0.len(), 41, "rewriting the last level alone would achieve nothing");
    let wide = [meta(1, 6, 0, 30, (b"a", b"m")), meta(2, 6, 0, 30, (b"n", b"z"))];
    assert_eq!(inputs(&wide, 12), (vec![11, 12, 13], 5));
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
    assert!(flushes(16) <= 300, "the size trigger of 20 to 70% applies: {}", flushes(16));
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
    assert!(all.iter().all(|mib| (20..=71).contains(mib)), "{all:?}");
    let early = all.iter().filter(|mib| **mib < 45).count();
    assert!((60..140).contains(&early), "{early} of 199 groups are due below 45%");
}

const KEYS: [&[u8]; 8] = [b"a", b"b", b"c", b"d", b"e", b"f", b"g", b"h"];

/// Returns a last level of 8 tables of 256 MiB, numbered from 0, below level-0 runs of `mibs` that span all of them.
/// The runs are numbered from 100, oldest first.
fn wide_tree(mibs: &[u64]) -> Vec<TableMeta<'static>> {
    let last = (0..).zip(KEYS).map(|(number, key)| meta(number, 6, 0, 256, (key, key)));
    last.chain((100..).zip(mibs).map(|(run, mib)| meta(run, 0, run, *mib, (b"a", b"h")))).collect()
}

#[test]
fn full_level0_merges_its_newest_runs() {
    assert_eq!(picked(&wide_tree(&[1; 7])), None);
    assert_eq!(picked(&wide_tree(&[1; 8])), Some(((100..108).collect(), 0, false)));
    assert_eq!(picked(&wide_tree(&[8, 7, 6, 5, 1, 1, 1, 1])), Some(((104..108).collect(), 0, false)));
    assert_eq!(picked(&wide_tree(&[36, 7, 6, 5, 4, 3, 2, 1])), Some(((101..108).collect(), 0, false)));
}

#[test]
fn large_level0_goes_above_the_highest_stack() {
    let mut tables = wide_tree(&[25; 8]);
    assert_eq!(picked(&tables), Some(((100..108).collect(), 5, false)));
    tables.extend([meta(50, 5, 0, 2, (b"c", b"c")), meta(51, 4, 0, 2, (b"c", b"c"))]);
    assert_eq!(picked(&tables), Some(((100..108).collect(), 3, false)));
    let cuts = Cuts::for_level(&tables, 3, &OPTIONS);
    assert_eq!((Vec::from_iter(cuts.boundaries.iter().map(|key| key.1)), cuts.min_table_bytes), (KEYS.to_vec(), 0));
}

#[test]
fn very_large_run_moves_to_the_stacks_and_is_cut_there() {
    let mut tables = wide_tree(&[300, 1]);
    assert_eq!(picked(&tables), Some((vec![100], 5, true)));
    tables[8] = TableMeta { level: 5, run: 0, ..tables[8] };
    assert_eq!(picked(&tables), Some((vec![100], 5, false)));
}

#[test]
fn stack_sinks_into_free_levels_and_is_merged_when_full() {
    let stack = |mibs: &[(u8, u64)]| {
        let runs = mibs.iter().map(|&(level, mib)| meta(50 + u64::from(level), level, 0, mib, (b"c", b"c")));
        picked(&Vec::from_iter(wide_tree(&[1]).into_iter().chain(runs)))
    };
    assert_eq!(stack(&[(5, 9), (3, 1)]), Some((vec![53], 4, true)));
    assert_eq!(stack(&[(5, 9), (4, 1), (3, 1), (2, 1)]), None);
    assert_eq!(stack(&[(5, 9), (4, 1), (3, 1), (2, 1), (1, 1)]), Some((vec![51, 52, 53, 54], 4, false)));
    assert_eq!(stack(&[(5, 100), (4, 90)]), Some((vec![2, 54, 55], 6, false)), "level 0 stays above");
}

#[test]
fn small_tables_share_a_range() {
    let tables = Vec::from_iter((0..).zip(KEYS).map(|(number, key)| meta(number, 6, 0, 1, (key, key))));
    let boundaries = Cuts::for_level(&tables, 5, &OPTIONS).boundaries;
    assert_eq!(Vec::from_iter(boundaries.iter().map(|key| key.1)), [b"a", b"e"]);
}

#[test]
fn runs_of_new_keys_wait_for_the_run_limit() {
    let tables = Vec::from_iter((1..=8).map(|run| meta(run, 0, run, 8, (b"c", b"d"))));
    assert_eq!(picked(&tables[..2]), None);
    assert_eq!(picked(&tables), Some(((1..=8).collect(), 6, false)));
}

#[test]
fn runs_newer_than_a_corrupt_table_are_compacted_in_level0() {
    let bad = TableMeta { readable: false, ..meta(3, 0, 3, 1, (b"a", b"z")) };
    let mut tables: Vec<_> = (4..20).map(|run| meta(run, 0, run, 1, (b"a", b"z"))).collect();
    tables.extend([bad, meta(2, 0, 2, 1, (b"a", b"z")), meta(1, 6, 0, 100, (b"a", b"z"))]);
    let compaction = pick_compaction(&tables, &OPTIONS).expect("16 runs exceed the limit");
    assert_eq!(compaction.inputs, (4..20).collect());
    assert_eq!((compaction.level, compaction.run), (0, 4));
    assert_eq!(pick_compaction(&tables[9..], &OPTIONS), None, "7 runs are within the limit");
}

/// Tombstones count with the bytes that they free, not only with their own size.
#[test]
fn small_tombstones_that_reclaim_much_trigger_compaction() {
    let below = [meta(1, 6, 0, 200, (b"a", b"m")), meta(2, 6, 0, 200, (b"n", b"z"))];
    let deletes =
        |frees: u64| TableMeta { tombstones: 1, reclaimable_bytes: frees * MIB, ..meta(3, 0, 1, 2, (b"a", b"m")) };
    assert_eq!(picked(&[&[deletes(20)], &below[..]].concat()), None, "freeing 10% is below the trigger");
    assert_eq!(picked(&[&[deletes(150)], &below[..]].concat()), Some((vec![1, 3], 6, false)));
}

#[test]
fn small_adjacent_tables_are_joined_when_idle() {
    let keys: Vec<[u8; 2]> = (0..100u16).map(u16::to_be_bytes).collect();
    let mut tables: Vec<_> = keys.iter().enumerate().map(|(n, key)| meta(n as u64, 6, 0, 20, (key, key))).collect();
    assert_eq!(picked(&tables[..64]), None, "64 tables are within the limit");
    // The target size, 1/16 of 2,000 MiB, fits six tables of 20 MiB.
    assert_eq!(picked(&tables), Some(((0..6).collect(), 6, false)));
    tables.iter_mut().step_by(4).for_each(|table| table.readable = false);
    assert_eq!(picked(&tables), Some((vec![1, 2, 3], 6, false)), "unreadable tables are skipped");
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
    assert_eq!(picked(&tables), Some(((1..12).collect(), 6, false)));
}

/// Applies `compaction` to a model in which a table is `(level, run, number, one-byte keys)`.
fn apply_compaction(tables: &mut Vec<(u8, u64, u64, Vec<u8>)>, compaction: &Compaction, next: &mut u64) {
    if compaction.trivial_move {
        for table in tables.iter_mut().filter(|table| compaction.inputs.contains(&table.2)) {
            *table = (compaction.level, compaction.run, table.2, table.3.clone());
        }
        return;
    }
    let all_metas = metas(tables);
    let cuts = Cuts::for_level(&all_metas, compaction.level, &TINY);
    let boundaries = Vec::from_iter(cuts.boundaries.iter().map(|key| key.1[0]));
    let inputs = tables.extract_if(.., |table| compaction.inputs.contains(&table.2));
    let keys = Vec::from_iter(inputs.flat_map(|table| table.3).collect::<BTreeSet<u8>>());
    let is_uncut = |a: &u8, b: &u8| !boundaries.iter().any(|boundary| a < boundary && boundary <= b);
    let table_keys = if compaction.table_bytes == u64::MAX { usize::MAX } else { 3 };
    for part in keys.chunk_by(is_uncut).flat_map(|range| range.chunks(table_keys)) {
        *next += 1;
        tables.push((compaction.level, compaction.run, *next, part.to_vec()));
    }
}

const TINY: CompactionOptions = CompactionOptions { runs_max: 3, table_bytes: 3, ..OPTIONS };

fn overlap(a: &TableMeta<'_>, b: &TableMeta<'_>) -> bool {
    a.smallest <= b.largest && b.smallest <= a.largest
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
        let mut tables = Vec::new();
        let mut next = 0;
        for (run, flush) in (1u64..).zip(&flushes) {
            next += 1;
            tables.push((0, run, next, flush.iter().copied().collect()));
            for full in [false, run == flushes.len() as u64] {
                let options = CompactionOptions { full, ..TINY };
                for compactions in 0.. {
                    let all_metas = metas(&tables);
                    let Some(compaction) = pick_compaction(&all_metas, &options) else { break };
                    prop_assert!(compactions < 400, "compaction does not terminate: {compaction:?}");
                    let is_input = |meta: &&TableMeta<'_>| compaction.inputs.contains(&meta.number);
                    for input in all_metas.iter().filter(is_input) {
                        for other in all_metas.iter().filter(|meta| !compaction.inputs.contains(&meta.number) && overlap(meta, input)) {
                            let newer = other.age() < input.age();
                            let output_age = (compaction.level, Reverse(compaction.run));
                            prop_assert!(newer || other.age() > output_age, "older {other:?} stays above the output of {compaction:?}");
                        }
                    }
                    apply_compaction(&mut tables, &compaction, &mut next);
                    let all_metas = metas(&tables);
                    for run in runs_of(&Vec::from_iter(&all_metas)) {
                        prop_assert_eq!(overlapping(run.iter().copied()).len(), run.len(), "{:?}", run);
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
    assert_eq!(picked(&[table, below]), Some((vec![4], 5, false)));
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
    assert_eq!(picked(&tables), Some(((2..=9).collect(), 0, false)));
}

#[test]
fn dead_data_in_a_wide_table_reaches_the_stacks() {
    let hiding = |mib| {
        let mut tables = wide_tree(&[1]);
        tables[8].hidden_bytes = mib * MIB;
        picked_at(Load::Idle, &tables)
    };
    assert_eq!([hiding(1), hiding(20)], [None, Some((vec![100], 5))]);
}
