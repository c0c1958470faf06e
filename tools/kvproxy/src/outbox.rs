//! Per-client reorder buffer for replies.
//!
//! Each command reserves a slot. Backends fill the slots in any order, and replies are released in command order. All
//! buffered bytes count against the client's output limit and the shared memory budget.

use crate::budget::MemoryBudget;
use crate::metrics::Metrics;
use crate::resp::replies::Reply;
use crate::ring::fan_out::Gather;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use tokio::sync::Notify;

/// The state of one command's reply.
#[derive(Debug)]
enum SlotState {
    /// The reply has not arrived.
    Waiting,
    /// The reply is complete, but an earlier command has no reply yet.
    Ready(Bytes),
    /// The command was split across servers, and some partial replies have not arrived.
    Gather(Box<Gather>),
}

/// Identifies the slot that a command's reply belongs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplySlot {
    seq: u64,
    /// Index of the partial reply, for a command that was split across servers.
    part: u32,
}

impl ReplySlot {
    /// Returns the slot for partial reply `part` of the same command.
    pub fn with_part(self, part: u32) -> ReplySlot {
        ReplySlot { part, ..self }
    }
}

/// The reply queue of one client.
#[derive(Debug)]
pub struct Outbox {
    inner: RefCell<Inner>,
    /// Wakes the connection task when there are bytes to write or a memory limit was exceeded.
    pub wake: Notify,
    metrics: Rc<Metrics>,
}

#[derive(Debug)]
struct Inner {
    /// Sequence number of the command at the front of `slots`.
    first_seq: u64,
    slots: VecDeque<SlotState>,
    /// Replies that are ready to be written, in command order.
    out: Vec<u8>,
    /// Bytes held in `slots`: replies that arrived early, and partial replies.
    out_of_order_bytes: usize,
    /// Bytes that the connection task has taken and may still be writing.
    in_flight_bytes: usize,
    max_bytes: usize,
    budget: Rc<MemoryBudget>,
    /// Bytes currently charged to `budget`.
    charged_bytes: usize,
    /// A memory limit was exceeded or the connection has closed. Further replies are discarded.
    aborted: bool,
}

impl Outbox {
    /// Creates an outbox that aborts when it buffers more than `max_bytes`, or when its growth exceeds `budget`.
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

    /// Reserves the slot for the next command's reply.
    pub fn reserve(&self) -> ReplySlot {
        self.push_slot(SlotState::Waiting)
    }

    /// Reserves the slot for the next command's reply, which `gather` assembles from partial replies.
    pub fn reserve_gather(&self, gather: Gather) -> ReplySlot {
        self.push_slot(SlotState::Gather(Box::new(gather)))
    }

    fn push_slot(&self, state: SlotState) -> ReplySlot {
        let mut inner = self.inner.borrow_mut();
        inner.slots.push_back(state);
        ReplySlot { seq: inner.first_seq + inner.slots.len() as u64 - 1, part: 0 }
    }

    /// Queues the encoded `reply` for the next command.
    pub fn push_reply(&self, reply: &[u8]) {
        let slot = self.reserve();
        self.complete(slot, Reply::Complete(reply));
    }

    /// Fills `reply_slot` with a reply or a partial reply, and releases the replies that are now in order.
    ///
    /// Does nothing if the slot is already filled or the outbox is aborted.
    pub fn complete(&self, reply_slot: ReplySlot, reply: Reply<'_>) {
        let inner = &mut *self.inner.borrow_mut();
        let Some(at) = reply_slot.seq.checked_sub(inner.first_seq).filter(|_| !inner.aborted) else { return };
        let bytes = match reply {
            Reply::Complete(bytes) => bytes,
            Reply::TooLong => b"-ERR server reply exceeds the proxy's reply size limit\r\n",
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
        // A reply that is not at the front of the queue waits in its slot for the earlier ones.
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

    /// Returns the number of commands whose replies have not been released.
    pub fn pending(&self) -> usize {
        self.inner.borrow().slots.len()
    }

    /// Returns whether the outbox is aborted, in which case the connection must close.
    pub fn is_aborted(&self) -> bool {
        self.inner.borrow().aborted
    }

    /// Aborts the outbox. The connection closes after writing as much as it can without blocking.
    pub fn abort(&self) {
        self.inner.borrow_mut().aborted = true;
    }

    /// Swaps the released replies into `empty`, which must be an empty buffer.
    ///
    /// The bytes count against the limits until the next call.
    pub fn take_output(&self, empty: &mut Vec<u8>) {
        let mut inner = self.inner.borrow_mut();
        std::mem::swap(&mut inner.out, empty);
        inner.in_flight_bytes = empty.len();
        inner.update_budget();
    }

    /// Discards all replies, including future ones, and releases their memory. Called when the connection has closed.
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
    /// Moves the complete replies at the front of `slots` to `out`.
    fn drain_ready(&mut self) {
        while let Some(SlotState::Ready(bytes)) = self.slots.front() {
            self.out.extend_from_slice(bytes);
            self.out_of_order_bytes -= bytes.len();
            self.slots.pop_front();
            self.first_seq += 1;
        }
    }

    /// Updates the charge to the budget. Aborts the outbox and returns false if either limit is exceeded.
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
        assert_eq!((take_text(&outbox).len(), budget.used_bytes()), (4, 4), "written bytes are released");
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
        assert!(outbox.is_aborted(), "a partial reply alone can exceed the limit");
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
