//! The watchdog thread, which ends calls at their deadline when their driver does not run.
//!
//! The driver enforces deadlines, but it is a task on the application's runtime. That runtime may be blocked or no
//! longer driven, and the caller may have no timer of its own. One thread therefore watches all queues of the process
//! that have pending calls, and sleeps while there are none. It leaves a driver that runs alone, because that driver
//! knows each call's outcome and cause.

use super::{CallQueue, Interrupted, QueueState, Reason, SlotId, SlotState};
use crate::driver::clock;
use crate::fork::PerProcess;
use ringkv_session::Error;
use std::mem;
use std::sync::Weak;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::Waker;
use std::time::Duration;

/// The interval between two checks of a queue.
const TICK: Duration = Duration::from_millis(20);
/// The number of checks without a sign of the driver after which the watchdog wakes it.
pub(super) const WAKE_TICKS: u32 = 2;
/// The number of such checks after which the driver counts as stalled. Checks are counted, and not time, so that a
/// pause of the whole process is no stall.
const STALL_TICKS: u32 = 10;

/// A handle to the watchdog thread of this process.
#[derive(Clone)]
pub(crate) struct Watchdog(Sender<Weak<CallQueue>>);

impl Watchdog {
    /// Returns the watchdog, and starts its thread on first use.
    pub fn get() -> Result<Watchdog, Error> {
        static WATCHDOG: PerProcess<Watchdog> = PerProcess::new();
        let start = || {
            let (sender, receiver) = channel();
            match std::thread::Builder::new().name("ringkv-watchdog".into()).spawn(move || run(&receiver)) {
                Ok(_) => Ok(Watchdog(sender)),
                Err(error) => Err(Error::Runtime(format!("cannot start a thread: {error}; raise `ulimit -u`"))),
            }
        };
        WATCHDOG.get_or_try_init(start).cloned()
    }

    /// Watches `queue` until it is idle. A queue is passed again only after that, which bounds the channel.
    pub(super) fn watch(&self, queue: Weak<CallQueue>) {
        // The thread outlives all handles.
        let _ = self.0.send(queue);
    }
}

fn run(new_queues: &Receiver<Weak<CallQueue>>) {
    while let Ok(first) = new_queues.recv() {
        let mut queues = vec![first];
        while !queues.is_empty() {
            std::thread::sleep(TICK);
            queues.extend(new_queues.try_iter());
            queues.retain(|queue| queue.upgrade().is_some_and(|queue| check(&queue)));
        }
    }
}

/// Checks a queue once. Returns whether it needs further checks.
fn check(queue: &CallQueue) -> bool {
    let mut state = queue.lock();
    let has_callers = state.slots.len() > state.free.len() + state.abandoned.len();
    let is_idle = !has_callers && state.events.calls.is_empty();
    if state.closed.is_some() || (is_idle && state.silent_ticks > 0) {
        state.is_watched = false;
        return false;
    }
    state.silent_ticks = state.silent_ticks.saturating_add(1);
    let driver = if state.silent_ticks >= WAKE_TICKS { state.driver.take() } else { None };
    let callers = if state.silent_ticks >= STALL_TICKS { state.end_overdue_calls() } else { Vec::new() };
    drop(state);
    driver.into_iter().chain(callers).for_each(Waker::wake);
    true
}

impl QueueState {
    /// Interrupts the calls whose deadline has passed, and returns their wakers.
    fn end_overdue_calls(&mut self) -> Vec<Waker> {
        let now_ns = clock::coarse_ns().saturating_sub(clock::COARSE_STEP_NS);
        let mut wakers = Vec::new();
        let mut interrupt = |slot: &mut SlotState, maybe_sent| {
            let is_overdue = matches!(slot, SlotState::Waiting { deadline_ns, .. } if *deadline_ns <= now_ns);
            if is_overdue {
                wakers.extend(slot.interrupt(Interrupted { reason: Reason::Stalled, maybe_sent }));
            }
            is_overdue
        };
        // A call that the driver has not taken is withdrawn, so it is certain never to be sent.
        let mut calls = mem::take(&mut self.events.calls);
        calls.retain(|SlotId(slot)| {
            if matches!(self.slots[slot], SlotState::Abandoned) {
                self.free_slot(slot);
                return false;
            }
            !interrupt(&mut self.slots[slot], false)
        });
        self.events.calls = calls;
        self.abandoned.retain(|&slot| matches!(self.slots.get(slot), Some(SlotState::Abandoned)));
        self.slots.iter_mut().for_each(|slot| _ = interrupt(slot, true));
        wakers
    }
}
