//! Tests that the decoders of network input allocate in proportion to that input.

#![expect(unsafe_code, reason = "a global allocator measures the heap")]

use bytes::Bytes;
use ringkv_fuzz::TARGETS;
use ringkv_wire::codec::Reader;
use ringkv_wire::eventual::object::Object;
use ringkv_wire::eventual::peer::get_objects;
use ringkv_wire::frame::{self, Decoder, FRAME_HEADER_BYTES, Kind};
use ringkv_wire::limits::{MESSAGE_BYTES_MAX, VALUE_BYTES_MAX};
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// The targets that read files. Their memory depends on the options of the engine.
const FILE_TARGETS: &str = "identity history log tree sections compressed records tables manifest embedded";

thread_local! {
    /// The bytes that the thread holds, and their maximum.
    static HEAP: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
}

fn count(bytes: isize) {
    let (held, peak) = HEAP.get();
    HEAP.set((held + bytes, peak.max(held + bytes)));
}

struct MeasuringAllocator;

// SAFETY: Every call is forwarded unchanged to the system allocator, and counting does not allocate.
unsafe impl GlobalAlloc for MeasuringAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: The caller upholds the contract of `GlobalAlloc::alloc`, which `System` shares.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: `memory` was allocated by `System` with this layout.
        unsafe { System.dealloc(memory, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: MeasuringAllocator = MeasuringAllocator;

/// Returns the result of `run`, and the most bytes that it has held at one time.
fn measure<T>(run: impl FnOnce() -> T) -> (T, usize) {
    HEAP.set((0, 0));
    (run(), HEAP.get().1.cast_unsigned())
}

/// Puts large counts and lengths at each offset of each seed, alone and in front of 4 KiB of plausible items.
#[test]
#[ignore = "run by .ci/slow"]
fn announced_counts_and_lengths_cause_no_large_allocation() {
    let numbers: [&[u8]; 4] = [&[0xff, 0xff], &[0, 0, 0x10, 0], &[0xff, 0xff, 0xff, 0x7f], &[0x80, 0x08]];
    let mut inputs = 0;
    for target in TARGETS.iter().filter(|target| !FILE_TARGETS.split(' ').any(|name| name == target.name)) {
        for seed in (target.seeds)() {
            for (at, number) in (0..seed.len().min(256)).flat_map(|at| numbers.map(|number| (at, number))) {
                let rest = seed.get(at + number.len()..).unwrap_or_default();
                let input = [&seed[..at], number, if at % 2 == 0 { rest } else { &[1; 4096] }].concat();
                // The target also copies and encodes its input. A list may reserve 1,024 items, and a frame its length.
                let (_, bytes) = measure(|| (target.run)(&input));
                assert!(bytes <= 32 * input.len() + (320 << 10), "{}: {bytes} bytes for {input:?}", target.name);
                inputs += 1;
            }
        }
    }
    assert!(inputs > 10_000, "{inputs}");
}

fn varint(value: usize) -> Vec<u8> {
    let groups = (value.max(1).ilog2() / 7 + 1) as usize;
    (0..groups).map(|at| (value >> (7 * at)) as u8 & 0x7f | u8::from(at + 1 < groups) << 7).collect()
}

/// Returns a set with one actor, whose `count` empty elements have these encoded `items`.
fn set(count: usize, items: &[u8]) -> Vec<u8> {
    let resolve = Object::new(ringkv_wire::eventual::Resolve::Set).to_bytes()[0];
    [&[resolve, 1][..], &[9; 8], &varint(1 << 30), &varint(count), items].concat()
}

#[test]
fn eventual_objects_with_tiny_items_take_at_most_80_mib() {
    let valid =
        |count| set(count, &Vec::from_iter((0..count).rev().flat_map(|age| [vec![0], varint(age), vec![1]].concat())));
    let many = (VALUE_BYTES_MAX - 32) / 3;
    let repeated = Bytes::from(set(many, &[0, 0, 1].repeat(many)));
    let (result, bytes) = measure(|| Object::decode(repeated).map(drop));
    assert!(result.is_err() && bytes < 1 << 20, "{bytes} bytes for one object");

    let object = valid(1 << 16);
    let keyed = [&[9][..], &[1; 9], &varint(object.len()), &object].concat();
    for (objects, is_valid) in [(16, true), (MESSAGE_BYTES_MAX / keyed.len(), false)] {
        let list = Bytes::from([varint(objects), keyed.repeat(objects)].concat());
        let (result, bytes) = measure(|| get_objects(&mut Reader::new(list)).map(drop));
        assert!(result.is_ok() == is_valid && bytes <= 80 << 20, "{bytes} bytes for {objects} objects: {result:?}");
    }
}

#[test]
fn start_of_a_large_message_takes_little_memory() {
    let mut frames = Vec::new();
    let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
    frame::encode(Kind::Write, 1, &vec![0; MESSAGE_BYTES_MAX], &mut frames);
    decoder.feed(&frames[..FRAME_HEADER_BYTES + 8]);
    let (message, bytes) = measure(|| decoder.next());
    assert!(message == Ok(None) && bytes < 4 << 10, "{bytes} bytes");
}
