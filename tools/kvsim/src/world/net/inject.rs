//! The network's fault injection interface: process death, power loss, link cuts, resets and half-open connections.

use super::conn::{Conn, EventSink, Net, State};
use super::{LinkQuality, Machine, PacketFilter, Transport};
use crate::world::executor::TaskGroup;
use std::rc::Rc;

impl Conn {
    pub(super) fn involves(&self, machine: Machine) -> bool {
        self.ends.iter().flatten().any(|end| end.machine == machine || machine == Machine::ANY)
    }
}

impl Net {
    /// Closes the listeners and connections of a dead process. With `power_loss`, the peers are not notified.
    pub fn process_died(&self, group: TaskGroup, power_loss: bool) {
        let mut dropped: Vec<Rc<dyn EventSink>> = Vec::new();
        let mut state = self.0.state.borrow_mut();
        let mut orphaned = Vec::new();
        let State { conns, listeners, sockets, dirty, .. } = &mut *state;
        sockets.retain(|_, socket| socket.group != group);
        listeners.retain(|_, listener| listener.group != group);
        for (&id, conn) in conns.iter_mut() {
            for (side, end) in conn.ends.iter_mut().enumerate() {
                let Some(end) = end.as_mut().filter(|end| end.sink.as_ref().is_some_and(|p| p.group() == group)) else {
                    continue;
                };
                dropped.extend(end.sink.take());
                // After a process crash, the kernel may or may not send the remaining bytes.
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

    /// Powers a machine on or off. Powering off discards its kernel's untransmitted data.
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
                end.fin_pending = false;
                end.linger_until_ns = 0;
                affected.push(id);
            }
        }
        drop(state);
        affected.into_iter().for_each(|id| self.remove_if_closed(id));
    }

    /// Cuts or heals the link from `from` to `to`. After healing, blocked bytes arrive with the next retransmission.
    pub fn set_cut(&self, from: Machine, to: Machine, cut: bool) {
        let mut state = self.0.state.borrow_mut();
        if cut {
            state.cut.insert((from, to));
        } else if state.cut.remove(&(from, to)) {
            drop(state);
            self.schedule_retransmits(|_, conn| conn.involves(from) && conn.involves(to));
        }
    }

    /// Blocks or unblocks one transport on the link from `from` to `to`.
    pub fn set_blocked(&self, transport: Transport, from: Machine, to: Machine, blocked: bool) {
        let mut state = self.0.state.borrow_mut();
        if blocked {
            state.blocked.insert((transport, from, to));
        } else if state.blocked.remove(&(transport, from, to)) && transport == Transport::Tcp {
            drop(state);
            self.schedule_retransmits(|_, conn| conn.involves(from) && conn.involves(to));
        }
    }

    /// Makes the link from `from` to `to` drop the data that `filter` selects. `None` heals the link.
    pub fn set_filter(&self, from: Machine, to: Machine, filter: Option<PacketFilter>) {
        let mut state = self.0.state.borrow_mut();
        if let Some(filter) = filter {
            state.filters.insert((from, to), filter);
        } else if state.filters.remove(&(from, to)).is_some() {
            drop(state);
            self.schedule_retransmits(|_, conn| conn.involves(from) && conn.involves(to));
        }
    }

    /// Ends all faults of the links, except those for whose ends `stays` holds. A narrow interface counts as a fault of
    /// the link to [`Machine::ANY`].
    pub fn heal_links_except(&self, stays: impl Fn(Machine, Machine) -> bool) {
        let mut state = self.0.state.borrow_mut();
        state.cut.retain(|&(from, to)| stays(from, to));
        state.blocked.retain(|&(_, from, to)| stays(from, to));
        state.filters.retain(|&(from, to), _| stays(from, to));
        state.qualities.retain(|&(from, to), _| stays(from, to));
        state.interfaces.narrow.retain(|&machine, _| stays(machine, Machine::ANY));
        drop(state);
        self.schedule_retransmits(|_, _| true);
    }

    /// Returns whether a link between `a` and `b` is cut, filtered or of another quality than the default.
    pub fn has_link_fault(&self, a: Machine, b: Machine) -> bool {
        let state = self.0.state.borrow();
        let is_faulty =
            |link| state.cut.contains(link) || state.filters.contains_key(link) || state.qualities.contains_key(link);
        [(a, b), (b, a)].iter().any(is_faulty)
    }

    /// Returns whether a filter has dropped data on the link from `from` to `to`.
    pub fn has_filtered(&self, from: Machine, to: Machine) -> bool {
        self.0.state.borrow().filtered.contains(&(from, to))
    }

    /// Sets the quality of the link from `from` to `to`. `None` restores the default.
    pub fn set_quality(&self, from: Machine, to: Machine, quality: Option<LinkQuality>) {
        let qualities = &mut self.0.state.borrow_mut().qualities;
        match quality {
            Some(quality) => qualities.insert((from, to), quality),
            None => qualities.remove(&(from, to)),
        };
    }

    /// Sets the quality of all links that have none of their own.
    pub fn set_default_quality(&self, quality: LinkQuality) {
        self.0.state.borrow_mut().default_quality = quality;
    }

    /// Returns a random connection between two machines, if there is one.
    fn random_conn_between(&self, a: Machine, b: Machine) -> Option<u64> {
        let state = self.0.state.borrow();
        let all = state.conns.iter().filter(|(_, c)| c.involves(a) && c.involves(b));
        let ids: Vec<u64> = all.map(|(id, _)| *id).collect();
        (!ids.is_empty()).then(|| *self.0.rng.pick(&ids))
    }

    /// Resets a random connection between two machines, if there is one.
    ///
    /// Either both sides close at once and the bytes in flight are lost, or one side closes up to 1 s later. That side
    /// may still receive a request and execute it, but its reply is lost.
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

    /// Resets the peer connections of the kind `link` that `from` has dialed to `to`. The bytes in flight are lost.
    pub fn reset_link(&self, from: Machine, to: Machine, link: ringkv_wire::hello::Link) {
        let is_selected = |conn: &super::conn::Conn| {
            let machines = conn.ends.each_ref().map(|end| end.as_ref().map(|end| end.machine));
            conn.hello.link == link && machines == [Some(from), Some(to)]
        };
        let ids = Vec::from_iter(self.0.state.borrow().conns.iter().filter(|it| is_selected(it.1)).map(|it| *it.0));
        for id in ids {
            (0..2).for_each(|side| self.abort(id, side));
        }
    }

    /// Makes the present connections of `machine` send nothing for `ns`, without a user timeout. `sides` selects their
    /// ends: 0 has dialed, and 1 has accepted.
    pub fn postpone(&self, machine: Machine, sides: &[usize], ns: u64) {
        let mut state = self.0.state.borrow_mut();
        let ends = state.conns.values_mut().flat_map(|conn| conn.ends.iter_mut().enumerate());
        let selected = ends.filter(|(side, _)| sides.contains(side)).filter_map(|(_, end)| end.as_mut());
        selected.filter(|end| end.machine == machine).for_each(|end| end.sending_until_ns = self.0.exec.now_ns() + ns);
    }

    /// Makes a random connection between two machines half-open. One side drops the connection, and the other side gets
    /// no response for `silent_ns`, as if a NAT gateway had lost its state.
    pub fn half_open(&self, a: Machine, b: Machine, silent_ns: u64) {
        let Some(id) = self.random_conn_between(a, b) else { return };
        let side = self.0.rng.below(2) as usize;
        let until = self.0.exec.now_ns() + silent_ns;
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
