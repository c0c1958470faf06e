//! Runs the programs of `client/examples`, which assert their own results.

#![expect(dead_code, reason = "each example has a `main`")]

#[path = "../../../../client/examples/bank.rs"]
mod bank;
#[path = "../../../../client/examples/batch.rs"]
mod batch;
#[path = "../../../../client/examples/blocking.rs"]
mod blocking;
#[path = "../../../../client/examples/cart.rs"]
mod cart;
#[path = "../../../../client/examples/change_feed.rs"]
mod change_feed;
#[path = "../../../../client/examples/config_watcher.rs"]
mod config_watcher;
#[path = "../../../../client/examples/hello.rs"]
mod hello;
#[path = "../../../../client/examples/leader_election.rs"]
mod leader_election;
#[path = "../../../../client/examples/like_counter.rs"]
mod like_counter;
#[path = "../../../../client/examples/rate_limiter.rs"]
mod rate_limiter;
#[path = "../../../../client/examples/service_discovery.rs"]
mod service_discovery;
#[path = "../../../../client/examples/session_cache.rs"]
mod session_cache;
#[path = "../../../../client/examples/transfer.rs"]
mod transfer;
#[path = "../../../../client/examples/unique_index.rs"]
mod unique_index;

#[tokio::test]
async fn examples_run_on_three_nodes() {
    let cluster = ringkv_testing::TestCluster::start(3).unwrap();
    blocking::run(&cluster.blocking_client().unwrap()).unwrap();
    let client = &cluster.client().await.unwrap();
    hello::run(client).await.unwrap();
    batch::run(client).await.unwrap();
    leader_election::run(client).await.unwrap();
    rate_limiter::run(client).await.unwrap();
    session_cache::run(client).await.unwrap();
    transfer::run(client).await.unwrap();
    bank::run(client).await.unwrap();
    unique_index::run(client).await.unwrap();
    config_watcher::run(client).await.unwrap();
    change_feed::run(client).await.unwrap();
    service_discovery::run(client).await.unwrap();
    cart::run(client).await.unwrap();
    like_counter::run(client).await.unwrap();
}
