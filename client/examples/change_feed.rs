//! A change feed that three consumers share. Each adds up the orders of its part, and one of them restarts.
//!
//! Run with `cargo run -p ringkv --example change_feed`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use ringkv::typed::TypedWatch;
use ringkv::{Client, Error};
use ringkv_testing::seeds_from_args;
use std::time::Duration;

const CONSUMERS: u32 = 3;
const ORDERS: &str = "feed/order/";
const REVENUE: &str = "feed/revenue";

/// One consumer. In production, each runs in a process of its own, and gets its number from its configuration.
struct Consumer {
    client: Client,
    cursor_key: String,
    /// The cursor that is stored at that key.
    saved: String,
    watch: TypedWatch<i64>,
}

impl Consumer {
    /// Resumes the part `number` after its saved cursor. The first start begins now, and saves that position.
    async fn start(client: &Client, number: u32) -> Result<Consumer, Error> {
        let cursor_key = format!("feed/cursor/{number}-of-{CONSUMERS}");
        let start = client.typed::<i64>().watch(ORDERS).part(number, CONSUMERS);
        let watch = match client.typed::<String>().get(&cursor_key).await? {
            Some(saved) => start.resume(&saved.parse()?).await?,
            None => {
                let watch = start.await?;
                client.typed::<String>().put(&cursor_key, watch.cursor().to_string()).if_absent().await?;
                watch
            }
        };
        Ok(Consumer { client: client.clone(), cursor_key, saved: watch.cursor().to_string(), watch })
    }

    /// Handles the next batch, and returns its number of orders. After an error, start the consumer again.
    async fn step(&mut self) -> Result<usize, Error> {
        // The consumers of this example alternate. One that runs alone needs no timeout.
        let batch = self.watch.next_batch().timeout(Duration::from_millis(50)).await?;
        let amount: i64 = batch.events.iter().filter_map(|event| event.value).sum();
        let cursor = batch.cursor.to_string();
        // One command stores the result with the cursor, so a crash can neither lose an order nor count it twice. Its
        // condition stops a second process with the same number.
        let cursors = self.client.typed::<String>();
        let command = cursors.atomic().if_value(&self.cursor_key, &self.saved);
        command.put(&self.cursor_key, &cursor).increment(REVENUE, amount).await?;
        self.saved = cursor;
        Ok(batch.events.len())
    }
}

/// Places 30 orders, and lets the consumers handle them.
async fn place_and_consume(client: &Client, consumers: &mut [Consumer]) -> Result<(), Error> {
    client.typed::<i64>().put_many((0..30).map(|order| (format!("{ORDERS}{order}"), 10))).await?;
    let mut handled = 0;
    while handled < 30 {
        for consumer in consumers.iter_mut() {
            handled += consumer.step().await?;
        }
    }
    Ok(())
}

/// Handles two rounds of orders, with a restart of one consumer between them.
pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    // An operator does this once, with `kvctl keyspace alter default --watch 1h`.
    client.set_watch_retention("default", Duration::from_secs(3600)).await?;
    client.delete_range("feed/").await?;
    let mut consumers = Vec::new();
    for number in 1..=CONSUMERS {
        consumers.push(Consumer::start(client, number).await?);
    }
    place_and_consume(client, &mut consumers).await?;
    consumers[0] = Consumer::start(client, 1).await?;
    place_and_consume(client, &mut consumers).await?;

    let revenue = client.typed::<i64>().get(REVENUE).await?;
    assert_eq!(revenue, Some(600));
    println!("{CONSUMERS} consumers have counted each of 60 orders once");
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
