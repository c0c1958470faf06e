//! Tests of segment recycling, preallocation, entry rewriting and full-disk behavior.

use crate::disk::fault::testing::Tasks;
use crate::disk::fault::{FaultDisk, OpKind, block_on};
use crate::wal::testing::{entry, entry_record, indexes, open, options, segments, vote_record, with_shards};
use crate::wal::{Record, Wal};
use ringkv_wire::ids::ShardId;
use std::cell::Cell;
use std::rc::{Rc, Weak};

/// Appends `count` entries of 8,000 bytes to shard 1, starting at index `from`, with maintenance after each.
fn fill(wal: &Wal<FaultDisk>, from: u64, count: u64) {
    for index in from..from + count {
        block_on(wal.append(vec![entry_record(1, index, 1, 8000)])).unwrap();
        block_on(wal.maintain()).unwrap();
    }
}

#[test]
fn oldest_unflushed_reports_the_position_of_each_shard() {
    let wal = with_shards(&FaultDisk::new(1), 3);
    let pins = || wal.oldest_unflushed().iter().map(|pin| (pin.shard.0, pin.index, pin.position)).collect::<Vec<_>>();
    let first = wal.position();
    block_on(wal.append(vec![entry_record(2, 1, 1, 100), entry_record(2, 2, 1, 100)])).unwrap();
    let second = wal.position();
    fill(&wal, 1, 100);
    assert_eq!(pins(), [(2, 2, first), (1, 1, second)]);
    wal.set_flushed_index(ShardId(2), 2);
    wal.set_flushed_index(ShardId(1), 50);
    let [(1, 51, position)] = pins()[..] else { panic!("{:?}", pins()) };
    assert!((50 * 8000..50 * 16000).contains(&(wal.position() - position)), "the distance spans several segments");
}

#[test]
fn segments_are_recycled_unless_pinned_by_unflushed_entries() {
    let disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 2);
    block_on(wal.append(vec![entry_record(2, 1, 1, 100)])).unwrap();
    fill(&wal, 1, 100);
    assert_eq!(wal.unflushed_beyond(options().retention_bytes).first().map(|(shard, _)| *shard), Some(ShardId(1)));
    assert_eq!(wal.unflushed_beyond(options().retention_bytes).get(1), Some(&(ShardId(2), 1)));
    let full = wal.stats();
    assert!(full.segments > 7, "{full:?}");
    wal.set_flushed_index(ShardId(1), 100);
    block_on(wal.maintain()).unwrap();
    assert_eq!(wal.stats().segments, full.segments, "shard 2 pins the first segment");
    assert_eq!(wal.unflushed_beyond(options().retention_bytes), [(ShardId(2), 1)]);
    wal.set_flushed_index(ShardId(2), 1);
    block_on(wal.maintain()).unwrap();
    let reclaimed = wal.stats();
    // The current segment and 1 retained segment remain.
    assert_eq!((reclaimed.segments, wal.unflushed_beyond(options().retention_bytes)), (2, vec![]));
    assert_eq!(segments(&disk).len() as u64, reclaimed.segments + reclaimed.prepared);
    let first = wal.first_index(ShardId(1));
    assert!((60..100).contains(&first), "{first}");
    assert!(block_on(wal.read_entries(ShardId(1), first - 1, 1 << 20)).unwrap().is_empty());
    assert_eq!(block_on(wal.read_entries(ShardId(1), first, 1)).unwrap(), [entry(1, first, 1, 8000)]);
    // Stale batches in recycled segments must not be recovered.
    fill(&wal, 101, 100);
    let first = wal.first_index(ShardId(1));
    let (wal, recovered) = open(&disk.crash_power()).unwrap();
    assert_eq!(indexes(&recovered, 1), (first..=200).map(|i| (i, 1)).collect::<Vec<_>>());
    let state = &recovered.shards[0].state;
    assert_eq!((state.compacted_index, state.compacted_term), (first - 1, 1));
    assert_eq!(wal.first_index(ShardId(1)), first);
}

