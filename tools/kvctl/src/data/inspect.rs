//! `kvctl inspect`: shows what each replica of a key holds, and whether the replicas agree.

mod strong;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use ringkv::internal::{ClientExt, Detail, ErrorExt, ReplicaObject};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::{Actor, Dot};
use ringkv_wire::eventual::object::{Item, Object};
use ringkv_wire::ids::StoreId;
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};
use serde_json::{Value, json};

use crate::data::kv::KeyArgs;
use crate::output::{bytes_json, escaped, move_label, print_result, table};

/// Exit code if the replicas differ, or one does not answer.
const EXIT_NO_AGREEMENT: u8 = 1;

pub const EXIT_CODES: &str = "\
Exit codes:
  0  all replicas answer and agree, even if the key is absent
  1  the replicas differ, or one does not answer
  2  invalid arguments, or the cluster cannot be reached";

/// The most items of one replica that the table shows.
const ITEMS_MAX: usize = 16;
/// The most bytes of a key or value that the text shows.
const SHOWN_BYTES_MAX: usize = 48;
/// The last second that RFC 3339 can express.
const TIME_MS_MAX: u64 = 253_402_300_799_000;

/// Runs `kvctl inspect`.
pub async fn run(KeyArgs { key, mut target }: KeyArgs) -> anyhow::Result<ExitCode> {
    // A replica that is down must not delay the answer for the long default timeout of a key.
    target.cluster.timeout_ms = Some(target.cluster.timeout().as_millis() as u32);
    let admin = target.cluster.connect().await?;
    let client = target.connect().await?;
    let map = client.map().await?;
    let name = target.name()?;
    let found = map.keyspace(name).and_then(|info| Some((info, map.shard_of(info.id, key.as_bytes())?)));
    let (info, shard) = found.ok_or_else(|| ringkv::Error::from(Detail::NoKeyspace(name.into())))?;
    let (mut report, mode) = match info.eventual {
        Some(setting) => {
            let (replicas, replies) =
                tokio::join!(client.inspect(name, &key), admin.statuses(&map, shard.stores().collect()));
            let hosted = replies.iter().filter_map(|(&store, reply)| Some((store, &reply.as_ref().ok()?.eventual)));
            let actors = hosted.flat_map(|(store, all)| all.replicas.iter().map(move |r| (Actor(r.actor), store)));
            let mut report = View { map: &map, shard, actors: actors.collect(), replicas: replicas? }.report();
            report.json["mode"] = json!("eventual");
            report.json["resolve"] = json!(setting.resolve);
            (report, format!("eventual, {}", setting.resolve))
        }
        None => (strong::report(&client, &admin, shard.id, key.as_bytes()).await?, "strong".to_owned()),
    };
    let json = &mut report.json;
    json["key"] = json!(key.to_string());
    json["keyspace"] = json!(name);
    json["shard"] = json!(shard.id.to_string());
    json["agree"] = json!(report.agree);
    let title = format!("Key {} of keyspace {name} ({mode}), in shard {}", shorten(key.as_bytes()), shard.id);
    print_result(&target.cluster, report.json, format_args!("{title}\n\n{}", report.text));
    Ok(ExitCode::from(if report.agree { 0 } else { EXIT_NO_AGREEMENT }))
}

/// The result of an inspection.
struct Report {
    agree: bool,
    json: Value,
    text: String,
}

/// The answers of the replicas of an eventual key.
struct View<'a> {
    map: &'a ClusterMap,
    shard: &'a ShardInfo,
    /// The stores of the actors that are still running.
    actors: BTreeMap<Actor, StoreId>,
    replicas: Vec<ReplicaObject>,
}

/// Returns the writes that make up a replica's value.
///
/// Replicas purge a tombstone at different times. So a tombstone equals no object, and the clocks may differ.
fn live_items(object: &Option<Object>) -> &[Item] {
    object.as_ref().filter(|object| !object.is_tombstone()).map_or(&[], |object| &object.items)
}

fn state(replica: &ReplicaObject) -> &'static str {
    match &replica.object {
        Ok(None) => "absent",
        Ok(Some(object)) if object.is_tombstone() => "tombstone",
        Ok(Some(_)) => "present",
        Err(error) if error.failure().is_some_and(|f| matches!(f.cause, ringkv_session::Cause::Replied(_))) => "error",
        Err(_) => "unreachable",
    }
}

