//! Flaws in the replies to scans, watches and lock waiters, and in read snapshots.

use bytes::Bytes;
use kvsim::world::flaw::Flaw;
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::lock::{LockRequest, QueueReply};
use ringkv_wire::msg::pin::{PinRequest, PinStep, PinnedScan};
use ringkv_wire::msg::query::{Query, QueryKind, QueryReply, QueryRequest};
use ringkv_wire::msg::scan::{ScanReply, ScanRequest};
use ringkv_wire::msg::watch::{Change, Changes, PollReply, PollRequest};
use ringkv_wire::ring::topology::WatchSetting;
use ringkv_wire::status::Status;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// An edit of the payload of successful replies.
#[derive(Clone, Copy)]
pub enum Edit {
    /// Edits a scan page.
    Page(fn(&ScanRequest, &mut ScanReply)),
    /// Edits the reply to a poll.
    Poll(fn(&PollRequest, &mut PollReply)),
    /// Edits the reply to a lock waiter.
    Lock(fn(&LockRequest, &mut QueueReply)),
}

/// Applies an [`Edit`] to the replies of its kind.
pub struct EditsQueries {
    edit: Edit,
    /// The queries without a reply, by request ID and shard. Clients can use the same ID, and then no reply is edited.
    open: RefCell<BTreeMap<(u64, ShardId), Option<Query>>>,
}

impl EditsQueries {
    pub fn new(edit: Edit) -> EditsQueries {
        EditsQueries { edit, open: RefCell::default() }
    }
}

impl Flaw for EditsQueries {
    fn on_request(&self, request: &mut Message) {
        if request.kind == Kind::Query {
            let query = QueryRequest::decode(request.body.clone()).expect("the client must send a valid query").query;
            let mut open = self.open.borrow_mut();
            open.entry((request.id, query.shard)).and_modify(|other| *other = None).or_insert(Some(query));
        }
    }

    fn on_reply(&self, message: &mut Message) {
        if message.kind != Kind::QueryReply {
            return;
        }
        let QueryReply { header, payload } = QueryReply::decode(message.body.clone()).expect("a valid reply");
        let query = self.open.borrow_mut().remove(&(message.id, header.shard)).flatten();
        let Some(query) = query.filter(|_| header.status == Status::Ok) else { return };
        let mut body = message.body[..message.body.len() - payload.len()].to_vec();
        match (self.edit, query.kind) {
            (Edit::Page(edit), QueryKind::Scan) => {
                let mut page = ScanReply::decode(payload).expect("the store must send a valid page");
                edit(&ScanRequest::decode(query.payload).expect("the client must send a valid scan"), &mut page);
                body.extend(page.encode());
            }
            (Edit::Poll(edit), QueryKind::Watch) => {
                let mut reply = PollReply::decode(payload).expect("the store must send a valid reply to a poll");
                edit(&PollRequest::decode(query.payload).expect("the client must send a valid poll"), &mut reply);
                reply.encode(&mut body);
            }
            (Edit::Lock(edit), QueryKind::Lock) => {
                let mut reply = QueueReply::decode(payload).expect("the store must send a valid reply to a waiter");
                edit(&LockRequest::decode(query.payload).expect("the client must send a valid request"), &mut reply);
                body.extend(reply.encode());
            }
            _ => return,
        }
        message.body = Bytes::from(body);
    }
}

/// Edits `message` if it is a query of `kind`.
pub fn edit_query(message: &mut Message, kind: QueryKind, edit: impl FnOnce(&mut Query)) {
    if message.kind == Kind::Query
        && let Ok(mut request) = QueryRequest::decode(message.body.clone())
        && request.query.kind == kind
    {
        edit(&mut request.query);
        let mut body = Vec::new();
        request.encode(&mut body);
        message.body = body.into();
    }
}

/// Confirms a cut although the log has gone on, by answering the request to resume as a repeated hold.
pub struct IgnoresExpiredHolds;

impl Flaw for IgnoresExpiredHolds {
    fn on_request(&self, message: &mut Message) {
        edit_query(message, QueryKind::Pin, |query| {
            if let Ok(PinRequest { id, step: PinStep::Resume }) = PinRequest::decode(query.payload.clone()) {
                query.payload = PinRequest { id, step: PinStep::Hold }.encode();
            }
        });
    }
}

