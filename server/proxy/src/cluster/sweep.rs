//! The commands on a whole database: `SCAN`, `KEYS`, `DBSIZE`, `FLUSHDB` and `FLUSHALL`.
//!
//! Each is a scan of keys, so its time is linear and it is not atomic.

use super::Caller;
use super::batch::KEYS_PER_CALL_MAX;
use super::cursors::{RESTARTS_MAX, cursor_at};
use super::databases::Database;
use super::failure::Failure;
use super::reader::{Charge, wait_for_room};
use crate::budget::Pressure;
use crate::commands::Sweep;
use crate::commands::glob::Pattern;
use crate::limits::{SMALL_BYTES, WINDOW_BYTES};
use crate::lock;
use crate::resp::write;
use bytes::Bytes;
use futures_util::future::join_all;
use ringkv::{Client, Error, KeyRange, Outcome};

/// Maximum number of keys that one `SCAN` examines.
const SCAN_COUNT_MAX: usize = 100_000;
/// The shared limit on concurrent `SCAN`s, and on the other commands together. The pages that a scan has requested
/// are not charged to the budget.
pub const CONCURRENT_MAX: usize = 16;
const BUSY: &str = "NOTAPPLIED too many other clients are scanning; retry later";
const LOST_CURSOR: &str = "ERR invalid cursor: its key was deleted 8 times while the scan moved between proxies; \
    start again with cursor 0 on one connection";

/// Runs `sweep` and returns its encoded reply.
///
/// # Errors
/// If a call fails, a cursor is lost, or the reply to `KEYS` is too large.
pub async fn run(sweep: &Sweep, caller: Caller<'_>) -> Result<Vec<u8>, Failure> {
    let databases = &caller.cluster.databases;
    let mut out = Vec::new();
    wait_for_room(caller.outbox, true).await;
    let permits = &caller.cluster.coordination.sweeps[usize::from(matches!(sweep, Sweep::Scan { .. }))];
    let permit = permits.acquire(caller.outbox.tenant(), 1);
    let _permit = tokio::time::timeout(caller.cluster.settings.timeout, permit).await.map_err(|_| BUSY)?;
    match sweep {
        Sweep::Scan { cursor, pattern, count, wants_other_type } => {
            let scan = async |db: &Database| scan(caller, db, *cursor, pattern, *count).await;
            let (next, keys) =
                if *wants_other_type { Default::default() } else { databases.with(caller.database, scan).await? };
            write::array(&mut out, 2);
            write::bulk(&mut out, next.to_string().as_bytes());
            keys.write(&mut out);
        }
        Sweep::Keys(pattern) => {
            let range = KeyRange::prefix(pattern.prefix());
            let keys =
                databases.with(caller.database, async |db| list(caller, &db.client, &range, pattern, None).await);
            keys.await?.write(&mut out);
        }
        Sweep::Count => {
            let count = async |db: &Database| Ok(db.client.scan(KeyRange::all()).unordered().count().await?);
            write::integer(&mut out, databases.with(caller.database, count).await? as i64);
        }
        Sweep::Flush => {
            databases.with(caller.database, async |db| flush(std::slice::from_ref(&db.client)).await).await?;
            write::ok(&mut out);
        }
        Sweep::FlushAll => {
            flush(&databases.existing().await?).await?;
            write::ok(&mut out);
        }
    }
    Ok(out)
}

/// Runs one call of `SCAN`, and returns the next cursor with the keys.
async fn scan(
    caller: Caller<'_>,
    database: &Database,
    cursor: u64,
    pattern: &Pattern,
    count: usize,
) -> Result<(u64, KeyList), Failure> {
    let cursors = &caller.cluster.coordination.cursors;
    let mut range = KeyRange::prefix(pattern.prefix());
    let mut restarts = cursor & RESTARTS_MAX;
    if cursor != 0 {
        let cached = lock(cursors).get(database.id, cursor - restarts);
        match if cached.is_some() { cached } else { find_key(database, cursor - restarts, &range).await? } {
            Some(start) => range.start = range.start.max(start),
            // As in Redis, a scan may return a key again, but must not miss one.
            None if restarts < RESTARTS_MAX => restarts += 1,
            None => return Err(LOST_CURSOR.into()),
        }
    }
    if range.is_inverted() {
        return Ok(Default::default());
    }
    let keys = list(caller, &database.client, &range, pattern, Some(SCAN_COUNT_MAX.min(count))).await?;
    Ok((keys.next.as_ref().map_or(0, |key| lock(cursors).insert(database.id, key) + restarts), keys))
}

