//! Flaws in two-phase commit. Each test runs the script of one interleaving, and all stores of a script share one flaw.

use crate::canaries::api::queries::edit_query;
use crate::transactions::{OTHER, interleavings as script};
use bytes::Bytes;
use kvsim::world::flaw::Flaw;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::client::{ReadLevel, ReadRequest, decode_write_reply};
use ringkv_wire::msg::query::{QueryKind, QueryRequest};
use ringkv_wire::status::Status;
use ringkv_wire::transaction::peer::{Body, Message, Vote};
use ringkv_wire::transaction::validation::{Observation, decode_request, encode_request};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

const ABORT: Body = Body::Resolve { commit_index: 0 };

/// Edits each message of a transaction, and returns whether to deliver it.
struct Edits<F>(RefCell<F>);

impl<F: FnMut(StoreId, &mut Message) -> bool> Flaw for Edits<F> {
    fn on_transaction(&self, from: StoreId, message: &mut Message) -> bool {
        self.0.borrow_mut()(from, message)
    }
}

fn edits(mut edit: impl FnMut(StoreId, &mut Body) + 'static) -> Rc<dyn Flaw> {
    Rc::new(Edits(RefCell::new(move |from, message: &mut Message| {
        edit(from, &mut message.body);
        true
    })))
}

/// Replaces the 50th message that `is_match` selects, which is about 5 s into a cut.
fn after_a_timeout(is_match: fn(&Body) -> bool, replacement: Body) -> Rc<dyn Flaw> {
    let mut count = 0;
    edits(move |_, body| {
        count += u32::from(is_match(body));
        if count == 50 && is_match(body) {
            *body = replacement.clone();
        }
    })
}

/// Frees the locks of a committed part until a plain write has succeeded, and then applies the part's writes.
#[derive(Default)]
struct ForgetsLocks {
    prepare: RefCell<Option<Body>>,
    has_written: Cell<bool>,
    new_index: Cell<Option<u64>>,
}

impl Flaw for ForgetsLocks {
    fn on_transaction(&self, _: StoreId, message: &mut Message) -> bool {
        match &message.body {
            Body::Prepare { .. } => _ = self.prepare.replace(Some(message.body.clone())),
            Body::Vote(Vote::Evaluated(result)) if self.has_written.get() => self.new_index.set(Some(result.index)),
            Body::Resolve { .. } => {
                let resolve = self.new_index.get().map(|commit_index| Body::Resolve { commit_index });
                message.body =
                    resolve.or(self.prepare.borrow().clone().filter(|_| self.has_written.get())).unwrap_or(ABORT);
            }
            _ => {}
        }
        true
    }

    fn on_reply(&self, reply: &mut frame::Message) {
        if reply.kind == Kind::WriteReply && self.prepare.borrow().is_some() {
            let parts = decode_write_reply(reply.body.clone()).expect("the store must send a valid reply");
            let is_written = parts.iter().flat_map(|(_, results)| results).any(|result| result.status == Status::Ok);
            self.has_written.set(self.has_written.get() || is_written);
        }
    }
}

/// Discards each part that another store coordinates, and acknowledges its commit all the same.
pub struct DiscardsCommittedParts;

impl Flaw for DiscardsCommittedParts {
    fn on_transaction(&self, _: StoreId, message: &mut Message) -> bool {
        if matches!(message.body, Body::Resolve { .. }) {
            message.body = ABORT;
        }
        true
    }
}

/// Serves gets and pages at the level that ignores locks.
struct ReadsIgnoreLocks;

impl Flaw for ReadsIgnoreLocks {
    fn on_request(&self, request: &mut frame::Message) {
        let level = ReadLevel::Any;
        let mut body = Vec::new();
        match request.kind {
            Kind::Read => {
                let parts = ReadRequest::decode_all(request.body.clone()).expect("the client must send a valid read");
                parts.into_iter().for_each(|part| ReadRequest { level, ..part }.encode(&mut body));
            }
            Kind::Query => {
                let query = QueryRequest::decode(request.body.clone()).expect("the client must send a valid query");
                QueryRequest { level, ..query }.encode(&mut body);
            }
            _ => return,
        }
        request.body = Bytes::from(body);
    }
}

/// Confirms each key that is absent now, like a replica that knows of no removal.
struct ForgetsRemovals;

