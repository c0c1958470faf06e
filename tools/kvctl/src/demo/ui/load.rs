//! The background load: the traffic of a small shop, in which a few products are far more popular than the others.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use ringkv::{Client, Error};
use tokio::time::sleep;

/// The pause between two rounds. A round reads [`READS`] keys and writes 2.
const INTERVAL: Duration = Duration::from_millis(200);
const READS: usize = 24;
/// The most rounds in flight. A round that waits for an unavailable shard does not delay the next ones.
const ROUNDS_MAX: usize = 16;
/// The number of products, and of customers.
const POPULATION: f64 = 200.0;

/// Runs the load. It ignores errors, which are expected during a fault. Never returns.
pub async fn run(client: &Client) {
    let rounds = stream::iter(0u64..).then(|round| async move {
        sleep(INTERVAL).await;
        round
    });
    let run_round = |round: u64| async move {
        let products: Vec<String> = (0..READS).map(|_| format!("product/{}", popular())).collect();
        let put = client.put(format!("product/{}", popular()), format!("{} in stock", round % 97));
        let _errors_are_expected = tokio::join!(client.get_many(products), put, use_eventual(client, round));
    };
    rounds.for_each_concurrent(ROUNDS_MAX, run_round).await;
}

/// Reads and writes one key of an eventual keyspace. The keyspaces alternate.
async fn use_eventual(client: &Client, round: u64) -> Result<(), Error> {
    let product = format!("product/{}", popular());
    let customer = format!("customer/{}", popular());
    match round % 4 {
        0 => {
            let carts = client.siblings("carts").await?;
            carts.put(&customer, product, &carts.get(&customer).await?.context).await?
        }
        1 => client.lww("sessions").await?.put(customer, format!("viewing {product}")).await?,
        2 => client.set("tags").await?.add(product, ["new", "popular", "sale"][round as usize % 3]).await?,
        _ => client.counter("likes").await?.add(product, 1).await?,
    };
    Ok(())
}

/// Returns a rank from 1, with a probability that falls about as in Zipf's law.
fn popular() -> u32 {
    POPULATION.powf(rand::random()) as u32
}
