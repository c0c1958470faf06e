//! Hardware and kernel baselines: memory copies, a loopback round trip and an fdatasync.
//!
//! These are lower bounds for the other benchmarks (see `docs/project/performance.md`).

use criterion::{Criterion, Throughput, criterion_group};
use std::fs::File;
use std::hint::black_box;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Size of a key plus its value.
const RECORD_BYTES: usize = 116;
/// A working set larger than any CPU cache.
const MEMORY_BYTES: usize = 256 << 20;
/// Keys per frame.
const KEYS: usize = 64;
/// A working set that fits in the L1 cache.
const L1_RESIDENT_BYTES: usize = 16 << 10;

/// Yields record offsets within `bytes`, in a cycle that visits every record once and defeats the prefetcher.
fn random_offsets(bytes: usize) -> impl Iterator<Item = usize> {
    let records = bytes / 128;
    (0..).scan(0usize, move |at, _| {
        // This linear congruential generator has a full period, because `records` is a power of 2.
        *at = (*at * 1_664_525 + 1_013_904_223) % records;
        Some(*at * 128)
    })
}

fn memory(c: &mut Criterion) {
    let mut group = c.benchmark_group("baseline");
    group.throughput(Throughput::Elements(KEYS as u64));
    for (name, bytes) in
        [("copy 64 records, in L1 cache", L1_RESIDENT_BYTES), ("copy 64 records, uncached", MEMORY_BYTES)]
    {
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

/// Measures a loopback round trip with a 64-key request and a 64-value reply: 2 sends, 2 receives and 2 wake-ups.
fn echo(c: &mut Criterion) {
    const REQUEST_BYTES: usize = 64 + KEYS * 22;
    const REPLY_BYTES: usize = 80 + KEYS * RECORD_BYTES;
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
    let mut client = TcpStream::connect(listener.local_addr().expect("failed to get the listener's address"))
        .expect("failed to connect");
    client.set_nodelay(true).expect("failed to set TCP_NODELAY");
    let echoing = std::thread::spawn(move || {
        let (mut server, _) = listener.accept().expect("failed to accept the connection");
        server.set_nodelay(true).expect("failed to set TCP_NODELAY");
        let mut request = [0; REQUEST_BYTES];
        let reply = [0; REPLY_BYTES];
        while server.read_exact(&mut request).is_ok() && server.write_all(&reply).is_ok() {}
    });
    let request = [0; REQUEST_BYTES];
    let mut reply = [0; REPLY_BYTES];
    let mut group = c.benchmark_group("baseline");
    group.throughput(Throughput::Elements(KEYS as u64));
    group.bench_function("loopback round trip, 64 keys", |b| {
        b.iter(|| {
            client.write_all(&request).expect("failed to send the request");
            client.read_exact(&mut reply).expect("failed to receive the reply");
        });
    });
    group.finish();
    drop(client);
    echoing.join().expect("the echo thread panicked");
}

/// Measures a 4 KiB overwrite plus fdatasync on the build directory's disk, the lower bound for a durable WAL append.
fn fdatasync(c: &mut Criterion) {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("baseline-{}", std::process::id()));
    let file = File::create(&path).expect("failed to create the file");
    std::fs::remove_file(&path).expect("failed to unlink the file");
    file.write_all_at(&vec![0; 1 << 20], 0).expect("failed to fill the file");
    file.sync_all().expect("fsync failed");
    c.benchmark_group("baseline").sample_size(50).bench_function("write and fdatasync 4 KiB", |b| {
        b.iter(|| {
            file.write_all_at(&[1; 4096], 0).expect("write failed");
            file.sync_data().expect("fdatasync failed");
        });
    });
}

criterion_group!(benches, memory, echo, fdatasync);