#[test]
fn io_error_leaks_no_retired_segment() {
    for changes in 0.. {
        let disk = FaultDisk::new(1);
        let wal = with_shards(&disk, 1);
        fill(&wal, 1, 100);
        wal.set_flushed_index(ShardId(1), 100);
        disk.fail_after(changes);
        if block_on(wal.maintain()).is_ok() {
            return assert!(changes > 4, "the round must rename and remove segments");
        }
        disk.heal();
        if !wal.stats().poisoned {
            if wal.needs_maintenance() {
                block_on(wal.maintain()).unwrap();
            }
            let stats = wal.stats();
            assert_eq!(segments(&disk).len() as u64, stats.segments + stats.prepared, "after {changes} changes");
        }
    }
}

/// A shard without a quorum may be unable to apply or flush its entries for hours.
#[test]
fn unflushable_entries_are_rewritten_and_pin_no_segment() {
    let disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 2);
    let unapplied = || (1..=3).map(|index| entry(2, index, 1, 5_000)).collect::<Vec<_>>();
    block_on(wal.append(unapplied().into_iter().map(Record::Entry).collect())).unwrap();
    for round in 0..40 {
        fill(&wal, round * 10 + 1, 10);
        wal.set_flushed_index(ShardId(1), round * 10 + 10);
        for (shard, index) in wal.unflushed_beyond(options().retention_bytes) {
            assert_eq!((shard, index), (ShardId(2), 3));
            wal.rewrite_entries(shard, (3, 1), unapplied);
        }
        assert!(wal.stats().segments <= 5, "{:?}", wal.stats());
    }
    assert!(wal.stats().recycled > 10, "{:?}", wal.stats());
    assert_eq!(block_on(wal.read_entries(ShardId(2), 1, 1 << 20)).unwrap(), unapplied());
    let (wal, recovered) = open(&disk.crash_power()).unwrap();
    assert_eq!(recovered.shards[1].entries, unapplied());
    assert_eq!(block_on(wal.read_entries(ShardId(2), 2, 1 << 20)).unwrap(), unapplied()[1..]);
}

/// Zero-filling a whole segment at once would stall appends.
#[test]
fn next_segment_is_preallocated_in_steps() {
    let disk = FaultDisk::new(5);
    let wal = with_shards(&disk, 1);
    let segment_bytes = options().segment_bytes;
    // Advance to the second segment, which starts with 1 segment in reserve.
    let mut index = 1;
    while wal.stats().segments < 2 {
        fill(&wal, index, 1);
        index += 1;
    }
    let zeros = || segments(&disk).iter().filter_map(|path| Some(disk.peek(path)?.len() as u64)).sum::<u64>();
    let mut grown = zeros();
    let mut steps = 0;
    while wal.stats().prepared < 2 {
        assert!(wal.needs_maintenance() || zeros() == grown);
        fill(&wal, index, 1);
        index += 1;
        let step = zeros() - grown;
        assert!(step <= segment_bytes / 4, "preallocated {step} bytes in one step");
        steps += usize::from(step > 0);
        grown += step;
    }
    assert!(steps >= 4, "preallocated in only {steps} steps");
    assert_eq!(grown, segment_bytes * 4);
}

#[test]
fn wrapped_wal_hardly_zero_fills_although_flushes_retire_several_segments() {
    let options = crate::wal::WalOptions { retention_bytes: 4 * options().segment_bytes, ..options() };
    let (wal, _) = block_on(Wal::open(FaultDisk::new(1), "store-0000/log", options)).unwrap();
    block_on(wal.append(vec![Record::ShardState(crate::wal::testing::shard_state(1))])).unwrap();
    // Each round fills 6.5 segments, so its flush retires 2 or 3.
    let entries = 65;
    let mut wrapped = wal.stats();
    for round in 0..12 {
        fill(&wal, round * entries + 1, entries);
        wal.set_flushed_index(ShardId(1), (round + 1) * entries);
        wrapped = if round == 2 { wal.stats() } else { wrapped };
    }
    let stats = wal.stats();
    assert!(
        20 * (stats.zeroed_bytes - wrapped.zeroed_bytes) < stats.written_bytes - wrapped.written_bytes,
        "{stats:?}"
    );
    wal.set_idle(true);
    wal.set_retention(0);
    (0..10).for_each(|_| block_on(wal.maintain()).unwrap());
    assert_eq!(wal.stats().prepared, 1, "an idle WAL removes its spare segments");
}

