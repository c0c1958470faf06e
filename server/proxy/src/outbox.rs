//! Per-client reorder buffer for replies, and the flow control that bounds it.
//!
//! Each command reserves a slot. Backends fill the slots in any order, and replies are released in command order.
//!
//! The outbox never rejects a reply. It stops the growth earlier, at two points: [`Outbox::accepts_commands`] before a
//! command is dispatched, and [`Outbox::has_room`] before a backend fetches or reads the reply.

pub mod window;

use crate::budget::{MemoryBudget, Pressure};
use crate::limits::{PENDING_BYTES_MAX, PENDING_MAX, SMALL_BYTES, WINDOW_BYTES};
use crate::metrics::Metrics;
use crate::resp::replies::Reply;
use crate::ring::fan_out::Gather;
use ringkv_core::share::Tenant;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use window::ValueSizes;

/// Minimum share of the window for a reply of unknown size. At most 256 such replies are then in flight, which limits
/// the excess if a client turns from small values to large ones.
const EXPECTED_BYTES_MIN: usize = WINDOW_BYTES / 256;
/// The most bytes that RESP adds to a bulk string.
const BULK_OVERHEAD_BYTES_MAX: usize = 16;

/// The state of one command's reply.
#[derive(Debug)]
enum SlotState {
    /// The reply has not arrived.
    Waiting,
    /// The reply is complete, but an earlier command has no reply yet.
    Ready(Vec<u8>),
    /// The command was split across servers, and some partial replies have not arrived.
    Gather(Box<Gather>),
}

#[derive(Debug)]
struct Slot {
    state: SlotState,
    /// Number of values of unknown size in the reply.
    values: usize,
    /// The slot's share of [`Inner::expected_bytes`].
    expected_bytes: usize,
    /// The client does not want the reply.
    muted: bool,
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
    /// Wakes the connection task when a reply was released.
    pub wake: Notify,
    /// The sizes of the values that the client has read.
    pub value_sizes: Cell<ValueSizes>,
    /// While this is set, the replies of new slots are discarded.
    pub muted: Cell<bool>,
    /// The client's address, for the log.
    pub peer: Cell<Option<IpAddr>>,
    /// The proxy's counters.
    pub metrics: Rc<Metrics>,
    tenant: Cell<Tenant>,
    /// See [`Outbox::charge_input`].
    input_bytes: Cell<usize>,
    client: u64,
    max_bytes: usize,
    budget: Arc<MemoryBudget>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Sequence number of the command at the front of `slots`.
    first_seq: u64,
    slots: VecDeque<Slot>,
    /// Replies that are ready to be written, in command order. They are in chunks, which are freed one by one.
    out: VecDeque<Vec<u8>>,
    /// Bytes in `out`, plus `taken_bytes`.
    unwritten_bytes: usize,
    /// Size of the chunk that the connection task has taken and may still be writing.
    taken_bytes: usize,
    /// Bytes held in `slots`: replies that arrived early, and partial replies.
    out_of_order_bytes: usize,
    /// Estimated size of the replies that have not arrived.
    expected_bytes: usize,
    /// Size of the commands dispatched since the last time that no command was pending.
    request_bytes: usize,
    /// See [`Outbox::update_fetched`].
    fetched_bytes: usize,
    /// Bytes currently charged to the budget.
    charged_bytes: usize,
    /// The part of that charge that is replies.
    charged_reply_bytes: usize,
    /// If the client is in the budget's queue: the value of `first_seq` when it joined.
    queued_at: Option<u64>,
    /// See [`Outbox::fence`].
    fenced: bool,
    /// See [`Outbox::abort_on_close`].
    task: Option<AbortHandle>,
    /// The connection has closed. Further replies are discarded.
    closed: bool,
}

impl Outbox {
    /// Creates the outbox of the connection with the ID `client`. It accepts commands until `max_bytes` are buffered.
    pub fn new(client: u64, max_bytes: usize, budget: Arc<MemoryBudget>, metrics: Rc<Metrics>) -> Rc<Outbox> {
        Rc::new(Outbox {
            inner: RefCell::default(),
            wake: Notify::new(),
            value_sizes: Cell::default(),
            muted: Cell::new(false),
            peer: Cell::new(None),
            metrics,
            tenant: Cell::new(Tenant::UNKNOWN),
            input_bytes: Cell::new(0),
            client,
            max_bytes,
            budget,
        })
    }

    /// Returns the tenant to which the client is charged. It is [`Tenant::UNKNOWN`] at first.
    pub fn tenant(&self) -> Tenant {
        self.tenant.get()
    }