/// Serves the pages of a pin from the replica's current state.
pub struct ReadsLiveData;

impl Flaw for ReadsLiveData {
    fn on_request(&self, message: &mut Message) {
        edit_query(message, QueryKind::PinnedScan, |query| {
            let scan = PinnedScan::decode(query.payload.clone()).expect("the client must send a valid scan");
            query.kind = QueryKind::Scan;
            query.payload = scan.request.encode();
        });
    }
}

/// Removes the second row of a page.
pub fn drop_row(_: &ScanRequest, page: &mut ScanReply) {
    if page.rows.len() > 1 {
        page.rows.remove(1);
    }
}

/// Removes the highest key from a descending page, as if the store had started one key too low.
pub fn drop_highest_row(request: &ScanRequest, page: &mut ScanReply) {
    if request.reverse && !page.rows.is_empty() {
        page.rows.remove(0);
    }
}

/// Makes the next ascending page start after the first key that this one has not examined.
pub fn move_resume_key(request: &ScanRequest, page: &mut ScanReply) {
    if let Some(next) = page.next.as_mut().filter(|_| !request.reverse) {
        next.key = [&next.key[..], &[0]].concat().into();
    }
}

/// Removes the writes of the last operation from a reply that also has an earlier one.
pub fn drop_record(_: &PollRequest, reply: &mut PollReply) {
    let PollReply::Changes(Changes { encoded, .. }) = reply else { return };
    let mut rest = &encoded[..];
    let mut last_version = 0;
    let mut kept_bytes = 0;
    while !rest.is_empty() {
        let offset = encoded.len() - rest.len();
        let change = Change::decode(&mut rest).expect("the store must send valid changes");
        change.take_value(&mut rest).expect("the store must send whole values");
        if std::mem::replace(&mut last_version, change.version) != change.version {
            kept_bytes = if change.is_expiry { 0 } else { offset };
        }
    }
    if kept_bytes > 0 {
        encoded.truncate(kept_bytes);
    }
}

/// Answers `Compacted` with no changes, and moves the position on by `RECORDS`.
pub fn hide_compacted<const RECORDS: u64>(request: &PollRequest, reply: &mut PollReply) {
    if *reply == PollReply::Compacted {
        let setting = WatchSetting { since_epoch: request.since_epoch, retention_ms: 1_000 };
        let next = request.from + RECORDS;
        *reply = PollReply::Changes(Changes { setting, next, is_partial: false, encoded: Bytes::new() });
    }
}

/// Answers `Compacted` instead of the changes from record 20 on, as if the store had lost that record.
pub fn lose_record(request: &PollRequest, reply: &mut PollReply) {
    let PollReply::Changes(Changes { next, .. }) = *reply else { return };
    if request.since_epoch > 0 && (request.from..next).contains(&20) {
        *reply = PollReply::Compacted;
    }
}

/// Edits the changes of a reply, and removes those for which `keep` returns false.
fn retain_changes(reply: &mut PollReply, keep: fn(&mut Change<'_>) -> bool) {
    let PollReply::Changes(Changes { encoded, .. }) = reply else { return };
    let mut rest = &encoded[..];
    let mut kept = Vec::new();
    while let Ok(mut change) = Change::decode(&mut rest) {
        let value = change.take_value(&mut rest).expect("the store must send whole values");
        if keep(&mut change) {
            change.encode(&mut kept);
            kept.extend(value.unwrap_or_default());
        }
    }
    *encoded = kept.into();
}

/// Removes all expiries.
pub fn drop_expiries(_: &PollRequest, reply: &mut PollReply) {
    retain_changes(reply, |change| !change.is_expiry);
}

/// Reports 2 s for each TTL that has ended.
pub fn restart_ended_ttls(_: &PollRequest, reply: &mut PollReply) {
    retain_changes(reply, |change| {
        change.ttl_ms = change.ttl_ms.map(|ttl_ms| if ttl_ms == 0 { 2_000 } else { ttl_ms });
        true
    });
}

/// Reports half of each TTL.
pub fn halve_ttls(_: &PollRequest, reply: &mut PollReply) {
    retain_changes(reply, |change| {
        change.ttl_ms = change.ttl_ms.map(|ttl_ms| ttl_ms / 2);
        true
    });
}
