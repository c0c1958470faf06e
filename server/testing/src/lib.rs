// The readme is `docs/use/test-cluster.md`, which `cargo package` copies into the crate.
#![doc = include_str!(concat!("../", env!("CARGO_PKG_README")))]

mod cluster;
mod descriptors;
mod error;
mod node;
mod survey;

pub use cluster::TestCluster;
pub use error::Error;
pub use ringkv;
pub use ringkv::eventual::Resolve;
pub use ringkv_admin;
pub use ringkv_wire::ids::NodeId;

use std::pin::Pin;

/// The result of the code that [`with_client`] runs.
type Outcome = Result<(), Box<dyn std::error::Error>>;

/// Starts a cluster of one node and a tokio runtime, and runs `test` with a client. It keeps a doctest's set-up short.
///
/// ```
/// ringkv_testing::with_client(async |client| {
///     assert_eq!(client.increment("visits", 1).await?, 1);
///     Ok(())
/// });
/// ```
///
/// # Panics
/// If the cluster does not start, if `test` returns an error, or if the caller is inside a tokio runtime already.
#[track_caller]
pub fn with_client(test: impl AsyncFnOnce(ringkv::Client) -> Outcome) {
    if let Err(error) = run_boxed(Box::new(|client| Box::pin(test(client)))) {
        panic!("the test failed: {error}");
    }
}

/// Returns the seeds on an example program's command line. Without any, it starts a cluster of 3 nodes, and returns
/// that cluster too, which the caller must keep for as long as it uses the seeds.
///
/// # Errors
/// Those of [`TestCluster::start`].
#[doc(hidden)]
pub fn seeds_from_args() -> Result<(Vec<String>, Option<TestCluster>), Error> {
    let mut seeds: Vec<String> = std::env::args().skip(1).collect();
    let test_cluster = seeds.is_empty().then(|| TestCluster::start(3)).transpose()?;
    seeds.extend(test_cluster.iter().flat_map(TestCluster::seeds));
    Ok((seeds, test_cluster))
}

type BoxedTest<'a> = Box<dyn FnOnce(ringkv::Client) -> Pin<Box<dyn Future<Output = Outcome> + 'a>> + 'a>;

/// This function is not generic, so that the compiler does not build a copy of the runtime for each doctest.
fn run_boxed(test: BoxedTest<'_>) -> Outcome {
    if tokio::runtime::Handle::try_current().is_ok() {
        return Err("`with_client` starts its own runtime; in async code, use `TestCluster::start`".into());
    }
    let cluster = TestCluster::start(1)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { test(cluster.client().await?).await })
}