#[test]
fn reader_prevents_recycling_of_its_segment() {
    let disk = FaultDisk::new(2);
    let wal = with_shards(&disk, 1);
    fill(&wal, 1, 60);
    disk.set_yields(3);
    let mut tasks = Tasks::new();
    let read = wal.read_entries(ShardId(1), 1, 200_000);
    tasks.spawn(async {
        let read = read.await.unwrap();
        assert!(read.iter().zip(1..).all(|(e, index)| *e == entry(1, index, 1, 8000)), "{} entries", read.len());
    });
    tasks.poll_all();
    wal.set_flushed_index(ShardId(1), 60);
    tasks.spawn(async {
        for index in 61..120 {
            let append = wal.append(vec![entry_record(1, index, 1, 8000)]);
            wal.maintain().await.unwrap();
            append.await.unwrap();
        }
    });
    tasks.run();
}

/// Spawns an append and returns whether it completed at once. Otherwise it stays pending in `tasks`.
fn try_append(wal: &Wal<FaultDisk>, tasks: &mut Tasks<'_>, record: Record) -> bool {
    let wal = wal.clone();
    let done = Rc::new(Cell::new(false));
    let done_flag = done.clone();
    tasks.spawn(async move {
        wal.append(vec![record]).await.unwrap();
        done_flag.set(true);
    });
    tasks.poll_all();
    done.get()
}

#[test]
fn full_disk_accepts_in_flight_entries_and_votes_then_recovers() {
    for freed_externally in [true, false] {
        let disk = FaultDisk::new(3);
        let wal = with_shards(&disk, 1);
        fill(&wal, 1, 40);
        disk.set_capacity(Some(disk.used()));
        let mut index = 40;
        while !wal.is_full() {
            index += 1;
            block_on(wal.append(vec![entry_record(1, index, 1, 8000)])).unwrap();
            block_on(wal.maintain()).unwrap();
        }
        // Entries in flight when the disk filled up may use half of this segment and half of the reserve.
        let segment = options().segment_bytes;
        let in_flight = segment * 3 / 4 / 12_288;
        assert!(in_flight >= 8);
        for _ in 0..in_flight {
            index += 1;
            block_on(wal.append(vec![entry_record(1, index, 1, 8000)])).unwrap();
        }
        for term in 1..=10 {
            block_on(wal.append(vec![vote_record(1, term)])).unwrap();
            block_on(wal.maintain()).unwrap();
        }
        assert!(wal.poison_error().is_none() && wal.stats().disk_full && wal.queued_bytes() == 0);
        // Space is freed either externally or by a flush.
        if freed_externally {
            disk.set_capacity(None)
        } else {
            wal.set_flushed_index(ShardId(1), index)
        }
        let tries = (0..400).take_while(|_| {
            block_on(wal.maintain()).unwrap();
            wal.is_full()
        });
        assert!(tries.count() < 400);
        fill(&wal, index + 1, 20);
        let (_, recovered) = open(&disk.crash_power()).unwrap();
        assert_eq!(indexes(&recovered, 1).last(), Some(&(index + 20, 1)));
        assert_eq!(recovered.shards[0].state.hard.term, 10);
    }
}

/// The store appends nothing while the WAL is full, so maintenance alone must detect freed space.
#[test]
fn idle_wal_on_a_full_disk_detects_freed_space() {
    let disk = FaultDisk::new(3);
    let wal = with_shards(&disk, 1);
    fill(&wal, 1, 40);
    disk.set_capacity(Some(disk.used()));
    let index = (41..).find(|index| {
        fill(&wal, *index, 1);
        wal.is_full()
    });
    disk.set_capacity(None);
    let tries = (0..400).take_while(|_| {
        assert!(wal.needs_maintenance());
        block_on(wal.maintain()).unwrap();
        wal.is_full()
    });
    assert!(tries.count() < 400);
    fill(&wal, index.unwrap() + 1, 20);
}