impl View<'_> {
    fn report(&self) -> Report {
        let answers: Vec<_> = self.replicas.iter().flat_map(|replica| &replica.object).map(live_items).collect();
        let are_equal = answers.windows(2).all(|pair| pair[0] == pair[1]);
        let answered = answers.len();
        let all = self.replicas.len();
        let verdict = match (are_equal, answered) {
            (false, _) => "The replicas differ. Anti-entropy merges them; `kvctl repair` runs it now.".to_owned(),
            (true, _) if answered == all => "All replicas agree.".to_owned(),
            (true, 0 | 1) => format!("Only {answered} of {all} replicas answered; see `kvctl status`."),
            (true, _) => format!("Only {answered} of {all} replicas answered, and those agree; see `kvctl status`."),
        };
        let mut rows = table(["store", "node", "state", "version vector", "dot", "value"]);
        rows.add_rows(self.replicas.iter().flat_map(|replica| self.rows(replica)));
        let errors = self.replicas.iter().filter_map(|r| Some(format!("{}: {}\n", r.store, r.object.as_ref().err()?)));
        let text = format!("{}\n\n{}{verdict}", rows.trim_fmt(), errors.collect::<String>());
        let replicas = Value::from_iter(self.replicas.iter().map(|replica| self.replica_json(replica)));
        Report { agree: are_equal && answered == all, json: json!({ "replicas": replicas }), text }
    }

    fn move_of(&self, store: StoreId) -> Option<&'static str> {
        move_label(self.map.replica_on(self.shard, store)?.role)
    }

    /// Returns one row per item of the replica, and at least one.
    fn rows(&self, replica: &ReplicaObject) -> Vec<Vec<String>> {
        let object = replica.object.as_ref().ok().and_then(Option::as_ref);
        let clock = object.map_or("-".to_owned(), |object| {
            let mut dots: Vec<String> = object.clock.dots().iter().map(|&dot| self.dot_text(dot)).collect();
            dots.sort();
            format!("{{{}}}", dots.join(", "))
        });
        let mut items = Vec::new();
        if let Some(object) = object {
            let shown = object.items.iter().take(ITEMS_MAX);
            items.extend(shown.map(|item| [self.dot_text(item.dot), item_text(object, item)]));
            let more = object.items.len() - items.len();
            items.extend((more > 0).then(|| [String::new(), format!("and {more} more; --json shows all")]));
        }
        if items.is_empty() {
            items.push(["-", "-"].map(str::to_owned));
        }
        let node = self.map.node(replica.store.node).map(|node| node.name.clone()).unwrap_or_default();
        let state =
            state(replica).to_owned() + &self.move_of(replica.store).map_or(String::new(), |m| format!(", {m}"));
        let mut head = [replica.store.to_string(), node, state, clock];
        items.into_iter().map(|item| std::mem::take(&mut head).into_iter().chain(item).collect()).collect()
    }

    fn dot_text(&self, dot: Dot) -> String {
        self.actors.get(&dot.actor).map_or(dot.to_string(), |store| format!("{store}:{}", dot.counter))
    }

    fn dot_json(&self, dot: Dot) -> Value {
        let store = self.actors.get(&dot.actor).map(StoreId::to_string);
        json!({"actor": dot.actor.to_string(), "store": store, "counter": dot.counter})
    }

    fn replica_json(&self, replica: &ReplicaObject) -> Value {
        let object = replica.object.as_ref().ok().and_then(Option::as_ref);
        let clock = object.into_iter().flat_map(|object| object.clock.dots()).map(|&dot| self.dot_json(dot));
        let item_json = |resolve, item: &Item| {
            let mut json = json!({"dot": self.dot_json(item.dot), "value": item.value.as_deref().map(bytes_json)});
            match resolve {
                Resolve::Counter => json["value"] = json!(item.total()),
                Resolve::Lww => json["timestamp_ms"] = json!(timestamp_ms(item)),
                Resolve::Siblings | Resolve::Set => {}
            }
            json
        };
        let items = object.into_iter().flat_map(|o| o.items.iter().map(|item| item_json(o.resolve, item)));
        json!({
            "store": replica.store.to_string(),
            "move": self.move_of(replica.store),
            "state": state(replica),
            "error": replica.object.as_ref().err().map(ToString::to_string),
            "values": object.map_or(Vec::new(), values_json),
            "version_vector": Value::from_iter(clock),
            "items": Value::from_iter(items),
        })
    }
}

/// Returns the values that a read of this object alone would return.
fn values_json(object: &Object) -> Vec<Value> {
    match object.resolve {
        Resolve::Counter => vec![i64::try_from(object.sum()).map_or(json!(object.sum().to_string()), Value::from)],
        _ => object.resolved_values().iter().map(|value| bytes_json(value)).collect(),
    }
}

/// Returns the wall-clock part of an item's hybrid timestamp, in Unix ms.
fn timestamp_ms(item: &Item) -> u64 {
    ringkv_wire::eventual::object::ms_of(item.timestamp)
}

fn item_text(object: &Object, item: &Item) -> String {
    let value = item.value.as_deref().map_or("(deleted)".to_owned(), shorten);
    match object.resolve {
        Resolve::Siblings | Resolve::Set => value,
        Resolve::Counter => format!("{:+}", item.total()),
        Resolve::Lww => {
            let time =
                |ms: u64| humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms.min(TIME_MS_MAX)));
            let until = item.expiry_ms.map(|ms| format!(" until {}", time(ms.get()))).unwrap_or_default();
            let loses = if object.winner() == Some(item) { "" } else { ", loses" };
            format!("{value} at {}{until}{loses}", time(timestamp_ms(item)))
        }
    }
}

/// Returns the start of `bytes` in quotes, and their length if more follows.
fn shorten(bytes: &[u8]) -> String {
    match bytes.split_at_checked(SHOWN_BYTES_MAX) {
        Some((start, [_, ..])) => format!("\"{}\".. ({} bytes)", escaped(start), bytes.len()),
        _ => format!("\"{}\"", escaped(bytes)),
    }
}
