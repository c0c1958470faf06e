//! What is done to machines, links and connections.

use super::conn::{Conn, EventSink, Net, State};
use super::{LinkQuality, Machine};
use crate::world::executor::TaskGroup;
use std::rc::Rc;

impl Conn {
    pub(super) fn involves(&self, machine: Machine) -> bool {
        self.ends.iter().flatten().any(|end| end.machine == machine)
    }
}

impl Net {
    /// A process died. `power`: with its machine, so that nobody is told.
    pub fn process_died(&self, group: TaskGroup, power_loss: bool) {
        let mut dropped: Vec<Rc<dyn EventSink>> = Vec::new();
        let mut state = self.0.state.borrow_mut();
        let mut orphaned = Vec::new();
        let State { conns, listeners, dirty, .. } = &mut *state;
        listeners.retain(|_, listener| listener.group != group);
        for (&id, conn) in conns.iter_mut() {
            for (side, end) in conn.ends.iter_mut().enumerate() {
                let Some(end) = end.as_mut().filter(|end| end.sink.as_ref().is_some_and(|p| p.group() == group)) else {
                    continue;
                };
                dropped.extend(end.sink.take());
                // The kernel sends what it has taken, or resets.
                if power_loss || self.0.rng.ratio(1, 2) {
                    end.drop_queue();
                }
                end.linger_until_ns = 0;
                end.fin_pending = !power_loss;
                if power_loss {
                    orphaned.push((id, 1 - side));
                } else {
                    dirty.push((id, side));
                }
            }
        }
        drop(state);
        drop(dropped);
        for (id, side) in orphaned {
            self.schedule_keepalive(id, side);
            self.remove_if_closed(id);
        }
    }

    /// A machine goes down, and what its kernel had is gone; or it comes up.
    pub fn set_up(&self, machine: Machine, up: bool) {
        let mut state = self.0.state.borrow_mut();
        state.up[machine.0] = up;
        if up {
            drop(state);
            return self.schedule_retransmits(|_, conn| conn.involves(machine));
        }
        let mut affected = Vec::new();
        for (&id, conn) in state.conns.iter_mut() {
            for end in conn.ends.iter_mut().flatten().filter(|end| end.machine == machine) {
                end.drop_queue();
                (end.fin_pending, end.linger_until_ns) = (false, 0);
                affected.push(id);
            }
        }
        drop(state);
        affected.into_iter().for_each(|id| self.remove_if_closed(id));
    }

    /// Cuts one direction between two machines, or heals it: then what waited arrives, with TCP's next attempt.
    pub fn set_cut(&self, from: Machine, to: Machine, cut: bool) {
        let mut state = self.0.state.borrow_mut();
        if cut {
            state.cut.insert((from, to));
        } else if state.cut.remove(&(from, to)) {
            drop(state);
            self.schedule_retransmits(|_, conn| conn.involves(from) && conn.involves(to));
        }
    }

    /// How one direction behaves from now on; `None`: as usual.
    pub fn set_quality(&self, from: Machine, to: Machine, quality: Option<LinkQuality>) {
        let qualities = &mut self.0.state.borrow_mut().qualities;
        match quality {
            Some(quality) => qualities.insert((from, to), quality),
            None => qualities.remove(&(from, to)),
        };
    }

    /// Some connection between two machines.
    fn random_conn_between(&self, a: Machine, b: Machine) -> Option<u64> {
        let state = self.0.state.borrow();
        let all = state.conns.iter().filter(|(_, c)| c.involves(a) && c.involves(b));
        let ids: Vec<u64> = all.map(|(id, _)| *id).collect();
        (!ids.is_empty()).then(|| *self.0.rng.pick(&ids))
    }

    /// Ends one connection between the two machines, if there is one. What is under way is lost, or, when one side learns of
    /// the end up to a second before the other, still arrives there: done, and nobody is told.
    pub fn reset_one(&self, a: Machine, b: Machine) {
        let Some(id) = self.random_conn_between(a, b) else { return };
        let side = self.0.rng.below(2) as usize;
        self.abort(id, side);
        if self.0.rng.ratio(1, 2) {
            return self.abort(id, 1 - side);
        }
        let delay_ns = self.0.rng.between(100_000, 1_000_000_000);
        self.run_after(delay_ns, move |net| net.abort(id, 1 - side));
    }

    /// One side of a connection between the two machines forgets it; the other thinks that it is open, and for `silent_ns`
    /// nothing answers what it sends, as behind a gateway that lost its table.
    pub fn half_open(&self, a: Machine, b: Machine, silent_ns: u64) {
        let Some(id) = self.random_conn_between(a, b) else { return };
        let (side, until) = (self.0.rng.below(2) as usize, self.0.exec.now_ns() + silent_ns);
        let established = {
            let mut state = self.0.state.borrow_mut();
            let Some(conn) = state.conns.get_mut(&id) else { return };
            let established = conn.ends.iter().all(|end| end.as_ref().is_some_and(|end| end.sink.is_some()));
            if let Some(end) = conn.ends[side].as_mut().filter(|_| established) {
                end.silent_until_ns = until;
            }
            established
        };
        if established {
            self.abort(id, side);
            self.schedule_keepalive(id, 1 - side);
            self.run_after(silent_ns, move |net| net.schedule_retransmits(|other, _| other == id));
        }
    }
}