#[test]
fn append_on_a_full_disk_waits_for_space() {
    for freed_externally in [true, false] {
        let disk = FaultDisk::new(4);
        let wal = with_shards(&disk, 1);
        fill(&wal, 1, 40);
        disk.set_capacity(Some(disk.used()));
        let mut tasks = Tasks::new();
        let mut last = 40;
        loop {
            block_on(wal.maintain()).unwrap();
            last += 1;
            if !try_append(&wal, &mut tasks, entry_record(1, last, 1, 8000)) {
                break;
            }
        }
        assert!(wal.is_full() && wal.queued_bytes() > 8000);
        assert!(!try_append(&wal, &mut tasks, vote_record(1, 1)), "a vote must not overtake a waiting entry");
        assert_eq!(tasks.poll_all(), 2, "both appends must wait, not fail");
        if freed_externally {
            disk.set_capacity(None)
        } else {
            wal.set_flushed_index(ShardId(1), last - 1)
        }
        for _ in 0..400 {
            block_on(wal.maintain()).unwrap();
            tasks.poll_all();
        }
        assert_eq!(tasks.poll_all(), 0, "both appends must complete");
        assert!(!wal.is_full() && wal.queued_bytes() == 0 && wal.poison_error().is_none());
        let (_, recovered) = open(&disk.crash_power()).unwrap();
        assert_eq!(indexes(&recovered, 1).last(), Some(&(last, 1)));
        assert_eq!(recovered.shards[0].state.hard.term, 1);
    }
}

#[test]
fn flush_frees_space_even_after_votes_used_the_reserve() {
    let disk = FaultDisk::new(4);
    let wal = with_shards(&disk, 1);
    fill(&wal, 1, 40);
    disk.set_capacity(Some(disk.used()));
    let mut tasks = Tasks::new();
    let votes = (1..2000).take_while(|term| {
        block_on(wal.maintain()).unwrap();
        try_append(&wal, &mut tasks, vote_record(1, *term))
    });
    let votes = votes.count() as u64;
    assert!((10..1999).contains(&votes), "{votes} votes fill the reserve");
    assert!(wal.poison_error().is_none());
    wal.set_flushed_index(ShardId(1), 40);
    block_on(wal.maintain()).unwrap();
    tasks.poll_all();
    assert!(!wal.is_full());
    block_on(wal.append(vec![entry_record(1, 41, 1, 8000), vote_record(1, 5000)])).unwrap();
    let (_, recovered) = open(&disk.crash_power()).unwrap();
    assert_eq!(indexes(&recovered, 1).last(), Some(&(41, 1)));
}

#[test]
fn repeated_restarts_do_not_accumulate_segments() {
    let mut disk = FaultDisk::new(5);
    let wal = with_shards(&disk, 3);
    fill(&wal, 1, 3);
    drop(wal);
    for round in 0..30 {
        disk = if round % 2 == 0 { disk.crash_power() } else { disk.crash_process() };
        let (wal, recovered) = open(&disk).unwrap();
        assert_eq!(indexes(&recovered, 1).len(), 3);
        if round % 3 == 0 {
            block_on(wal.append(vec![vote_record(2, round + 1)])).unwrap();
        }
        assert!(segments(&disk).len() <= 3, "{:?}", segments(&disk));
    }
}

#[test]
fn segment_header_with_many_shards_spans_batches() {
    let disk = FaultDisk::new(6);
    let options = crate::wal::WalOptions { segment_bytes: 1 << 20, ..options() };
    let start = |disk: &FaultDisk| block_on(Wal::open(disk.clone(), "store-0000/log", options)).unwrap();
    let (wal, _) = start(&disk);
    let states = (1..=3000).map(|shard| Record::ShardState(crate::wal::testing::shard_state(shard)));
    block_on(wal.append(states.collect())).unwrap();
    disk.set_yields(4);
    for index in 1..=20 {
        block_on(wal.maintain()).unwrap();
        block_on(wal.append(vec![entry_record(1, index, 1, 100_000)])).unwrap();
    }
    // Cut power at each write of a segment switch. A partial header is ignored and must not be marked as synced.
    for stop in 0..12 {
        let copy = disk.fork(stop);
        let (wal, _) = start(&copy);
        for index in 21..=26 {
            block_on(wal.maintain()).unwrap();
            block_on(wal.append(vec![entry_record(1, index, 1, 100_000)])).unwrap();
        }
        copy.set_yields(4);
        copy.crash_after_writes(stop);
        let mut tasks = Tasks::new();
        for index in 27..=32 {
            let append = wal.append(vec![entry_record(1, index, 1, 100_000)]);
            tasks.spawn(async { drop(append.await) });
        }
        for _ in 0..200 {
            tasks.poll_all();
        }
        let (_, recovered) = start(&copy.crash_power());
        assert_eq!(recovered.shards.len(), 3000);
        assert!(recovered.shards[0].entries.len() >= 26);
    }
}

