//! Writes, reads and deletes one key.
//!
//! Run with `cargo run -p ringkv --example hello`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use ringkv::Client;
use ringkv_testing::seeds_from_args;

/// Puts, gets and deletes the key `key`.
pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    let written = client.put("key", "10").await?;
    println!("written at version {}", written.version);

    let found = client.get("key").await?.ok_or("the key was not found")?;
    println!("key = {}", String::from_utf8_lossy(&found));
    assert_eq!(found.version, written.version);

    client.delete("key").await?;
    assert_eq!(client.get("key").await?, None);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
