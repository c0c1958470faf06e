//! The inspection of a key in a strong keyspace. The replicas apply one log, so their positions show what they hold.

use ringkv::Client;
use ringkv::internal::{Detail, ErrorExt};
use ringkv_admin::{Admin, Survey};
use ringkv_wire::ids::ShardId;
use serde_json::{Value, json};

use super::{Report, shorten};
use crate::data::kv::value_json;
use crate::output::{move_label, or_dash, table};

/// Reads `key` from its leader, and compares the write's log index with the index that each replica has applied.
pub(super) async fn report(client: &Client, admin: &Admin, shard: ShardId, key: &[u8]) -> anyhow::Result<Report> {
    let read = match client.get(key).await {
        Err(error) if let Some(Detail::KeySize { .. }) = error.detail() => return Err(error.into()),
        read => read,
    };
    let Survey { map, replies, health } = Survey::take(admin).await;
    let written = read.as_ref().ok().and_then(Option::as_ref).map(|v| ringkv_wire::version::index_of(v.version));
    let mut rows = table(["store", "node", "move", "role", "applied index", "has the value", "problem"]);
    let mut objects = Vec::new();
    let mut agree = read.is_ok();
    for replica in health.shards.iter().filter(|health| health.id == shard).flat_map(|health| &health.replicas) {
        let mut hosted = replies.get(&replica.store).into_iter().flatten().flat_map(|store| &store.shards);
        let status = hosted.find(|status| status.shard == shard);
        let role = status.map(|status| &status.role);
        let applied = status.map(|status| status.applied);
        let has_value = applied.zip(written).map(|(applied, written)| applied >= written);
        agree &= replica.problem.is_none() && has_value != Some(false);
        rows.add_row([
            replica.store.to_string(),
            or_dash(map.node(replica.store.node).map(|node| &node.name)),
            or_dash(move_label(replica.role)),
            or_dash(role),
            or_dash(applied),
            or_dash(has_value.map(|has| if has { "yes" } else { "not yet" })),
            or_dash(replica.problem.map(|cause| cause.explain().label)),
        ]);
        objects.push(json!({
            "store": replica.store.to_string(), "move": move_label(replica.role), "role": role, "applied": applied,
            "has_value": has_value, "problem": replica.problem,
        }));
    }
    let (mut json, value) = match &read {
        Ok(Some(value)) => {
            let version = value.version;
            let index = written.unwrap_or_default();
            (value_json(value), format!("The value is {}, with version {version}, at index {index}.", shorten(value)))
        }
        Ok(None) => (json!({ "value": null }), "The key is absent.".to_owned()),
        Err(error) => (json!({ "error": error.to_string() }), format!("The key cannot be read: {error}")),
    };
    json["mode"] = json!("strong");
    json["replicas"] = Value::from(objects);
    let verdict = if agree { "All replicas agree." } else { "Some replicas are behind or down; see `kvctl status`." };
    Ok(Report { agree, json, text: format!("{}\n\n{value}\n{verdict}", rows.trim_fmt()) })
}
