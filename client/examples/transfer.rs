//! Transfers between two accounts of one customer. No balance goes below zero, and the total never changes.
//!
//! Run with `cargo run -p ringkv --example transfer`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use futures_util::future::try_join_all;
use ringkv::{Client, Value};
use ringkv_testing::seeds_from_args;
use std::error::Error;

// The customer is the hash tag, so one command can change both accounts.
const CHECKING: &str = "{customer:42}:checking";
const SAVINGS: &str = "{customer:42}:savings";

fn balance(account: Option<Value>) -> Result<i64, Box<dyn Error>> {
    Ok(account.ok_or("the account does not exist")?.parse()?)
}

/// Moves `amount`, or returns false if `from` has less.
async fn transfer(client: &Client, from: &str, to: &str, amount: i64) -> Result<bool, Box<dyn Error>> {
    loop {
        let source = client.get(from).await?.ok_or("the account does not exist")?;
        if source.parse::<i64>()? < amount {
            return Ok(false);
        }
        let checked = client.atomic().if_version(from, source.version).if_present(to);
        match checked.increment(from, -amount).increment(to, amount).await {
            Ok(_) => return Ok(true),
            // Another transfer has changed the source since the read. If the destination is the cause, give up.
            Err(error) if let Some(failed) = error.failed_condition() => {
                if failed.index != 0 {
                    return Err("the destination does not exist".into());
                }
            }
            // The outcome may be unknown, so repeating the transfer could move the amount twice.
            Err(error) => return Err(error.into()),
        }
    }
}

/// Starts 5 transfers of 30 at once from a balance of 100, of which exactly 3 succeed.
pub async fn run(client: &Client) -> Result<(), Box<dyn Error>> {
    client.atomic().put(CHECKING, "100").put(SAVINGS, "0").await?;
    let results = try_join_all((0..5).map(|_| transfer(client, CHECKING, SAVINGS, 30))).await?;
    assert_eq!(results.iter().filter(|&&is_done| is_done).count(), 3);

    // The gets of one command see the same state, unlike those of `get_many`.
    let both = client.atomic().get(CHECKING).get(SAVINGS).await?;
    let checking = balance(both.value(0))?;
    let savings = balance(both.value(1))?;
    assert_eq!((checking, savings), (10, 90));
    println!("checking {checking}, savings {savings}");
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
