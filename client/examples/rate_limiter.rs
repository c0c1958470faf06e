//! A fixed-window rate limiter that any number of processes can share.
//!
//! Run with `cargo run -p ringkv --example rate_limiter`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use futures_util::future::try_join_all;
use ringkv::{Client, Error};
use ringkv_testing::seeds_from_args;
use std::time::Duration;

const REQUESTS_PER_WINDOW: i64 = 10;
const WINDOW: Duration = Duration::from_secs(3600);

/// Counts a request, and returns whether it is within the limit.
///
/// The first request of a window creates the counter and its TTL in one command, so no crash can leave a counter that
/// never expires. Later requests keep the TTL.
async fn allow(client: &Client, caller: &str) -> Result<bool, Error> {
    Ok(client.increment(format!("rate:{caller}"), 1).ttl(WINDOW).await? <= REQUESTS_PER_WINDOW)
}

/// Makes 25 requests at once, of which exactly 10 pass.
pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    client.delete("rate:ada").await?;
    let verdicts = try_join_all((0..25).map(|_| allow(client, "ada"))).await?;
    let allowed = verdicts.iter().filter(|&&is_allowed| is_allowed).count();
    assert_eq!(allowed as i64, REQUESTS_PER_WINDOW);

    let retry_after = client.ttl("rate:ada").await?.remaining().ok_or("the counter has no TTL")?;
    println!("allowed {allowed} of {} requests; the next window starts in {retry_after:?}", verdicts.len());
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
