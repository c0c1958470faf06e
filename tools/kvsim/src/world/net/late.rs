//! Late requests: a proxy or a kernel holds a connection's input, and delivers it after its sender has given up.

use super::Machine;
use super::conn::{EventSink, Net};
use crate::world::executor::TaskGroup;
use ringkv_shard::host::NetEvent;
use std::cell::RefCell;
use std::rc::Rc;

/// The time from the held bytes to the end of their connection. A store drops the requests of a closed one.
const CLOSE_DELAY_NS: u64 = 300_000_000;

/// Which input of a link to hold, and for how long.
#[derive(Clone, Copy, Debug)]
pub struct LateDelivery {
    /// A connection is held from the first packet on that contains these bytes. They may be empty.
    pub from_bytes: &'static [u8],
    /// The virtual time of the delivery.
    pub until_ns: u64,
}

struct HeldSink {
    inner: Rc<dyn EventSink>,
    /// `None` after the delivery.
    events: RefCell<Option<Vec<NetEvent>>>,
}

impl EventSink for HeldSink {
    fn event(&self, event: NetEvent) {
        match &mut *self.events.borrow_mut() {
            Some(events) => events.push(event),
            None => self.inner.event(event),
        }
    }

    fn group(&self) -> TaskGroup {
        self.inner.group()
    }

    fn machine(&self) -> Machine {
        self.inner.machine()
    }

    fn virtual_duration_ns(&self, ns: u64) -> u64 {
        self.inner.virtual_duration_ns(ns)
    }
}

impl Net {
    /// Applies `delivery` to the next connection from `from` to `to` with a matching request. `None` withdraws it.
    pub fn deliver_next_late(&self, from: Machine, to: Machine, delivery: Option<LateDelivery>) {
        let late_deliveries = &mut self.0.state.borrow_mut().late_deliveries;
        match delivery {
            Some(delivery) => late_deliveries.insert((from, to), delivery),
            None => late_deliveries.remove(&(from, to)),
        };
    }

    /// Starts to hold the input of the accepting side of connection `id`, if `bytes` match its link's late delivery.
    pub(super) fn start_late_delivery(&self, id: u64, bytes: &[u8]) {
        let state = &mut *self.0.state.borrow_mut();
        let Some([Some(from), Some(to)]) = state.conns.get_mut(&id).map(|conn| &mut conn.ends) else { return };
        let link = (from.machine, to.machine);
        let matches =
            |delivery: &&LateDelivery| (0..bytes.len()).any(|at| bytes[at..].starts_with(delivery.from_bytes));
        let (Some(&delivery), Some(sink)) = (state.late_deliveries.get(&link).filter(matches), &mut to.sink) else {
            return;
        };
        state.late_deliveries.remove(&link);
        let held = Rc::new(HeldSink { inner: sink.clone(), events: RefCell::new(Some(Vec::new())) });
        *sink = held.clone();
        self.run_after(delivery.until_ns.saturating_sub(self.0.exec.now_ns()), move |net| {
            for event in held.events.take().into_iter().flatten() {
                let inner = held.inner.clone();
                match event {
                    NetEvent::Closed { .. } => net.run_after(CLOSE_DELAY_NS, move |_| inner.event(event)),
                    _ => inner.event(event),
                }
            }
        });
    }
}
