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
/// Fails if a flag belongs to the other mode, or if R or W is not between 1 and N.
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
    Ok(Some(EventualConnector {
        builder: builder.clone(),
        keyspace,
        resolve: setting.resolve,
        read_quorum: args.read_quorum.or(setting.read_quorum).unwrap_or(majority),
        write_quorum: args.write_quorum.or(setting.write_quorum).unwrap_or(majority),
        is_strict: args.strict,
    }))
}

/// Describes the keyspace and the quorums for the report.
pub fn conditions(connector: &EventualConnector) -> [(String, Value); 4] {
    let conditions = [
        ("resolve", Value::from(connector.resolve.to_string())),
        ("read_quorum", connector.read_quorum.into()),
        ("write_quorum", connector.write_quorum.into()),
        ("strict", connector.is_strict.into()),
    ];
    conditions.map(|(name, value)| (name.to_owned(), value))
}
