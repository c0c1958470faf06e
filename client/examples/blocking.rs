//! Shares one blocking client among 4 threads, without async code.
//!
//! Run with `cargo run -p ringkv --example blocking`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use ringkv::blocking::Client;
use ringkv_testing::seeds_from_args;

/// Writes 25 keys from each thread, and reads the last one.
pub fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let client = client.clone();
            scope.spawn(move || {
                for i in 0..25 {
                    if let Err(error) = client.put(format!("{thread}/{i}"), "value").wait() {
                        println!("{thread}/{i}: {error}");
                    }
                }
            });
        }
    });

    let last = client.get("3/24").wait()?.ok_or("the last key was not written")?;
    println!("the last key has the version {}", last.version);
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&ringkv::Client::builder().seeds(seeds).connect_blocking()?)
}
