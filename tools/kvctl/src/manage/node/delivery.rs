//! Waits until a node without replicas has delivered the writes to eventual keyspaces that only it holds.

use std::process::ExitCode;
use std::time::Duration;

use ringkv::{ClusterMap, NodeId};
use ringkv_net::admin::AdminError;
use ringkv_process::errln;
use ringkv_wire::msg::admin::Command;
use tokio::time::sleep;

use crate::admin::Admin;
use crate::{EXIT_INTERRUPTED, EXIT_UNFINISHED};

/// The time after which the wait is explained. A node with nothing to deliver reports that within a second.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Returns whether a node of this cluster can hold writes after its replicas have left the map.
pub fn is_needed(map: &ClusterMap) -> bool {
    map.pools.iter().any(|pool| pool.eventual.is_some())
}

/// Waits until the cluster would remove `node`, or else refuses to; the result is the reason for a refusal. If the wait
/// ends earlier, prints why and returns the exit code.
pub async fn wait(admin: &Admin, node: NodeId, timeout: Option<Duration>) -> Result<Option<String>, ExitCode> {
    let poll = async {
        let mut last = String::new();
        loop {
            match admin.try_out(vec![Command::Remove(node)]).await {
                Ok(()) => return None,
                Err(AdminError::Refused(reason)) => return Some(reason),
                Err(error) => {
                    let cause = crate::admin::cause(error);
                    if cause != last {
                        errln!("Still waiting: {cause}");
                    }
                    last = cause;
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    let explain = async {
        sleep(EXPLAIN_AFTER).await;
        errln!(
            "Waiting until {node} has delivered its writes to eventual keyspaces. `kvctl status` shows what is left."
        );
        std::future::pending().await
    };
    let (code, why) = tokio::select! {
        refusal = poll => return Ok(refusal),
        never = explain => never,
        () = sleep(timeout.unwrap_or_default()), if timeout.is_some() => (EXIT_UNFINISHED, "the wait timed out"),
        _ = tokio::signal::ctrl_c() => (EXIT_INTERRUPTED, "stopped waiting"),
    };
    errln!("kvctl: {why}; {node} may still hold undelivered writes, so keep it running and repeat the command");
    Err(ExitCode::from(code))
}
