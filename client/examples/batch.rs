//! Writes and reads 1,000 keys in batches, and handles errors per key.
//!
//! Run with `cargo run -p ringkv --example batch`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use ringkv::{Advice, Client};
use ringkv_testing::seeds_from_args;
use std::time::Duration;

/// Writes the keys in one call, and reads them in another.
pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    // The client sends one request per shard. Its error has one result per pair, in input order.
    let pairs = (0..1_000).map(|i| (format!("user:{i}"), format!("name {i}")));
    if let Err(failed) = client.put_many(pairs).timeout(Duration::from_secs(30)).await {
        for (i, result) in failed.into_results().into_iter().enumerate() {
            let Err(error) = result else { continue };
            match error.advice() {
                Advice::Proceed => {}
                Advice::Retry => println!("user:{i} was not written and can be retried: {error}"),
                Advice::VerifyByRead => println!("user:{i} may have been written; read it to check: {error}"),
                _ => return Err(error.into()),
            }
        }
    }

    let found = client.get_many((0..1_000).map(|i| format!("user:{i}"))).await?;
    let found = found.iter().flatten().count();
    println!("found {found} of 1000 keys");
    assert_eq!(found, 1_000);

    // Concurrent single-key calls are batched too.
    let (a, b) = tokio::join!(client.get("user:1"), client.get("user:2"));
    assert!(a?.is_some() && b?.is_some());
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
