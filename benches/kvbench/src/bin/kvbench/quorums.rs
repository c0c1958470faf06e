//! Checks the flags against the mode of the keyspace, and chooses R and W for an eventual one.

use anyhow::ensure;
use kvbench::EventualConnector;
use ringkv::Builder;
use ringkv_wire::ring::topology::ClusterMap;
use serde_json::Value;

use crate::args::Args;

/// Returns the connector for `keyspace`, or `None` if that keyspace is strong.
///
/// # Errors
/// Fails if a flag belongs to the other mode, or if R or W is not between 1 and N or exceeds the number of nodes.
pub fn eventual_connector(
    args: &Args,
    keyspace: String,
    map: &ClusterMap,
    builder: &Builder,
) -> anyhow::Result<Option<EventualConnector>> {
    let eventual = map.keyspace(&keyspace).and_then(|info| {
        let pool = map.pool(info.pool)?;
        Some((info.eventual?, pool.replicas, pool.eventual?.majority()))
    });
    let Some((setting, replicas, majority)) = eventual else {
        ensure!(
            args.read_quorum.is_none() && args.write_quorum.is_none() && !args.strict,
            "keyspace {keyspace} is strong, so -r, -w and --strict do not apply; omit them, or choose an eventual \
             keyspace with --keyspace"
        );
        return Ok(None);
    };
    ensure!(args.read_level.is_none(), "keyspace {keyspace} is eventual, so --read-level does not apply; use -r");
    ensure!(
        args.history.is_none(),
        "keyspace {keyspace} is eventual, so its history would not be linearizable; omit --history and --watch, or \
         use `kvbench audit-load`"
    );
    for (flag, quorum) in [("-r", args.read_quorum), ("-w", args.write_quorum)] {
        ensure!(
            quorum.is_none_or(|quorum| (1..=replicas).contains(&quorum)),
            "{flag} must be between 1 and {replicas}, the replica count of keyspace {keyspace}"
        );
    }
    let read_quorum = args.read_quorum.or(setting.read_quorum).unwrap_or(majority);
    let write_quorum = args.write_quorum.or(setting.write_quorum).unwrap_or(majority);
    check_node_count(read_quorum, write_quorum, map.nodes.len())?;
    Ok(Some(EventualConnector {
        builder: builder.clone(),
        keyspace,
        resolve: setting.resolve,
        read_quorum,
        write_quorum,
        is_strict: args.strict,
    }))
}

/// Refuses quorums that the cluster cannot reach, because the run would measure only timeouts.
fn check_node_count(read_quorum: u8, write_quorum: u8, nodes: usize) -> anyhow::Result<()> {
    let needed = read_quorum.max(write_quorum);
    ensure!(
        usize::from(needed) <= nodes,
        "R = {read_quorum} and W = {write_quorum} need {needed} nodes, but the cluster has {nodes}; set -r and -w to \
         at most {nodes}, or add nodes"
    );
    Ok(())
}

/// Describes the keyspace and the quorums for the report.
pub fn conditions(connector: &EventualConnector) -> [(String, Value); 5] {
    let conditions = [
        ("mode", Value::from("eventual")),
        ("resolve", Value::from(connector.resolve.to_string())),
        ("read_quorum", connector.read_quorum.into()),
        ("write_quorum", connector.write_quorum.into()),
        ("strict", connector.is_strict.into()),
    ];
    conditions.map(|(name, value)| (name.to_owned(), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_above_the_node_count_is_refused() {
        check_node_count(2, 2, 2).unwrap();
        for (read_quorum, write_quorum) in [(1, 2), (2, 1)] {
            let error = check_node_count(read_quorum, write_quorum, 1).unwrap_err().to_string();
            assert!(error.contains("set -r and -w to at most 1"), "{error}");
        }
    }
}
