//! Tests of a session whose client ID is also used by a copy of it.

use crate::world::*;
use ringkv_session::{Outcome, Status};

#[test]
fn refused_write_is_sent_again_under_a_new_identity() {
    for status in [Status::IdentityConflict, Status::StaleSequence] {
        let mut w = World::ready();
        let calls = [w.put("key", "1"), w.put("key", "2"), w.put("key", "3")];
        let request = w.poll_request();
        w.reply_write(&request, &[status, Status::Ok, status]);
        let request = w.request_after_ms(200);
        let ops = request.write().1;
        assert_ne!(ops.client, CLIENT);
        assert!(ops.ops.iter().map(|op| &op.value).eq([&bytes("1"), &bytes("3")]));
        w.reply_write(&request, &[Status::Ok, Status::Ok]);
        w.poll();
        assert!(calls.iter().all(|&call| w.write_result(call).is_ok()));
        assert_eq!(w.session.stats().new_identities, 1);
    }
}

#[test]
fn write_that_may_be_applied_is_never_sent_under_a_new_identity() {
    let mut w = World::ready();
    let [queued, refused, in_flight, busy] = ["1", "2", "3", "4"].map(|value| {
        let call = w.put("key", value);
        w.poll();
        (call, w.next_request())
    });
    w.reply_write(&queued.1, &[Status::Unknown]);
    w.reply_write(&refused.1, &[Status::IdentityConflict]);
    w.advance_ms(200);
    // The refused write now has a new token. The late replies must neither overtake it nor change the ID again.
    let resent = w.next_request();
    w.reply_write(&resent, &[Status::Busy]);
    w.reply_write(&in_flight.1, &[Status::Unknown]);
    w.reply_write(&busy.1, &[Status::StaleSequence]);
    let last = w.request_after_ms(200);
    let ops = last.write().1;
    assert!(ops.ops.iter().map(|op| &op.value).eq([&bytes("2"), &bytes("4")]));
    assert_eq!((ops.client, &ops.ops[0]), (resent.write().1.client, &resent.write().1.ops[0]));
    for (call, _) in [queued, in_flight] {
        assert_eq!(w.write_result(call).map_err(|error| error.outcome()), Err(Outcome::Unknown));
    }
}
