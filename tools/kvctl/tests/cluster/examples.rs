//! Runs the programs of `client/examples`, which assert their own results.

#![expect(dead_code, reason = "each example has a `main`")]

#[path = "../../../../client/examples/cart.rs"]
mod cart;
#[path = "../../../../client/examples/config_watcher.rs"]
mod config_watcher;
#[path = "../../../../client/examples/leader_election.rs"]
mod leader_election;
#[path = "../../../../client/examples/like_counter.rs"]
mod like_counter;
#[path = "../../../../client/examples/rate_limiter.rs"]
mod rate_limiter;
#[path = "../../../../client/examples/session_cache.rs"]
mod session_cache;
#[path = "../../../../client/examples/transfer.rs"]
mod transfer;

pub async fn run_all(client: &ringkv::Client) {
    leader_election::run(client).await.unwrap();
    rate_limiter::run(client).await.unwrap();
    session_cache::run(client).await.unwrap();
    transfer::run(client).await.unwrap();
    config_watcher::run(client).await.unwrap();
    cart::run(client).await.unwrap();
    like_counter::run(client).await.unwrap();
}