/// Fragments fill each segment to its end, and rewritten entries must not be placed between the fragments of one entry.
#[test]
fn entries_are_rewritten_between_fragmented_entries() {
    let disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 2);
    let unapplied = || vec![entry(2, 1, 1, 5_000)];
    block_on(wal.append(unapplied().into_iter().map(Record::Entry).collect())).unwrap();
    for index in 1..=60 {
        let mut tasks = Tasks::new();
        let append = wal.append(vec![entry_record(1, index, 1, 40_000)]);
        tasks.spawn(async { append.await.unwrap() });
        while tasks.poll_all() > 0 {
            block_on(wal.maintain()).unwrap();
        }
        wal.set_flushed_index(ShardId(1), index);
        for (shard, _) in wal.unflushed_beyond(options().retention_bytes) {
            // A request whose `last` does not match the end of the log is ignored.
            wal.rewrite_entries(shard, (1, 2), || unreachable!("the log has no such entry"));
            wal.rewrite_entries(shard, (1, 1), unapplied);
        }
        assert!(wal.stats().segments <= 5, "{:?}", wal.stats());
    }
    let (_, recovered) = open(&disk.crash_power()).unwrap();
    assert_eq!(recovered.shards[1].entries, unapplied());
    assert_eq!(indexes(&recovered, 1).last(), Some(&(60, 1)));
}

/// Appends and flushes entries of shard 1, and returns the largest size of the WAL. Each shard in `stuck` has one entry
/// of the given size that it cannot flush.
fn append_beside_stuck_shards(wal: &Wal<FaultDisk>, stuck: &[(u32, usize)], indexes: std::ops::Range<u64>) -> u64 {
    let mut max_bytes = 0;
    for index in indexes {
        fill(wal, index, 1);
        wal.set_flushed_index(ShardId(1), index);
        for (shard, _) in wal.unflushed_beyond(options().retention_bytes) {
            let bytes = stuck.iter().find(|(id, _)| *id == shard.0).expect("only stuck shards pin the WAL").1;
            wal.rewrite_entries(shard, (1, 1), || vec![entry(shard.0, 1, 1, bytes)]);
        }
        assert!(!wal.is_full());
        max_bytes = max_bytes.max(wal.stats().bytes);
    }
    max_bytes
}

fn with_stuck_shards(disk: &FaultDisk, stuck: &[(u32, usize)]) -> Wal<FaultDisk> {
    let wal = with_shards(disk, 1 + stuck.len() as u32);
    for &(shard, bytes) in stuck {
        let mut tasks = Tasks::new();
        let append = wal.append(vec![entry_record(shard, 1, 1, bytes)]);
        tasks.spawn(async { append.await.unwrap() });
        while tasks.poll_all() > 0 {
            block_on(wal.maintain()).unwrap();
        }
    }
    wal
}

#[test]
fn entries_above_a_third_of_a_segment_are_rewritten_into_a_larger_one() {
    let segment_bytes = options().segment_bytes;
    for stuck in [&[(2, 50_000)][..], &[(2, 200_000)], &[(2, 5_000), (3, 70_000), (4, 150_000), (5, 40_000)]] {
        let disk = FaultDisk::new(1);
        let wal = with_stuck_shards(&disk, stuck);
        // These entries fill over 90 segments.
        let max_bytes = append_beside_stuck_shards(&wal, stuck, 1..1_000);
        assert!(max_bytes <= 25 * segment_bytes, "{max_bytes} bytes with {stuck:?}");
        let (_, recovered) = open(&disk.crash_power()).unwrap();
        for &(shard, bytes) in stuck {
            assert_eq!(recovered.shards[shard as usize - 1].entries, [entry(shard, 1, 1, bytes)]);
        }
    }
}

