//! A shopping cart that two devices change at the same time. Neither write is lost: a read returns both as siblings,
//! and the application merges them.
//!
//! Run with `cargo run -p ringkv --example cart`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use ringkv::eventual::{Resolve, Siblings, Versioned};
use ringkv::{Advice, Client, Error, ErrorKind};
use ringkv_testing::seeds_from_args;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

const KEYSPACE: &str = "example-carts";

/// Returns the union of the siblings, each of which is a list with commas.
///
/// A union can bring back an item that one device has removed. A keyspace of the type `set` does not have that flaw.
fn items(cart: &Versioned) -> BTreeSet<String> {
    let lists = cart.values.iter().map(|value| String::from_utf8_lossy(value));
    lists.flat_map(|list| list.split(',').map(String::from).collect::<Vec<_>>()).collect()
}

/// Replaces the siblings in `seen` by their union, with the items of `more`.
async fn save(carts: &Siblings, key: &str, seen: &Versioned, more: &[&str]) -> Result<(), Error> {
    let mut all = items(seen);
    all.extend(more.iter().map(|&item| item.to_owned()));
    match carts.put(key, Vec::from_iter(all).join(","), &seen.context).await {
        // A write on fewer than W nodes is stored, and spreads by itself.
        Err(error) if error.advice() != Advice::Proceed => Err(error),
        _ => Ok(()),
    }
}

/// Reads from R replicas, or from one if the others do not answer.
async fn load(carts: &Siblings, key: &str) -> Result<Versioned, Error> {
    match carts.get(key).await {
        Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::Timeout) => {
            carts.r(1).get(key).await
        }
        result => result,
    }
}

/// Writes one cart from two devices, and merges the siblings.
pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    client.create_keyspace(KEYSPACE).eventual(Resolve::Siblings).if_absent().await?;
    let carts = client.siblings(KEYSPACE).await?;
    let key = format!("cart:{}", SystemTime::UNIX_EPOCH.elapsed()?.as_micros());

    // Both devices read the empty cart before either of them writes.
    let phone = load(&carts, &key).await?;
    let laptop = load(&carts, &key).await?;
    save(&carts, &key, &phone, &["milk"]).await?;
    save(&carts, &key, &laptop, &["eggs"]).await?;

    // A read merges the siblings that it finds. In a healthy cluster, the first one finds both.
    for _ in 0..300 {
        let cart = load(&carts, &key).await?;
        println!("the cart has the values {:?}", cart.values);
        match cart.values.len() {
            1 if cart.values == ["eggs,milk"] => return Ok(()),
            0 | 1 => tokio::time::sleep(Duration::from_millis(100)).await,
            _ => save(&carts, &key, &cart, &[]).await?,
        }
    }
    Err("the replicas have not exchanged both writes; check the cluster with `kvctl status`".into())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
