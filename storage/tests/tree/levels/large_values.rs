//! Flushes, compactions and scrubbing yield within a large value.

use crate::harness::{Replica, flush_point, session_records, uncompressed_flushes};
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::EngineOptions;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_storage::throttle::scheduler::{self, Scheduler};
use ringkv_wire::splitmix::mix;
use std::cell::Cell;
use std::rc::Rc;
use std::task::{Context, Poll};

#[derive(Default)]
struct YieldCounter(Cell<usize>);

impl Scheduler for YieldCounter {
    fn should_yield(&self) -> bool {
        false
    }

    fn poll_yield(&self, cx: &mut Context<'_>, is_first_poll: bool) -> Poll<()> {
        self.0.set(self.0.get() + usize::from(is_first_poll));
        cx.waker().wake_by_ref();
        if is_first_poll { Poll::Pending } else { Poll::Ready(()) }
    }
}

/// Asserts that each job yields once per 128 KiB in each of its passes over `value`.
fn check_yields(value: &[u8], codec: Compression, compaction_passes: usize, scrub_passes: usize) {
    let options = EngineOptions { bottommost_compression: codec, ..uncompressed_flushes(1) };
    let mut replica = Replica::with_options(FaultDisk::new(1), options);
    replica.write(1, b"a", Some(b"small"));
    replica.write_with_expiry(1, b"b", Some(value), 1_000_000);
    replica.write(1, b"c", Some(b"small"));
    let counter = Rc::new(YieldCounter::default());
    let _installed = scheduler::install(counter.clone());
    let assert_passes = |job: &str, passes: usize| {
        let yields = counter.0.take();
        assert!(yields >= passes * (value.len() / (128 << 10)), "the {job} yields {yields} times with {codec:?}");
    };
    block_on(replica.tree.flush(flush_point(3), session_records(3))).expect("flush failed");
    assert_passes("flush", 1);
    block_on(replica.tree.compact_fully()).expect("compaction failed");
    assert_passes("compaction", compaction_passes);
    let mut cursor = Some(Default::default());
    while let Some(from) = cursor {
        cursor = block_on(replica.tree.scrubber().scrub(from, u64::MAX)).0;
    }
    assert_passes("scrub", scrub_passes);
    replica.check_after_power_loss();
}

#[test]
fn jobs_yield_within_a_compressible_value() {
    check_yields(&vec![7; 16 << 20], Compression::Lz4, 3, 1);
    check_yields(&vec![7; (1 << 20) + 1], Compression::Zstd, 3, 1);
}

#[test]
fn jobs_yield_within_an_incompressible_value() {
    let value = Vec::from_iter((0..300_000).map(|n| mix(n).to_le_bytes())).into_flattened();
    check_yields(&value, Compression::Lz4, 3, 2);
}
