//! Tickets, which keep a late attempt of an admin command from undoing a later command.
//!
//! This is timestamp ordering (Bernstein and Goodman, "Concurrency Control in Distributed Database Systems", 1981, §4).
//! A command that is sent after another one has ended gets a later ticket, and its result invalidates all earlier ones.

use crate::share::Tenant;
use ringkv_wire::msg::admin::Ticket;
use std::collections::BTreeMap;

/// The time after which a ticket is no longer accepted. It allows for three round trips of a slow network.
const LIFETIME_NS: u64 = 10_000_000_000;
/// The longest time for which later commands wait for the return of a held ticket.
const RETURN_WAIT_NS: u64 = 500_000_000;

/// The tickets of one term of a meta leader. All times are boot times.
#[derive(Debug)]
pub(super) struct Tickets {
    term: u64,
    /// The last ticket that was issued.
    issued_ns: u64,
    /// The last ticket whose command was applied or refused.
    used_ns: u64,
    /// The held tickets with their tenants, by request ID.
    held: BTreeMap<u64, (Tenant, Ticket)>,
}

impl Tickets {
    pub fn new(term: u64) -> Tickets {
        Tickets { term, issued_ns: 0, used_ns: 0, held: BTreeMap::new() }
    }

    pub fn issue(&mut self, now_ns: u64) -> Ticket {
        self.issued_ns = now_ns.max(self.issued_ns + 1);
        Ticket { term: self.term, issued_ns: self.issued_ns }
    }

    /// Makes later commands wait for `ticket`, which replaces one that came too late. Faster senders would otherwise
    /// invalidate each ticket of the request `id` before it returns.
    pub fn hold(&mut self, id: u64, tenant: Tenant, ticket: Ticket) {
        self.held.insert(id, (tenant, ticket));
    }

    pub fn release(&mut self, id: u64) {
        self.held.remove(&id);
    }

    pub fn release_overdue(&mut self, now_ns: u64) {
        self.held.retain(|_, (_, ticket)| now_ns < ticket.issued_ns + RETURN_WAIT_NS);
    }

    /// Returns the time of the first ticket that is held for a tenant that `counts`, or `u64::MAX`.
    pub fn first_held_ns(&self, counts: fn(Tenant) -> bool) -> u64 {
        let held = self.held.values().filter(|(tenant, _)| counts(*tenant));
        held.map(|(_, ticket)| ticket.issued_ns).min().unwrap_or(u64::MAX)
    }

    pub fn is_of_this_term(&self, ticket: Ticket) -> bool {
        ticket.term == self.term
    }

    pub fn is_current(&self, ticket: Ticket, now_ns: u64) -> bool {
        let is_unused = ticket.term == self.term && (self.used_ns + 1..=self.issued_ns).contains(&ticket.issued_ns);
        is_unused && now_ns.saturating_sub(ticket.issued_ns) < LIFETIME_NS
    }

    /// Returns whether `ticket` is current, and then invalidates it and all earlier ones.
    pub fn redeem(&mut self, ticket: Ticket, now_ns: u64) -> bool {
        let is_current = self.is_current(ticket, now_ns);
        if is_current {
            self.used_ns = ticket.issued_ns;
        }
        is_current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_is_refused_if_it_is_overtaken_used_old_invented_or_of_another_term() {
        let mut tickets = Tickets::new(7);
        let [first, second, third, fourth] = [5; 4].map(|now_ns| tickets.issue(now_ns));
        assert_eq!([second, first, second, third].map(|it| tickets.redeem(it, 9)), [true, false, false, true]);
        assert!(!tickets.redeem(Ticket { term: 6, ..fourth }, 9));
        assert!(!tickets.redeem(Ticket { issued_ns: u64::MAX, ..fourth }, 9));
        assert!(!tickets.redeem(fourth, 9 + LIFETIME_NS) && tickets.redeem(fourth, 9));
    }
}
