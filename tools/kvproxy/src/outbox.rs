//! The answers of one client, in the order of its commands, whatever the order in which they come.

use crate::budget::MemoryBudget;
use crate::metrics::Metrics;
use crate::resp::replies::Reply;
use crate::ring::fan_out::Gather;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use tokio::sync::Notify;

/// What a command waits for.
#[derive(Debug)]
enum SlotState {
    /// One answer.
    Waiting,
    /// Nothing more: an earlier command is not answered yet.
    Ready(Bytes),
    /// The answers of several servers.
    Gather(Box<Gather>),
}

/// A command's place in the order of its client's commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplySlot {
    seq: u64,
    /// Which part of the answer, where it has several.
    part: u32,
}

impl ReplySlot {
    /// Part `part` of the same command.
    pub fn with_part(self, part: u32) -> ReplySlot {
        ReplySlot { part, ..self }
    }
}

/// The answers of one client.
#[derive(Debug)]
pub struct Outbox {
    inner: RefCell<Inner>,
    /// Told when there is something to write, or the client is lost.
    pub wake: Notify,
    metrics: Rc<Metrics>,
}

#[derive(Debug)]
struct Inner {
    /// Number of the command of the first slot.
    first_seq: u64,
    slots: VecDeque<SlotState>,
    /// Answers in order, to be written.
    out: Vec<u8>,
    /// Bytes of answers that are not in order yet, or not whole.
    out_of_order_bytes: usize,
    /// Bytes that were taken to be written.
    in_flight_bytes: usize,
    max_bytes: usize,
    budget: Rc<MemoryBudget>,
    /// What `budget` was told.
    charged_bytes: usize,
    /// Too much waits for this client, or the client is gone.
    aborted: bool,
}

impl Outbox {
    /// For a client that may have `most` bytes of answers waiting.
    pub fn new(max_bytes: usize, budget: Rc<MemoryBudget>, metrics: Rc<Metrics>) -> Rc<Outbox> {
        let inner = Inner {
            first_seq: 0,
            slots: VecDeque::new(),
            out: Vec::new(),
            out_of_order_bytes: 0,
            in_flight_bytes: 0,
            max_bytes,
            budget,
            charged_bytes: 0,
            aborted: false,
        };
        Rc::new(Outbox { inner: RefCell::new(inner), wake: Notify::new(), metrics })
    }

    /// A place for the answer of the next command.
    pub fn reserve(&self) -> ReplySlot {
        self.push_slot(SlotState::Waiting)
    }

    /// The same, for an answer in several parts.
    pub fn reserve_gather(&self, gather: Gather) -> ReplySlot {
        self.push_slot(SlotState::Gather(Box::new(gather)))
    }

    fn push_slot(&self, state: SlotState) -> ReplySlot {
        let mut inner = self.inner.borrow_mut();
        inner.slots.push_back(state);
        ReplySlot { seq: inner.first_seq + inner.slots.len() as u64 - 1, part: 0 }
    }

    /// The next command is answered already.
    pub fn push_reply(&self, reply: &[u8]) {
        let slot = self.reserve();
        self.complete(slot, Reply::Complete(reply));
    }

    /// An answer, or a part of one. It is kept until those before it are there.
    pub fn complete(&self, reply_slot: ReplySlot, reply: Reply<'_>) {
        let inner = &mut *self.inner.borrow_mut();
        let Some(at) = reply_slot.seq.checked_sub(inner.first_seq).filter(|_| !inner.aborted) else { return };
        let bytes = match reply {
            Reply::Complete(bytes) => bytes,
            Reply::TooLong => b"-ERR the answer is longer than this proxy takes\r\n",
        };
        let Some(state) = inner.slots.get_mut(at as usize) else { return };
        let combined;
        let bytes = match state {
            SlotState::Ready(_) => return,
            SlotState::Waiting => bytes,
            SlotState::Gather(gather) => {
                let before = gather.buffered_bytes();
                let done = gather.add_part(reply_slot.part as usize, bytes);
                inner.out_of_order_bytes = inner.out_of_order_bytes - before + gather.buffered_bytes();
                let Some(done) = done else {
                    if !inner.update_budget() {
                        self.wake.notify_one();
                    }
                    return;
                };
                combined = done;
                &combined[..]
            }
        };
        self.metrics.record_reply(bytes);
        if at > 0 {
            *state = SlotState::Ready(Bytes::copy_from_slice(bytes));
            inner.out_of_order_bytes += bytes.len();
        } else {
            inner.out.extend_from_slice(bytes);
            inner.slots.pop_front();
            inner.first_seq += 1;
            inner.drain_ready();
            self.wake.notify_one();
        }
        if !inner.update_budget() {
            self.wake.notify_one();
        }
    }

    /// Commands that are not answered.
    pub fn pending(&self) -> usize {
        self.inner.borrow().slots.len()
    }

