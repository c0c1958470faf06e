//! Tests that a failed call names the addresses that it tried, and the last reason for each.

use crate::world::*;
use ringkv_session::{Actions, Command, Completion, ConnectionError, HandshakeStatus, Status, StoreId};
use ringkv_wire::hello::Hello;
use ringkv_wire::msg::client::StatusRequest;

/// Submits `command`, answers every dial with `answer` until the call fails, and returns the message.
fn message(mut w: World, command: Command, answer: &ConnectionError) -> String {
    w.disconnect_where(|_| true);
    w.submit(command);
    let mut actions = Actions::default();
    while actions.done.is_empty() {
        w.session.poll(w.now, 1, &mut actions);
        for (key, _, hello) in actions.connect.drain(..) {
            match answer {
                ConnectionError::Rejected(status) => w.session.opened(w.now, key, &Hello { status: *status, ..hello }),
                ConnectionError::TimedOut => {}
                error => w.session.failed(w.now, key, error.clone()),
            }
        }
        w.now.boot_ns = w.session.next_deadline_ns().max(w.now.boot_ns);
    }
    match actions.done.remove(0).1 {
        Completion::Map(Err(error)) | Completion::Write(Err(error)) | Completion::Status(Err(error)) => {
            error.to_string()
        }
        other => panic!("the call must fail: {other:?}"),
    }
}

#[test]
fn connection_errors_are_reported_with_their_address() {
    for (answer, reason) in [
        (ConnectionError::Io("Connection refused".into()), "Connection refused"),
        (ConnectionError::Unresolved("cannot resolve the name".into()), "cannot resolve the name"),
        (ConnectionError::TimedOut, "timed out"),
        (ConnectionError::Rejected(HandshakeStatus::Busy), "the node has too many clients"),
        (ConnectionError::Rejected(HandshakeStatus::WrongCluster), "the node belongs to another cluster"),
        (ConnectionError::Rejected(HandshakeStatus::Starting), "the node is still starting"),
    ] {
        for (world, command) in [
            (World::new(|_| {}), Command::Map),
            (World::ready(), Command::RefreshMap { min_epoch: 0 }),
            (World::ready(), Command::Put { keyspace: KEYSPACE, key: bytes("key"), value: bytes("1") }),
            (World::ready(), Command::Status { store: StoreId::new(2, 1), request: StatusRequest::Report }),
        ] {
            let text = message(world, command, &answer);
            assert!(text.contains(&format!("db2:7000: {reason}")), "{text}");
        }
    }
}

#[test]
fn refusal_is_reported_although_the_deadline_cuts_the_next_attempt_short() {
    for (status, reason) in [(Status::DiskFull, "disk full"), (Status::Busy, "busy"), (Status::NotLeader, "no leader")]
    {
        let mut w = World::ready_with(|config| config.call_timeout_ms = 500);
        let call = w.put("key", "1");
        let request = w.poll_request();
        w.reject(&request, status, None);
        w.advance_ms(501);
        let address = format!("at db{}:7000", w.next_request().store.node.0);
        let text = w.write_result(call).expect_err("no store has accepted the write").to_string();
        assert!(text.contains(reason) && text.contains(&address), "{text}");
    }
}

#[test]
fn leader_that_only_its_followers_reach_is_named() {
    for is_followed in [true, false] {
        let mut w = World::ready_with(|config| config.call_timeout_ms = 500);
        let leader = w.leader("key");
        w.down.insert(leader);
        w.disconnect_where(|store| store == leader);
        let call = w.put("key", "1");
        for _ in 0..60 {
            w.poll();
            w.advance_ms(10);
            while let Some(request) = w.requests.pop_front() {
                w.reject(&request, Status::NotLeader, is_followed.then_some(leader));
            }
        }
        let text = w.write_result(call).unwrap_err().to_string();
        assert_eq!(
            text.contains(&format!("still follow the leader at db{}:7000", leader.node.0)),
            is_followed,
            "{text}"
        );
    }
}
