//! Tests of the session's heap usage: allocations per call, and when values are freed.

#![expect(unsafe_code, reason = "a global allocator counts the allocated bytes")]

mod large_map;

use crate::world::{KEYSPACE, World};
use bytes::Bytes;
use ringkv_session::{Call, Command};
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

struct CountingAllocator;

// SAFETY: Every call is forwarded unchanged to the system allocator, and counting does not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: The caller upholds the contract of `GlobalAlloc::alloc`, which `System` shares.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: `memory` was allocated by `System` with this layout.
        unsafe { System.dealloc(memory, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

#[test]
fn single_key_call_does_not_allocate() {
    const CALLS: usize = 8_000;
    let commands: [fn(Bytes) -> Command; 3] = [
        |key| Command::Get { keyspace: KEYSPACE, key },
        |key| Command::Put { keyspace: KEYSPACE, key, value: Bytes::from_static(b"10") },
        |key| Command::Delete { keyspace: KEYSPACE, key },
    ];
    for command in commands {
        let mut world = World::ready();
        let calls: Vec<Call> = (0..CALLS).map(|n| Call::new(command(n.to_string().into()))).collect();
        let before = ALLOCATIONS.get();
        for call in calls {
            world.session.submit(world.now, call);
        }
        world.poll();
        let allocations = ALLOCATIONS.get() - before;
        assert_eq!(
            (world.session.queue_depths().queued_keys, world.session.queue_depths().calls),
            (0, CALLS),
            "all calls must be in flight"
        );
        assert!(
            (1..CALLS / 10).contains(&allocations),
            "{allocations} allocations; only growing vectors, requests and the test's stores may allocate"
        );
    }
}

#[test]
fn cancelled_write_frees_its_value_immediately() {
    for is_sent in [false, true] {
        let mut world = World::ready();
        let value = Bytes::from(vec![7; 100]);
        let put = Command::Put { keyspace: KEYSPACE, key: "key".into(), value: value.clone() };
        let call = world.session.submit(world.now, Call::new(put));
        if is_sent {
            world.poll();
        }
        assert!(!value.is_unique(), "the value must be kept for a retry");
        world.session.cancel(call);
        assert!(value.is_unique(), "cancelling must release the value");
    }
}
