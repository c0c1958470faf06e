//! What calls take of the heap, and for how long.

use crate::world::{KEYSPACE, World};
use bytes::Bytes;
use ringkv_session::{Ask, Call};
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

struct Counting;

// SAFETY: all is handed on to the system's allocator as it is; to count allocates nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller's promises hold for it too.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: it came from there.
        unsafe { System.dealloc(memory, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[test]
fn a_call_of_one_key_takes_no_allocation_of_its_own() {
    const CALLS: usize = 8_000;
    let asks: [fn(Bytes) -> Ask; 3] = [
        |key| Ask::Get { keyspace: KEYSPACE, key },
        |key| Ask::Put { keyspace: KEYSPACE, key, value: Bytes::from_static(b"10") },
        |key| Ask::Delete { keyspace: KEYSPACE, key },
    ];
    for ask in asks {
        let mut world = World::ready();
        let calls: Vec<Call> = (0..CALLS).map(|n| Call::new(ask(n.to_string().into()))).collect();
        let before = ALLOCATIONS.get();
        for call in calls {
            world.session.submit(world.now, call);
        }
        world.turn();
        let made = ALLOCATIONS.get() - before;
        assert_eq!((world.session.held().queued_keys, world.session.held().calls), (0, CALLS), "all are under way");
        assert!((1..CALLS / 10).contains(&made), "{made} for lists that grow, requests, and the test's stores");
    }
}

#[test]
fn the_value_of_a_write_that_nobody_waits_for_is_let_go_at_once() {
    for is_sent in [false, true] {
        let (mut world, value) = (World::ready(), Bytes::from(vec![7; 100]));
        let put = Ask::Put { keyspace: KEYSPACE, key: "key".into(), value: value.clone() };
        let call = world.session.submit(world.now, Call::new(put));
        if is_sent {
            world.turn();
        }
        assert!(!value.is_unique(), "it may have to be sent again");
        world.session.cancel(call);
        assert!(value.is_unique(), "it no longer counts as held");
    }
}