    /// Too much waits: the client must go.
    pub fn is_aborted(&self) -> bool {
        self.inner.borrow().aborted
    }

    /// The client must go once it has what can be written at once.
    pub fn abort(&self) {
        self.inner.borrow_mut().aborted = true;
    }

    /// The bytes to be written, in exchange for an empty buffer. They are held until the next call.
    pub fn take_output(&self, empty: &mut Vec<u8>) {
        let mut inner = self.inner.borrow_mut();
        std::mem::swap(&mut inner.out, empty);
        inner.in_flight_bytes = empty.len();
        inner.update_budget();
    }

    /// The client is gone: nothing is kept any more.
    pub fn close(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.aborted = true;
        inner.slots.clear();
        inner.out = Vec::new();
        (inner.out_of_order_bytes, inner.in_flight_bytes) = (0, 0);
        inner.update_budget();
    }
}

impl Inner {
    /// Moves what is in order now.
    fn drain_ready(&mut self) {
        while let Some(SlotState::Ready(bytes)) = self.slots.front() {
            self.out.extend_from_slice(bytes);
            self.out_of_order_bytes -= bytes.len();
            self.slots.pop_front();
            self.first_seq += 1;
        }
    }

    /// Tells the budget; false when this client has too much.
    fn update_budget(&mut self) -> bool {
        let bytes = self.out.len() + self.out_of_order_bytes + self.in_flight_bytes;
        let fits = self.budget.update(self.charged_bytes, bytes) && bytes <= self.max_bytes;
        self.charged_bytes = bytes;
        self.aborted |= !fits;
        fits
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.budget.update(self.charged_bytes, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::fan_out::Combine;

    fn outbox(max_bytes: usize, total: usize) -> (Rc<Outbox>, Rc<MemoryBudget>) {
        let budget = MemoryBudget::new(total);
        (Outbox::new(max_bytes, budget.clone(), Rc::default()), budget)
    }

    fn take_text(outbox: &Outbox) -> String {
        let mut out = Vec::new();
        outbox.take_output(&mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn replies_are_sent_in_command_order() {
        let (outbox, budget) = outbox(100, 100);
        let slots = [outbox.reserve(), outbox.reserve(), outbox.reserve()];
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
    fn client_over_its_limit_is_aborted_and_releases_its_budget() {
        let (outbox, budget) = outbox(10, 100);
        outbox.push_reply(&[b'x'; 10]);
        assert!(!outbox.is_aborted());
        outbox.push_reply(b"y");
        assert!(outbox.is_aborted());
        outbox.close();
        outbox.push_reply(b"z");
        assert_eq!((budget.used_bytes(), take_text(&outbox).as_str()), (0, ""));
    }

    #[test]
    fn bytes_count_until_they_are_written() {
        let (outbox, budget) = outbox(10, 100);
        outbox.push_reply(&[b'x'; 6]);
        assert_eq!((take_text(&outbox).len(), budget.used_bytes()), (6, 6));
        outbox.push_reply(&[b'y'; 4]);
        assert!(!outbox.is_aborted());
        assert_eq!((take_text(&outbox).len(), budget.used_bytes()), (4, 4), "the first have left");
        outbox.push_reply(&[b'z'; 7]);
        assert!(outbox.is_aborted());
    }

    #[test]
    fn partial_replies_count_against_the_limit() {
        let (outbox, budget) = outbox(20, 100);
        let gather = || Gather::new(Combine::Elements(vec![vec![0], vec![1]]), 2, false);
        let slots = [outbox.reserve_gather(gather()), outbox.reserve_gather(gather())];
        outbox.complete(slots[0].with_part(1), Reply::Complete(b"*1\r\n:2\r\n"));
        assert_eq!((budget.used_bytes(), outbox.pending()), (8, 2));
        outbox.complete(slots[0].with_part(0), Reply::Complete(b"*1\r\n:1\r\n"));
        assert_eq!((take_text(&outbox).as_str(), take_text(&outbox).as_str()), ("*2\r\n:1\r\n:2\r\n", ""));
        assert_eq!((budget.used_bytes(), outbox.pending()), (0, 1));
        outbox.complete(slots[1].with_part(0), Reply::Complete(b"*1\r\n$100\r\n..............."));
        assert!(outbox.is_aborted(), "more than it may have waits, though nothing is whole");
    }

    #[test]
    fn shared_budget_aborts_the_client_that_exceeds_it() {
        let budget = MemoryBudget::new(15);
        let [one, two] = [0, 1].map(|_| Outbox::new(10, budget.clone(), Rc::default()));
        one.push_reply(&[b'x'; 10]);
        two.push_reply(&[b'x'; 10]);
        assert!(!one.is_aborted() && two.is_aborted());
        drop((one, two));
        assert_eq!(budget.used_bytes(), 0);
    }
}
