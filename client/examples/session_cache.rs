//! A session cache: a session ends when it has not been used for its TTL, or at logout.
//!
//! Run with `cargo run -p ringkv --example session_cache`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use ringkv::{Bytes, Client, Error};
use ringkv_testing::seeds_from_args;
use std::time::Duration;

struct Sessions<'a> {
    client: &'a Client,
    idle_limit: Duration,
}

impl Sessions<'_> {
    /// Creates a session and returns its ID.
    async fn log_in(&self, user: &str) -> Result<String, Error> {
        let id = format!("session:{:032x}", rand::random::<u128>());
        self.client.put(&id, user).ttl(self.idle_limit).await?;
        Ok(id)
    }

    /// Returns the session's user and restarts its TTL, in one round trip. `expire` does not create an absent key.
    async fn user(&self, id: &str) -> Result<Option<Bytes>, Error> {
        let commit = self.client.atomic().get(id).expire(id, self.idle_limit).await?;
        Ok(commit.value(0).map(|found| found.value))
    }

    async fn log_out(&self, id: &str) -> Result<(), Error> {
        self.client.delete(id).await.map(drop)
    }
}

/// Ends one session by logout, and lets another expire.
pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    let sessions = Sessions { client, idle_limit: Duration::from_secs(30 * 60) };
    let id = sessions.log_in("ada").await?;
    assert_eq!(sessions.user(&id).await?, Some("ada".into()));
    println!("{id}: {:?}", client.ttl(&id).await?);
    sessions.log_out(&id).await?;
    assert_eq!(sessions.user(&id).await?, None);

    let sessions = Sessions { client, idle_limit: Duration::from_millis(100) };
    let id = sessions.log_in("grace").await?;
    // A plain get does not restart the TTL.
    while client.get(&id).await?.is_some() {
        tokio::time::sleep(sessions.idle_limit).await;
    }
    assert_eq!(sessions.user(&id).await?, None);
    println!("{id} has expired");
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