impl Flaw for ForgetsRemovals {
    fn on_request(&self, request: &mut frame::Message) {
        edit_query(request, QueryKind::Validate, |query| {
            let mut keys = decode_request(query.payload.clone()).expect("the client must send valid keys");
            for (_, observation) in &mut keys {
                if let Observation::AbsentAt(index) = observation {
                    *index = u64::MAX;
                }
            }
            query.payload = encode_request(&keys);
        });
    }
}

#[test]
#[should_panic(expected = "although no part locks")]
fn abort_presumed_by_a_leader_with_an_unapplied_log() {
    script::inquire_before_the_decision_is_applied(edits(|from, body| {
        if *body == (Body::Redirect { leader: Some(from) }) {
            *body = ABORT;
        }
    }));
}

#[test]
#[should_panic(expected = "discards a part that has committed")]
fn part_unlocked_after_a_timeout() {
    script::cut_off_after_the_vote(after_a_timeout(|body| matches!(body, Body::Resolve { .. }), ABORT), 30_000);
}

#[test]
#[should_panic(expected = "loses its commit record before")]
fn record_dropped_after_a_timeout() {
    script::cut_off_after_the_vote(after_a_timeout(|body| *body == Body::Inquire, Body::Resolved), 30_000);
}

#[test]
#[should_panic(expected = "applies a part that has not committed")]
fn index_of_the_prepare_ignored() {
    let mut newest = 0;
    script::repeat_a_prepare_after_its_resolve(edits(move |_, body| match body {
        Body::Vote(Vote::Evaluated(result)) => newest = result.index,
        Body::Resolve { commit_index } => *commit_index = newest,
        _ => {}
    }));
}

#[test]
#[should_panic(expected = "discards a part that has committed")]
fn locks_forgotten_by_a_new_leader() {
    script::put_at_a_new_leader(Rc::new(ForgetsLocks::default()));
}

#[test]
#[should_panic(expected = "had at no index")]
fn get_ignores_an_unapplied_prepare() {
    script::get_at_a_new_leader(Rc::new(ReadsIgnoreLocks));
}

#[test]
#[should_panic(expected = "the row has vanished")]
#[ignore = "run by .ci/slow"]
fn queued_page_ignores_a_lock() {
    script::renew_the_row_of_a_queued_page(Rc::new(ReadsIgnoreLocks));
}

#[test]
#[should_panic(expected = "had expired by its last lock")]
fn expiry_check_always_passes() {
    script::expire_a_lease_between_the_prepares(edits(|_, body| {
        if let Body::ExpiryChecked { has_expired } = body {
            *has_expired = false;
        }
    }));
}

#[test]
#[should_panic(expected = "a range had other rows")]
fn range_compared_by_its_count() {
    let mut first = None;
    let bug = edits(move |_, body| {
        if let Body::Vote(Vote::Evaluated(result)) = body
            && first.get_or_insert(result.ranges[0]).count == result.ranges[0].count
        {
            result.ranges = Vec::from_iter(first);
        }
    });
    script::insert_a_phantom(bug, true);
}

#[test]
#[should_panic(expected = "a range had other rows")]
fn range_ended_at_the_last_row_of_its_shard() {
    let bug = edits(|_, body| {
        if let Body::Prepare { part, .. } = body {
            part.ranges[0].range.end = Some(script::AFTER_LAST_ROW.into());
        }
    });
    script::insert_a_phantom(bug, false);
}

#[test]
#[should_panic(expected = "torn read")]
#[ignore = "run by .ci/slow"]
fn removals_lost_in_a_snapshot_transfer() {
    script::skip_the_life_of_a_key(Rc::new(ForgetsRemovals));
}

/// The coordinator takes one child as acknowledged, without telling it of the commit.
#[test]
#[should_panic(expected = "loses its commit record before")]
fn record_dropped_before_the_second_child_has_resolved() {
    let mut skipped = None;
    let mut acknowledges = false;
    script::split_both_shards_before_the_resolve(Rc::new(Edits(RefCell::new(move |_, message: &mut Message| {
        if message.body == Body::Inquire
            && message.from != OTHER
            && *skipped.get_or_insert(message.from) == message.from
        {
            acknowledges = !acknowledges;
            message.body = if acknowledges { Body::Resolved } else { Body::Inquire };
        }
        Some(message.to) != skipped || message.body == ABORT
    }))));
}
