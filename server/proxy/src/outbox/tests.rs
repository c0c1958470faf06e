use super::*;
use crate::ring::fan_out::Combine;

fn outbox(max_bytes: usize, total: usize) -> (Rc<Outbox>, Arc<MemoryBudget>) {
    let budget = MemoryBudget::new(total);
    (Outbox::new(1, max_bytes, budget.clone(), Rc::default()), budget)
}

fn take_text(outbox: &Outbox) -> String {
    String::from_utf8(outbox.take_output()).unwrap()
}

#[test]
fn replies_are_sent_in_command_order() {
    let (outbox, budget) = outbox(100, 100);
    let slots = [(); 3].map(|()| outbox.reserve(1));
    outbox.complete(slots[2], Reply::Complete(b"3"));
    outbox.complete(slots[2], Reply::Complete(b"3 again"));
    outbox.complete(slots[1], Reply::Complete(b"2"));
    assert_eq!((take_text(&outbox).as_str(), budget.used_bytes()), ("", 2));
    outbox.complete(slots[0], Reply::Complete(b"1"));
    outbox.push_reply(b"4");
    assert_eq!((take_text(&outbox).as_str(), outbox.pending()), ("1234", 0));
    outbox.complete(slots[1], Reply::Complete(b"again"));
    assert_eq!((take_text(&outbox).as_str(), budget.used_bytes()), ("", 0));
}

#[test]
fn commands_wait_until_the_replies_are_written() {
    let (outbox, budget) = outbox(10, 100);
    outbox.push_reply(&[b'x'; 9]);
    assert!(outbox.accepts_commands());
    outbox.push_reply(b"yy");
    assert_eq!((take_text(&outbox).len(), budget.used_bytes(), outbox.accepts_commands()), (11, 11, false));
    assert_eq!((take_text(&outbox).len(), budget.used_bytes(), outbox.accepts_commands()), (0, 0, true));
}

#[test]
fn short_replies_do_not_open_the_window() {
    let (outbox, _) = outbox(1 << 30, 1 << 30);
    (0..100).for_each(|_| outbox.push_reply(b"+OK\r\n"));
    let reads = std::iter::from_fn(|| outbox.accepts_commands().then(|| outbox.reserve(1)));
    assert_eq!(reads.count(), 4);
}

#[test]
fn oldest_reply_has_room_although_later_ones_fill_the_outbox() {
    let (outbox, _) = outbox(10, 1 << 30);
    let slots = [(); 3].map(|()| outbox.reserve(1));
    outbox.complete(slots[1], Reply::Complete(&vec![b'x'; 3 * WINDOW_BYTES]));
    assert!(outbox.has_room(slots[0]) && !outbox.has_room(slots[2]));
    outbox.complete(slots[0], Reply::Complete(b"1"));
    assert!(!outbox.has_room(slots[2]));
    while !outbox.take_output().is_empty() {}
    assert!(outbox.has_room(slots[2]));
}

#[test]
fn partial_replies_are_charged() {
    let (outbox, budget) = outbox(20, 100);
    let slot = outbox.reserve_gather(Gather::new(Combine::Elements(vec![vec![0], vec![1]]), 2, false), 2);
    outbox.complete(slot.with_part(1), Reply::Complete(b"*1\r\n:2\r\n"));
    assert_eq!((budget.used_bytes(), outbox.pending()), (8, 1));
    outbox.complete(slot.with_part(0), Reply::Complete(b"*1\r\n:1\r\n"));
    assert_eq!((take_text(&outbox).as_str(), take_text(&outbox).as_str()), ("*2\r\n:1\r\n:2\r\n", ""));
    assert_eq!((budget.used_bytes(), outbox.pending()), (0, 0));
}

#[test]
fn commands_of_a_closed_connection_stay_charged_until_the_backend_is_done() {
    let (outbox, budget) = outbox(10, 100);
    outbox.push_reply(b"unread");
    outbox.add_request(30);
    let slot = outbox.reserve(1);
    outbox.close();
    outbox.complete(slot, Reply::Complete(b"late"));
    assert_eq!((budget.used_bytes(), take_text(&outbox).as_str()), (30, ""));
    drop(outbox);
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn clients_alternate_under_critical_pressure() {
    let budget = MemoryBudget::new(100);
    let clients = [1, 2, 3].map(|id| Outbox::new(id, 10, budget.clone(), Rc::default()));
    let may_grow = || clients.each_ref().map(|client| client.may_grow());
    assert_eq!(may_grow(), [true; 3]);
    budget.update(Tenant::UNKNOWN, 0, 80);
    assert_eq!(may_grow(), [true, false, false]);
    clients[0].push_reply(b"done");
    while !clients[0].take_output().is_empty() {}
    assert_eq!(may_grow(), [false, true, false]);
    clients[1].close();
    assert!(!clients[0].may_grow() && clients[2].may_grow());
}

#[test]
fn only_the_oldest_reply_is_encoded_in_place() {
    let (outbox, budget) = outbox(100, 100);
    let slots = [outbox.reserve(0), outbox.reserve(0)];
    assert!(!outbox.try_complete_bulk(slots[1], b"b"));
    outbox.complete(slots[1], Reply::Complete(b":2\r\n"));
    assert!(outbox.try_complete_bulk(slots[0], b"a"));
    assert_eq!((budget.used_bytes(), outbox.pending()), (11, 0));
    assert_eq!(outbox.take_output(), b"$1\r\na\r\n:2\r\n");
}
