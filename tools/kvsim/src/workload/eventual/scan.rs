//! Scans of eventual keyspaces, which drive the client's [`EventualScan`].
//!
//! A scan counts as one read of each key, from the start of the scan to the merge of the key's page. Each of them must
//! pass the checks of a get, also if the page lacks the key. The rows must then be the live values of those reads.

use super::EventualKey;
use crate::checker::Checker;
use crate::checker::eventual::PendingEventual;
use crate::world::rng::SimRng;
use bytes::Bytes;
use ringkv_session::scan::{EventualScan, EventualStep, MergedPage, Row, ScanSpec};
use ringkv_session::{Call, Command, Completion, EventualCall, EventualOp, EventualReply, KeyRange, PageRead};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::object::{Object, ObjectKey};
use ringkv_wire::ids::ShardId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A scan is abandoned after this many failed reads.
const FAILURES_MAX: usize = 2;

pub(super) fn random_spec(rng: &SimRng) -> ScanSpec {
    let ranges = [KeyRange::all(), KeyRange::prefix("k"), KeyRange::prefix("k1"), KeyRange::new("k1", "k3")];
    ScanSpec {
        page_size: *rng.pick(&[1, 3, 1_000]),
        limit: if rng.ratio(1, 4) { rng.below(6) } else { u64::MAX },
        keys_only: rng.ratio(1, 4),
        ..ScanSpec::new(rng.pick(&ranges).clone())
    }
}

/// The read of one key in a scan.
struct KeyRead {
    shard: ShardId,
    call: PendingEventual,
    /// The rows that the scan must return, once a page has covered the key.
    rows: Option<Vec<Row>>,
}

impl EventualKey {
    /// Scans the keyspace with this handle's options, and checks the keys `k0` to before `k{keys}`. Returns their rows,
    /// or `None` if the scan was abandoned.
    pub async fn scan(&self, keys: u64, mut spec: ScanSpec, rng: &SimRng) -> Option<Vec<Row>> {
        let checker = self.caller.history.checker();
        let keyspace = self.keyspace;
        let map = checker.newest_map();
        let begin = |key: Bytes| {
            let get = EventualCall::new(keyspace, key.clone(), EventualOp::Get);
            let get = Command::Eventual(Box::new(EventualCall { quorum: self.read_quorum, ..get }));
            let shard = map.shard_of(keyspace, &key)?.id;
            let call = checker.begin_eventual_call(&Call::new(get))?;
            Some((ObjectKey::new(keyspace, &key), KeyRead { shard, call, rows: None }))
        };
        let names = (0..keys).map(|n| Bytes::from(format!("k{n}"))).filter(|key| spec.range.contains(key));
        let mut reads: BTreeMap<_, _> = names.map(begin).collect::<Option<_>>()?;
        let mut scan = EventualScan::new(&map, keyspace, spec.clone()).ok()?;
        let mut rows = Vec::new();
        let mut failures = 0;
        let mut stores = BTreeSet::new();
        while failures < FAILURES_MAX {
            match scan.step() {
                EventualStep::Read(mut read) => {
                    // The pages of the owners thus end at different keys.
                    read.request.limit = (*rng.pick(&[0, 0, 1, 4])).try_into().ok().or(read.request.limit);
                    let Ok(reply) = self.call(EventualOp::Scan(read.clone()), self.read_quorum).await else {
                        failures += 1;
                        continue;
                    };
                    stores.insert(reply.store);
                    if let Some(page) = scan.on_reply(reply.clone()).expect("a store must send a valid page") {
                        // The scan discards the pages that precede a failed read, so only R of them are promised.
                        let copies = reply.quorum.min(std::mem::take(&mut stores).len() as u8);
                        let reply = EventualReply { copies, now_ms: page.now_ms, page: None, ..reply };
                        end_reads(checker, &mut reads, (&read, &page, &reply), spec.keys_only);
                    }
                }
                EventualStep::Page(Some(page)) => {
                    spec.limit -= page.key_count() as u64;
                    spec.resume = page.resume_token();
                    rows.extend(page.rows);
                    if spec.resume.is_some() && rng.ratio(1, 4) {
                        scan = EventualScan::new(&map, keyspace, spec.clone()).expect("the token must be valid");
                    }
                }
                EventualStep::Page(None) => break,
            }
        }
        if failures < FAILURES_MAX && spec.limit > 0 {
            checker.count("eventual_scans_completed");
        } else {
            let last = rows.last().map(|row| ObjectKey::new(keyspace, &row.key));
            reads.retain(|key, _| Some(key) <= last.as_ref());
        }
        rows.retain(|row| !spec.range.contains(&row.key) || reads.contains_key(&ObjectKey::new(keyspace, &row.key)));
        let expected = reads.into_values().map(|read| read.rows).collect::<Option<Vec<_>>>().map(|all| all.concat());
        if expected.as_ref() != Some(&rows) {
            checker.report_violation(format!("Eventual scan: {spec:?} returns {rows:?} instead of {expected:?}"));
        }
        (failures < FAILURES_MAX).then_some(rows)
    }
}

/// Checks the reads of the keys that `page` covers, and records their rows.
fn end_reads(
    checker: &Checker,
    reads: &mut BTreeMap<ObjectKey, KeyRead>,
    (asked, page, reply): (&PageRead, &MergedPage, &EventualReply),
    keys_only: bool,
) {
    let covered = KeyRange { start: asked.request.start.clone(), end: page.next.clone() };
    for (key, read) in reads.iter_mut().filter(|(key, it)| it.shard == asked.shard && covered.contains(key.as_bytes()))
    {
        let object = page.objects.iter().find(|(other, _)| other == key).map(|(_, object)| object.clone());
        read.rows = Some(object.as_ref().and_then(|it| rows_of(key, it, page.now_ms, keys_only)).unwrap_or_default());
        let reply = Box::new(EventualReply { object, ..reply.clone() });
        checker.end_eventual_call(&read.call, &Completion::Eventual(Ok(reply)));
    }
}

fn rows_of(key: &ObjectKey, object: &Object, now_ms: u64, keys_only: bool) -> Option<Vec<Row>> {
    let last = object.items.iter().max_by_key(|item| (item.timestamp, item.dot))?;
    let ttl = last.expiry_ms.map(|ms| Duration::from_millis(ms.get().saturating_sub(now_ms)));
    let value = last.value.clone().filter(|_| ttl != Some(Duration::ZERO))?;
    let values = match object.resolve {
        _ if keys_only => vec![Bytes::new()],
        Resolve::Lww => vec![value],
        Resolve::Counter => vec![object.sum().to_string().into()],
        Resolve::Siblings | Resolve::Set => object.values(),
    };
    Some(values.into_iter().map(|value| Row { key: key.key().to_vec().into(), value, version: 0, ttl }).collect())
}
