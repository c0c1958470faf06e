//! Writes and reads 1,000 keys in batches, and handles errors per key.
//!
//! Run with `cargo run -p ringkv --example batch -- 127.0.0.1:7400`.

use ringkv::{Advice, CallOptions};
use std::time::Duration;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), ringkv::Error> {
    let seed = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".into());
    let client = ringkv::Client::builder().seeds([seed]).connect().await?;

    // The client sends one request per shard. It returns one result per pair, in input order.
    let pairs = (0..1_000).map(|i| (format!("user:{i}"), format!("name {i}")));
    let options = CallOptions::new().timeout(Duration::from_secs(5));
    for (i, result) in client.put_many_with(pairs, &options).await.into_iter().enumerate() {
        let Err(error) = result else { continue };
        match error.advice() {
            Advice::Proceed => {}
            Advice::Retry => println!("user:{i} was not written and can be retried: {error}"),
            Advice::VerifyByRead => println!("user:{i} may have been written; read it to check: {error}"),
            Advice::FixRequest => return Err(error),
        }
    }

    let found = client.get_many((0..1_000).map(|i| format!("user:{i}"))).await;
    println!("found {} of 1000 keys", found.iter().filter(|f| matches!(f, Ok(Some(_)))).count());

    // Concurrent single-key calls are batched too.
    let (a, b) = tokio::join!(client.get("user:1"), client.get("user:2"));
    println!("{:?} {:?}", a?.is_some(), b?.is_some());
    Ok(())
}