#[test]
fn idle_wal_comes_to_rest_and_keeps_no_larger_segment_after_the_flush() {
    let stuck = [(2, 100_000)];
    // The larger segment is partial, prepared, current or old at the end.
    for end in (30..130).step_by(5) {
        let disk = FaultDisk::new(1);
        let wal = with_stuck_shards(&disk, &stuck);
        append_beside_stuck_shards(&wal, &stuck, 1..end);
        wal.set_idle(true);
        wal.set_retention(0);
        for is_flushed in [false, true] {
            wal.set_flushed_index(ShardId(2), is_flushed.into());
            for _ in 0..20 {
                for (shard, _) in wal.unflushed_beyond(0) {
                    wal.rewrite_entries(shard, (1, 1), || vec![entry(2, 1, 1, stuck[0].1)]);
                }
                block_on(wal.maintain()).unwrap();
            }
            assert!(!wal.needs_maintenance(), "after {end} entries");
        }
        assert_eq!(disk.used_by_prefix("store-0000/log/segment-"), 2 * options().segment_bytes, "after {end} entries");
    }
}

#[test]
fn wal_goes_on_with_usual_segments_if_a_larger_one_does_not_fit() {
    let disk = FaultDisk::new(1);
    let stuck = [(2, 200_000)];
    let wal = with_stuck_shards(&disk, &stuck);
    fill(&wal, 1, 100);
    // The larger segment has 5 times the usual size.
    disk.set_capacity(Some(disk.used() + 4 * options().segment_bytes));
    wal.set_flushed_index(ShardId(1), 100);
    let before = wal.stats();
    append_beside_stuck_shards(&wal, &stuck, 101..131);
    assert!(wal.stats().created >= before.created + 2 && wal.stats().rewritten == 0, "{:?}", wal.stats());
    disk.set_capacity(None);
    append_beside_stuck_shards(&wal, &stuck, 131..200);
    assert!(wal.stats().rewritten > 0 && !wal.is_full(), "{:?}", wal.stats());
}

#[test]
fn crash_at_any_write_loses_no_rewritten_entry() {
    assert!(crash_while_rewriting(9_000, 60) >= 9);
}

#[test]
#[ignore = "run by .ci/slow"]
fn crash_at_any_write_loses_no_entry_of_a_larger_segment() {
    assert!(crash_while_rewriting(20_000, 90) >= 3);
}

/// Crashes at each write of `appends` appends, while 3 entries of `bytes` each are stuck. Returns how many entries
/// were rewritten.
fn crash_while_rewriting(bytes: usize, appends: u64) -> u64 {
    let unapplied = || (1..=3).map(|index| entry(2, index, 1, bytes)).collect::<Vec<_>>();
    let mut rewritten = 0;
    for crash_point in 0.. {
        let disk = FaultDisk::new(crash_point);
        let wal = with_shards(&disk, 2);
        block_on(wal.append(unapplied().into_iter().map(Record::Entry).collect())).unwrap();
        disk.crash_after_writes(crash_point);
        for index in 1..=appends {
            let done = block_on(wal.append(vec![entry_record(1, index, 1, 8_000)])).and(block_on(wal.maintain()));
            wal.set_flushed_index(ShardId(1), index);
            wal.unflushed_beyond(0).into_iter().for_each(|(shard, _)| wal.rewrite_entries(shard, (3, 1), unapplied));
            if done.is_err() {
                break;
            }
        }
        rewritten = rewritten.max(wal.stats().rewritten);
        let finished = !disk.is_down();
        for crashed in [disk.fork(crash_point).crash_power(), disk.crash_process()] {
            let (_, recovered) = open(&crashed).unwrap_or_else(|error| panic!("crash at {crash_point}: {error}"));
            assert_eq!(recovered.shards[1].entries, unapplied(), "crash at {crash_point}");
        }
        if finished {
            break;
        }
    }
    rewritten
}

#[test]
fn segment_is_closed_before_it_is_removed() {
    let disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 1);
    fill(&wal, 1, 100);
    wal.set_flushed_index(ShardId(1), 100);
    let handles: Vec<_> = wal.shared.state.borrow().segments.values().map(|s| Rc::downgrade(&s.handle)).collect();
    let observed = disk.clone();
    let removing = Cell::new(false);
    disk.set_latency_model(Rc::new(move |kind| {
        if removing.replace(kind == OpKind::Remove) {
            for open in handles.iter().filter_map(Weak::upgrade) {
                assert!(observed.paths().contains(&open.path), "{} was removed while open", open.path);
            }
        }
        Box::pin(std::future::ready(()))
    }));
    block_on(wal.maintain()).unwrap();
    assert!(wal.stats().removed > 2, "{:?}", wal.stats());
}
