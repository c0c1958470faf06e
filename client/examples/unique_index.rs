//! A unique secondary index: each mail address belongs to at most one user, and the index always matches the rows.
//!
//! Run with `cargo run -p ringkv --example unique_index`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use ringkv::Client;
use ringkv_testing::seeds_from_args;
use std::error::Error;

/// Gives `user` the address `mail`, and frees the previous one. Returns false if another user has it.
async fn set_mail(client: &Client, user: u64, mail: &str) -> ringkv::Result<bool> {
    let change = client.transact(async |tx| {
        // Reading an absent key makes the transaction conflict with its insert.
        if let Some(owner) = tx.typed::<u64>().get(("user-by-mail", mail)).await? {
            return Ok(owner == user);
        }
        if let Some(old) = tx.get(("mail-of-user", user)).await? {
            tx.delete(("user-by-mail", old.text()?));
        }
        tx.put(("mail-of-user", user), mail);
        tx.typed::<u64>().put(("user-by-mail", mail), user)?;
        Ok(true)
    });
    change.await
}

/// Lets 4 users claim one address at once, of whom exactly one gets it.
pub async fn run(client: &Client) -> Result<(), Box<dyn Error>> {
    let claims = futures_util::future::try_join_all((1..=4).map(|user| set_mail(client, user, "ada@example.org")));
    let winners = Vec::from_iter((1..=4).zip(claims.await?).filter_map(|(user, has_won)| has_won.then_some(user)));
    assert_eq!(winners.len(), 1, "one user gets the address");

    assert!(set_mail(client, winners[0], "lovelace@example.org").await?);
    let index = client.typed::<u64>().scan(("user-by-mail",)).collect().await?;
    assert_eq!(index.len(), 1, "the old address is free again");
    println!("user {} has won the address, and then changed it", index[0].1);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
