//! Leader election with fencing: a leader that was paused for longer than its TTL can do no harm.
//!
//! Run with `cargo run -p ringkv --example leader_election`, which starts a test cluster.
//! To use your own cluster, append `-- HOST:PORT`.

use ringkv::{Client, Error, ErrorKind, Lock};
use ringkv_testing::seeds_from_args;
use std::time::Duration;

// The keys share a hash tag, so one command can check the lock and write the plan.
const LOCK: &str = "{scheduler}:leader";
const PLAN: &str = "{scheduler}:plan";

/// A resource outside ringkv, such as a file server. It remembers the highest token, and rejects lower ones.
#[derive(Default)]
struct Printer {
    highest_token: u64,
}

impl Printer {
    fn print(&mut self, token: u64, text: &str) -> Result<(), String> {
        if token < self.highest_token {
            return Err(format!("token {token} is outdated"));
        }
        self.highest_token = token;
        println!("{text} (token {token})");
        Ok(())
    }
}

/// Waits until this process is the leader.
async fn campaign(client: &Client, ttl: Duration) -> Result<Lock, Error> {
    client.lock(LOCK, ttl).timeout(Duration::MAX).await
}

/// Writes the plan, if `leader` still holds the lock when the cluster applies the command.
async fn publish(client: &Client, leader: &Lock, plan: &str) -> Result<(), Error> {
    client.atomic().if_held(leader).put(PLAN, plan).await.map(drop)
}

/// Elects a leader that stalls, and then its successor.
pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    let mut printer = Printer::default();
    let old = campaign(client, Duration::from_millis(200)).await?;
    printer.print(old.token(), "the first leader is elected")?;

    // The first leader does not renew its lock, so the second one takes over. It renews while it works.
    let new = campaign(client, Duration::from_secs(60)).await?;
    assert!(new.token() > old.token());
    printer.print(new.token(), "the second leader is elected")?;
    tokio::select! {
        result = publish(client, &new, "new plan") => result?,
        Err(error) = new.keep_alive() => return Err(error.into()),
    }

    // The first leader wakes up and believes that it still leads.
    assert!(printer.print(old.token(), "old plan").is_err());
    assert!(publish(client, &old, "old plan").await.is_err_and(|error| error.is_condition_failed()));
    assert_eq!(old.renew().await.map_err(|error| error.kind()), Err(ErrorKind::LockLost));
    assert_eq!(client.get(PLAN).await?.as_deref(), Some(&b"new plan"[..]));
    Ok(new.release().await?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (seeds, _test_cluster) = seeds_from_args()?;
    run(&Client::builder().seeds(seeds).connect().await?).await
}