    /// Moves the client and its charges to `tenant`.
    pub fn set_tenant(&self, tenant: Tenant) {
        let previous = self.tenant.replace(tenant);
        if previous == tenant {
            return;
        }
        let mut inner = self.inner.borrow_mut();
        for bytes in [inner.charged_bytes, self.input_bytes.get()] {
            self.budget.update(previous, bytes, 0);
            self.budget.update(tenant, 0, bytes);
        }
        if inner.queued_at.take().is_some() {
            self.budget.leave_queue(self.client);
        }
    }

    /// Sets the charge for the client's undispatched input, open transaction and watched keys to `bytes`.
    pub fn charge_input(&self, bytes: usize) {
        self.budget.update(self.tenant(), self.input_bytes.replace(bytes), bytes);
    }

    /// Returns whether the client may dispatch another command. It always may if nothing is pending or buffered.
    pub fn accepts_commands(&self) -> bool {
        let inner = self.inner.borrow();
        let (request_bytes_max, reply_bytes_max) = self.limits();
        !inner.fenced
            && inner.slots.len() < PENDING_MAX
            && inner.expected_bytes < WINDOW_BYTES
            && inner.request_bytes < request_bytes_max
            && inner.reply_bytes() < reply_bytes_max
    }

    /// Returns whether the backend should deliver the reply for `slot` now, or wait until the client has read more.
    ///
    /// Replies that keep to their estimate always have room. So does the oldest one once the client has read all
    /// earlier replies, because the later ones cannot be written before it.
    pub fn has_room(&self, slot: ReplySlot) -> bool {
        let inner = self.inner.borrow();
        inner.reply_bytes() < self.limits().1 + 2 * WINDOW_BYTES
            || (slot.seq == inner.first_seq && inner.unwritten_bytes == 0)
    }

    /// Like [`Outbox::has_room`], for a reply that has not been requested yet. Under pressure, the client gets no more
    /// than its limit. The caller bounds the replies that are not due with [`Outbox::has_room_out_of_order`].
    pub fn has_room_to_fetch(&self) -> bool {
        let inner = self.inner.borrow();
        let slack_bytes = if self.pressure() == Pressure::Low { 2 * WINDOW_BYTES } else { 0 };
        inner.reply_bytes() < self.limits().1 + slack_bytes || inner.unwritten_bytes == 0
    }

    /// Returns whether a backend may produce a reply that must wait for an earlier one.
    pub fn has_room_out_of_order(&self) -> bool {
        self.inner.borrow().out_of_order_bytes < self.limits().1.min(WINDOW_BYTES)
    }

    /// Cancels `task`, which produces the pending replies, if the connection closes before the last of them.
    pub fn abort_on_close(&self, task: AbortHandle) {
        self.inner.borrow_mut().task = Some(task);
    }

    /// Returns the current limits on the bytes of pending commands, and on the bytes of buffered replies.
    fn limits(&self) -> (usize, usize) {
        match self.pressure() {
            Pressure::Low => (PENDING_BYTES_MAX, self.max_bytes),
            _ => (SMALL_BYTES, SMALL_BYTES),
        }
    }

    /// Returns whether the budget lets the client take in more of a large command or reply.
    ///
    /// Under critical pressure, the call puts the client in the budget's queue, and the caller must repeat it. The
    /// client leaves the queue when it has completed a command and read all of its replies.
    pub fn may_grow(&self) -> bool {
        let mut inner = self.inner.borrow_mut();
        if inner.closed || self.pressure() < Pressure::Critical {
            return true;
        }
        if inner.queued_at.is_none() {
            inner.queued_at = Some(inner.first_seq);
            self.budget.join_queue(self.tenant(), self.client);
        }
        self.budget.may_proceed(self.tenant(), self.client)
    }

    /// Returns the pressure on the client's tenant.
    pub fn pressure(&self) -> Pressure {
        self.budget.pressure(self.tenant())
    }

    /// Returns whether the client is connected, and other clients have used up the budget and can free some by reading.
    ///
    /// The memory of commands does not justify a wait: it is freed only after their servers' earlier replies are read.
    pub fn is_budget_used_by_others(&self) -> bool {
        let inner = self.inner.borrow();
        !inner.closed
            && self.pressure() == Pressure::Full
            && self.budget.is_full_without(inner.charged_bytes)
            && self.budget.has_many_replies_without(inner.charged_reply_bytes)
    }

    /// Accepts no further command until all pending ones have their replies.
    pub fn fence(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.fenced = !inner.slots.is_empty();
    }

