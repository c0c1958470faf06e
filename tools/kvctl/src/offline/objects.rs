//! Describes the log entries and the records of eventual replicas and of hints (`storage/FORMAT.md` §7).

use bytes::Bytes;
use ringkv_wire::eventual::log::{Change, Changes, OBJECTS};
use ringkv_wire::eventual::object::{Object, ObjectKey};
use serde_json::{Value, json};

use super::tables::{Record, display_key};

/// Returns the object key that `bytes` encode. The key's hash must match, which no other kind of key is likely to do.
fn object_key(bytes: &Bytes) -> Option<ObjectKey> {
    ObjectKey::from_bytes(bytes.clone()).ok().filter(|key| *key == ObjectKey::new(key.keyspace(), key.key()))
}

/// Formats an object key as `keyspace:key`, and any other key, such as that of a hint, as it is stored.
fn display(bytes: &Bytes) -> String {
    object_key(bytes).map_or_else(|| display_key((OBJECTS, bytes)), |key| display_key((key.keyspace(), key.key())))
}

/// Returns the fields of a WAL entry whose body is a [`Changes`].
pub fn entry_details(body: &Bytes) -> Value {
    let Changes { state, changes } = match Changes::decode(body.clone()) {
        Ok(changes) => changes,
        Err(error) => return json!({ "entry": "objects", "bytes": body.len(), "error": error.to_string() }),
    };
    let count = |counts: fn(&&Change) -> bool| changes.iter().filter(counts).count();
    json!({
        "entry": "objects", "bytes": body.len(), "actor": state.actor.to_string(), "phase": state.phase,
        "seen": state.seen.to_string(), "objects_after": state.objects,
        "puts": count(|change| change.value.is_some() && !change.is_tombstone),
        "tombstones": count(|change| change.is_tombstone), "removals": count(|change| change.value.is_none()),
        "first_key": changes.first().map(|change| display(&change.key)),
    })
}

/// Returns the key, type, version vector and item count of a table record that holds an object.
pub fn record_details(record: &Record) -> Option<Value> {
    let key = object_key(&record.key).filter(|_| record.keyspace == OBJECTS)?;
    let object = Object::decode(record.value.clone()?).ok()?;
    Some(json!({
        "key": display(key.as_bytes()), "resolve": object.resolve, "version_vector": object.clock.to_string(),
        "items": object.items.len(), "is_tombstone": object.is_tombstone(),
    }))
}
