//! A like counter that counts for as long as one replica is reachable.
//!
//! Run with `cargo run -p ringkv --example like_counter`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use futures_util::future::join_all;
use ringkv::eventual::Resolve;
use ringkv::{Client, Outcome};
use ringkv_testing::seeds_from_args;
use std::time::{Duration, SystemTime};

const KEYSPACE: &str = "example-likes";

/// Sends 100 likes at once, and reads the count.
pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    client.create_keyspace(KEYSPACE).eventual(Resolve::Counter).if_absent().await?;
    // One node is enough for a write and for a read. The replicas exchange their totals in the background.
    let likes = client.counter(KEYSPACE).await?.w(1).r(1);
    let post = format!("post:{}", SystemTime::UNIX_EPOCH.elapsed()?.as_micros());

    let mut counted = 0;
    let mut uncertain = 0;
    for result in join_all((0..100).map(|_| likes.add(&post, 1))).await {
        match result {
            Ok(_) => counted += 1,
            // The like may have been counted, so a repetition could count it twice.
            Err(error) if error.outcome() == Outcome::Unknown => uncertain += 1,
            Err(error) => return Err(error.into()),
        }
    }

    // A read from one replica may lag behind the writes.
    for _ in 0..300 {
        let shown = likes.get(&post).await?;
        assert!(shown <= counted + uncertain, "no like counts twice");
        if shown >= counted {
            println!("{post} has {shown} likes");
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err("the replicas have not exchanged all likes; check the cluster with `kvctl status`".into())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