    /// Charges a command of `bytes` that is about to be dispatched. The charge lasts until no command is pending.
    pub fn add_request(&self, bytes: usize) {
        let mut inner = self.inner.borrow_mut();
        inner.request_bytes += bytes;
        self.update_budget(&mut inner);
    }

    /// Replaces a charge of `old_bytes` for values that the backend holds or fetches for this client with `new_bytes`.
    pub fn update_fetched(&self, old_bytes: usize, new_bytes: usize) {
        let mut inner = self.inner.borrow_mut();
        inner.fetched_bytes = inner.fetched_bytes - old_bytes + new_bytes;
        self.update_budget(&mut inner);
    }

    /// Reserves the slot for the next command's reply. Its `values` values of unknown size count against the window.
    pub fn reserve(&self, values: usize) -> ReplySlot {
        self.push_slot(SlotState::Waiting, values)
    }

    /// Like [`Outbox::reserve`], for a reply that `gather` assembles from partial replies.
    pub fn reserve_gather(&self, gather: Gather, values: usize) -> ReplySlot {
        self.push_slot(SlotState::Gather(Box::new(gather)), values)
    }

    fn push_slot(&self, state: SlotState, values: usize) -> ReplySlot {
        let expected_bytes = match values {
            0 => 0,
            _ => (values * self.value_sizes.get().estimate_bytes()).max(EXPECTED_BYTES_MIN),
        };
        let mut inner = self.inner.borrow_mut();
        inner.expected_bytes += expected_bytes;
        inner.slots.push_back(Slot { state, values, expected_bytes, muted: self.muted.get() });
        ReplySlot { seq: inner.first_seq + inner.slots.len() as u64 - 1, part: 0 }
    }

    /// Records that the client has read `values` values, of which the largest had `bytes` bytes.
    pub fn record_values(&self, values: usize, bytes: usize) {
        let mut sizes = self.value_sizes.get();
        sizes.record(values, bytes);
        self.value_sizes.set(sizes);
    }

    /// Queues the encoded `reply` for the next command.
    pub fn push_reply(&self, reply: &[u8]) {
        self.complete(self.reserve(0), Reply::Complete(reply));
    }

    /// Fills `reply_slot` with a reply or a partial reply, and releases the replies that are now in order.
    ///
    /// Does nothing if the slot is already filled or the outbox is closed.
    pub fn complete(&self, reply_slot: ReplySlot, reply: Reply<'_>) {
        let inner = &mut *self.inner.borrow_mut();
        let Some(at) = reply_slot.seq.checked_sub(inner.first_seq) else { return };
        let Some(slot) = inner.slots.get_mut(at as usize) else { return };
        let bytes = match reply {
            Reply::Complete(bytes) => bytes,
            Reply::TooLong => b"-ERR server reply exceeds the proxy's reply size limit\r\n",
        };
        let combined;
        let bytes = match &mut slot.state {
            SlotState::Ready(_) => return,
            SlotState::Waiting => bytes,
            SlotState::Gather(gather) => {
                let before = gather.buffered_bytes();
                let done = gather.add_part(reply_slot.part as usize, bytes);
                inner.out_of_order_bytes = inner.out_of_order_bytes - before + gather.buffered_bytes();
                let Some(done) = done else { return self.update_budget(inner) };
                combined = done;
                &combined[..]
            }
        };
        self.metrics.record_reply(bytes, self.peer.get());
        inner.expected_bytes -= slot.expected_bytes;
        if let Some(value_bytes) = bytes.len().checked_div(slot.values) {
            self.record_values(slot.values, value_bytes);
        }
        let bytes = if slot.muted { &[] } else { bytes };
        // A reply that is not at the front of the queue waits in its slot for the earlier ones.
        if at > 0 {
            slot.state = SlotState::Ready(bytes.to_vec());
            inner.out_of_order_bytes += bytes.len();
        } else {
            inner.release_front(bytes);
            self.wake.notify_one();
        }
        self.update_budget(inner);
    }

    /// Fills `slot` with the bulk string `value`, which it encodes straight into the output.
    ///
    /// Returns false and does nothing unless `slot` is the oldest one and the client wants its reply.
    pub fn try_complete_bulk(&self, slot: ReplySlot, value: &[u8]) -> bool {
        let mut inner = self.inner.borrow_mut();
        let is_wanted = |front: &Slot| matches!(front.state, SlotState::Waiting) && !front.muted;
        if slot.seq != inner.first_seq || !inner.slots.front().is_some_and(is_wanted) {
            return false;
        }
        let bytes_max = value.len() + BULK_OVERHEAD_BYTES_MAX;
        let open_chunk = inner.out.pop_back_if(|chunk| chunk.len() + bytes_max <= SMALL_BYTES);
        let mut chunk = open_chunk.unwrap_or_else(|| Vec::with_capacity(bytes_max));
        let before = chunk.len();
        crate::resp::write::bulk(&mut chunk, value);
        inner.unwritten_bytes += chunk.len() - before;
        inner.out.push_back(chunk);
        drop(inner);
        self.complete(slot, Reply::Complete(&[]));
        true
    }