/// Searches `range` for the key at which `cursor` continues.
async fn find_key(database: &Database, cursor: u64, range: &KeyRange) -> Result<Option<Bytes>, Error> {
    let mut scan = database.client.scan(range.clone()).keys_only().unordered();
    while let Some(page) = scan.next_page().await? {
        if let Some(row) = page.rows.iter().find(|row| cursor_at(database.id, &row.key) == cursor) {
            return Ok(Some(row.key.clone()));
        }
    }
    Ok(None)
}

/// The keys of a reply.
#[derive(Default)]
struct KeyList {
    count: usize,
    /// The keys as bulk strings.
    encoded: Vec<u8>,
    /// The first key that was not examined, if there is one.
    next: Option<Vec<u8>>,
}

impl KeyList {
    fn write(&self, out: &mut Vec<u8>) {
        write::array(out, self.count);
        out.extend_from_slice(&self.encoded);
    }
}

/// Lists the keys in `range` that match `pattern`. With a `limit`, it examines at most that many keys, in key order.
async fn list(
    caller: Caller<'_>,
    client: &Client,
    range: &KeyRange,
    pattern: &Pattern,
    limit: Option<usize>,
) -> Result<KeyList, Failure> {
    let scan = client.scan(range.clone()).keys_only();
    // One further key tells whether the scan is complete.
    let mut scan = match limit {
        Some(limit) => scan.page_size(KEYS_PER_CALL_MAX.min(limit + 1)).limit(limit as u64 + 1),
        None => scan.unordered(),
    };
    let mut keys = KeyList::default();
    let mut examined = 0;
    let mut steps = 0;
    let mut charge = Charge::new(caller.outbox, 0);
    while let Some(page) = scan.next_page().await? {
        for row in &page.rows {
            let is_full = || keys.encoded.len() > SMALL_BYTES && caller.outbox.pressure() >= Pressure::Critical;
            if limit.is_some_and(|limit| examined == limit || keys.encoded.len() > WINDOW_BYTES || is_full()) {
                return Ok(KeyList { next: Some(row.key.to_vec()), ..keys });
            }
            if pattern.matches(&row.key, &mut steps).await {
                keys.count += 1;
                write::bulk(&mut keys.encoded, &row.key);
            }
            examined += 1;
        }
        if keys.encoded.len() > caller.cluster.settings.max_reply_bytes {
            return Err("ERR the keys exceed the proxy's reply size limit; use SCAN".into());
        }
        charge.set(keys.encoded.len());
        // Waiting for memory could deadlock: the first client in the queue may need this command's permit.
        if limit.is_none() && keys.encoded.len() > SMALL_BYTES && caller.outbox.pressure() == Pressure::Full {
            return Err("NOTAPPLIED the proxy has no memory for so many keys now; use SCAN".into());
        }
    }
    Ok(keys)
}

/// Deletes all keys of the keyspaces of `clients`.
async fn flush(clients: &[Client]) -> Result<(), Failure> {
    let mut deleted = 0;
    for client in clients {
        match delete_all(client, &mut deleted).await {
            Err(error) if deleted > 0 => {
                let text =
                    format!("UNKNOWN the command failed after it had deleted {deleted} keys; repeat it: {error}");
                return Err(Failure::Text(text.into()));
            }
            result => result?,
        }
    }
    Ok(())
}

/// Deletes the keys page by page, and counts them in `deleted`. Of a page's errors, it returns the least definite.
async fn delete_all(client: &Client, deleted: &mut usize) -> Result<(), Error> {
    let mut scan = client.scan(KeyRange::all()).keys_only().unordered().page_size(KEYS_PER_CALL_MAX);
    while let Some(page) = scan.next_page().await? {
        let results = join_all(page.rows.iter().map(|row| client.delete(&row.key))).await;
        let mut errors: Vec<Error> = results.into_iter().filter_map(Result::err).collect();
        errors.retain(|error| error.outcome() != Outcome::Applied);
        *deleted += page.rows.len() - errors.len();
        errors.into_iter().max_by_key(|error| error.outcome() == Outcome::Unknown).map_or(Ok(()), Err)?;
    }
    Ok(())
}
