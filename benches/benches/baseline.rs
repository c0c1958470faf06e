//! What nobody can be faster than on this machine, for ARCHITECTURE.md's table of nanoseconds:
//! `cargo bench -p ringkv-benches --bench floor`. The store's own figures stand beside these in the other benches.

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use std::fs::File;
use std::hint::black_box;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Key and value of a record.
const RECORD_BYTES: usize = 116;
/// More memory than any cache holds.
const MEMORY_BYTES: usize = 256 << 20;
/// Keys of one frame.
const KEYS: usize = 64;
/// Records that are copied to and fro: they stay in the nearest cache.
const L1_RESIDENT_BYTES: usize = 16 << 10;

/// A walk over `bytes` that no prefetcher guesses: places of records, all different.
fn random_offsets(bytes: usize) -> impl Iterator<Item = usize> {
    let records = bytes / 128;
    (0..).scan(0usize, move |at, _| {
        // A full-period step of a linear congruence; `records` is a power of two.
        *at = (*at * 1_664_525 + 1_013_904_223) % records;
        Some(*at * 128)
    })
}

fn memory(c: &mut Criterion) {
    let mut group = c.benchmark_group("floor");
    group.throughput(Throughput::Elements(KEYS as u64));
    for (name, bytes) in [
        ("64 records copied, in the nearest cache", L1_RESIDENT_BYTES),
        ("64 records copied, in no cache", MEMORY_BYTES),
    ] {
        let memory = vec![7u8; bytes];
        let mut offsets = random_offsets(bytes);
        let mut out = Vec::with_capacity(KEYS * RECORD_BYTES);
        group.bench_function(name, |b| {
            b.iter(|| {
                out.clear();
                for at in offsets.by_ref().take(KEYS) {
                    out.extend_from_slice(&memory[at..at + RECORD_BYTES]);
                }
                black_box(out.len())
            });
        });
    }
    group.finish();
}

/// A frame of 64 keys there, one of 64 values back, one at a time: two sends, two receives, two wake-ups.
fn echo(c: &mut Criterion) {
    const REQUEST_BYTES: usize = 64 + KEYS * 22;
    const REPLY_BYTES: usize = 80 + KEYS * RECORD_BYTES;
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let mut client = TcpStream::connect(listener.local_addr().expect("it listens")).expect("it listens");
    client.set_nodelay(true).expect("a socket");
    let echoing = std::thread::spawn(move || {
        let (mut server, _) = listener.accept().expect("it was connected to");
        server.set_nodelay(true).expect("a socket");
        let (mut request, reply) = ([0; REQUEST_BYTES], [0; REPLY_BYTES]);
        while server.read_exact(&mut request).is_ok() && server.write_all(&reply).is_ok() {}
    });
    let (request, mut reply) = ([0; REQUEST_BYTES], [0; REPLY_BYTES]);
    let mut group = c.benchmark_group("floor");
    group.throughput(Throughput::Elements(KEYS as u64));
    group.bench_function("a frame of 64 keys echoed by the kernel, alone", |b| {
        b.iter(|| {
            client.write_all(&request).expect("the other side reads");
            client.read_exact(&mut reply).expect("the other side answers");
        });
    });
    group.finish();
    drop(client);
    echoing.join().expect("it ended by itself");
}

/// 4 KiB into a file that is long enough, and durable: the least a commit can be, on the disk of the build folder.
fn fdatasync(c: &mut Criterion) {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("floor-{}", std::process::id()));
    let file = File::create(&path).expect("the folder can be written to");
    std::fs::remove_file(&path).expect("it was made above");
    file.write_all_at(&vec![0; 1 << 20], 0).expect("there is space");
    file.sync_all().expect("the disk flushes");
    c.benchmark_group("floor").sample_size(50).bench_function("4 KiB written and flushed", |b| {
        b.iter(|| {
            file.write_all_at(&[1; 4096], 0).expect("there is space");
            file.sync_data().expect("the disk flushes");
        });
    });
}

criterion_group!(benches, memory, echo, fdatasync);
criterion_main!(benches);