    /// Returns the number of commands whose replies have not been released.
    pub fn pending(&self) -> usize {
        self.inner.borrow().slots.len()
    }

    /// Returns whether released replies wait for the client to read.
    pub fn has_unwritten_replies(&self) -> bool {
        self.inner.borrow().unwritten_bytes > 0
    }

    /// Returns the size of the buffered replies.
    pub fn reply_bytes(&self) -> usize {
        self.inner.borrow().reply_bytes()
    }

    /// Returns whether the connection has closed.
    pub fn is_closed(&self) -> bool {
        self.inner.borrow().closed
    }

    /// Returns the next chunk of released replies, which is empty if there are none.
    ///
    /// The chunk counts against the limits until the next call.
    pub fn take_output(&self) -> Vec<u8> {
        let inner = &mut *self.inner.borrow_mut();
        let chunk = inner.out.pop_front().unwrap_or_default();
        inner.unwritten_bytes -= std::mem::replace(&mut inner.taken_bytes, chunk.len());
        let is_served = chunk.is_empty() && inner.slots.is_empty();
        if inner.queued_at.take_if(|seq| is_served && *seq < inner.first_seq).is_some() {
            self.budget.leave_queue(self.client);
        }
        self.update_budget(inner);
        chunk
    }

    /// Discards all replies, including future ones, and releases their memory. Called when the connection has closed.
    ///
    /// The commands that a backend still holds stay charged until the backend drops the outbox.
    pub fn close(&self) {
        self.charge_input(0);
        let inner = &mut *self.inner.borrow_mut();
        if inner.queued_at.is_some() {
            self.budget.leave_queue(self.client);
        }
        inner.task.iter().for_each(AbortHandle::abort);
        let Inner { request_bytes, fetched_bytes, charged_bytes, charged_reply_bytes, .. } = *inner;
        *inner = Inner {
            request_bytes,
            fetched_bytes,
            charged_bytes,
            charged_reply_bytes,
            closed: true,
            ..Inner::default()
        };
        self.update_budget(inner);
    }

    fn update_budget(&self, inner: &mut Inner) {
        let reply_bytes = inner.reply_bytes();
        let bytes = reply_bytes + inner.request_bytes + inner.fetched_bytes;
        let change_bytes = bytes.abs_diff(inner.charged_bytes).max(reply_bytes.abs_diff(inner.charged_reply_bytes));
        if bytes > 0 && change_bytes <= self.budget.tolerance_bytes() {
            return;
        }
        self.budget.update_replies(std::mem::replace(&mut inner.charged_reply_bytes, reply_bytes), reply_bytes);
        self.budget.update(self.tenant(), std::mem::replace(&mut inner.charged_bytes, bytes), bytes);
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.budget.update(self.tenant.get(), self.inner.get_mut().charged_bytes, 0);
        self.budget.update_replies(self.inner.get_mut().charged_reply_bytes, 0);
    }
}

impl Inner {
    fn reply_bytes(&self) -> usize {
        self.unwritten_bytes + self.out_of_order_bytes
    }

    /// Releases `reply`, which belongs to the first slot, and the complete replies that follow it.
    fn release_front(&mut self, reply: &[u8]) {
        self.pop_slot(reply);
        while let Some(Slot { state: SlotState::Ready(reply), .. }) = self.slots.front_mut() {
            let reply = std::mem::take(reply);
            self.out_of_order_bytes -= reply.len();
            self.pop_slot(&reply);
        }
        if self.slots.is_empty() {
            self.request_bytes = 0;
            self.fenced = false;
            self.task = None;
        }
    }

    fn pop_slot(&mut self, reply: &[u8]) {
        self.slots.pop_front();
        self.first_seq += 1;
        if reply.is_empty() {
            return;
        }
        self.unwritten_bytes += reply.len();
        match self.out.back_mut() {
            Some(chunk) if chunk.len() + reply.len() <= SMALL_BYTES => chunk.extend_from_slice(reply),
            _ => self.out.push_back(reply.to_vec()),
        }
    }
}

#[cfg(test)]
mod tests;
