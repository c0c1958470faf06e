//! A bank: concurrent transfers between accounts in any shards, and audits that always see the same total.
//!
//! Run with `cargo run -p ringkv --example bank`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use ringkv::{Client, ErrorKind};
use ringkv_testing::seeds_from_args;
use std::error::Error;

const ACCOUNTS: u64 = 8;
const OPENING_BALANCE: i64 = 100;

/// Moves `amount` unless that would overdraw `from`.
async fn transfer(client: &Client, from: u64, to: u64, amount: i64) -> ringkv::Result<()> {
    let transfer = client.transact(async |tx| {
        let balance: i64 = tx.get(("bank", from)).await?.ok_or("no such account")?.parse()?;
        if balance < amount {
            return Err("insufficient funds".into());
        }
        tx.put(("bank", from), balance - amount);
        // An increment reads nothing, so deposits to one account do not conflict with each other.
        tx.increment(("bank", to), amount);
        Ok(())
    });
    transfer.await
}

/// Adds up the balances of one instant.
async fn total(client: &Client) -> ringkv::Result<i64> {
    let balances = client.transact(async |tx| tx.get_many((0..ACCOUNTS).map(|n| ("bank", n))).await).await?;
    balances.iter().flatten().map(|balance| balance.parse::<i64>()).sum()
}

/// Opens the accounts, and audits them while 8 tasks transfer money.
pub async fn run(client: &Client) -> Result<(), Box<dyn Error>> {
    (0..ACCOUNTS).fold(client.atomic(), |open, n| open.put(("bank", n), OPENING_BALANCE)).await?;
    let tellers = Vec::from_iter((0..ACCOUNTS).map(|from| {
        let client = client.clone();
        tokio::spawn(async move { transfer(&client, from, (from + 3) % ACCOUNTS, 10 + from as i64).await })
    }));
    for teller in tellers {
        assert_eq!(total(client).await?, ACCOUNTS as i64 * OPENING_BALANCE);
        teller.await??;
    }
    let refused = transfer(client, 0, 1, 1_000).await.err().ok_or("the account was overdrawn")?;
    assert_eq!(refused.kind(), ErrorKind::Application);
    println!("the total is {}, and a transfer of 1,000 fails: {refused}", total(client).await?);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
