//! Tickets, which keep a late attempt of an admin command from undoing a later command.
//!
//! This is timestamp ordering (Bernstein and Goodman, "Concurrency Control in Distributed Database Systems", 1981, §4).
//! A command that is sent after another one has ended gets a later ticket, and its result invalidates all earlier ones.

use crate::share::Tenant;
use ringkv_wire::msg::admin::Ticket;

/// The time after which a ticket is no longer accepted. It allows for three round trips of a slow network.
const LIFETIME_NS: u64 = 10_000_000_000;
/// The longest time for which other tenants wait until a new ticket is used.
const HOLD_NS: u64 = 500_000_000;

/// The tickets of one term of a meta leader. All times are boot times.
#[derive(Debug)]
pub(super) struct Tickets {
    term: u64,
    /// The last ticket that was issued.
    issued_ns: u64,
    /// The last ticket whose command was applied or refused.
    used_ns: u64,
    /// The tenant that is about to use a ticket, and the time until which the others wait for that.
    held: Option<(Tenant, u64)>,
}

impl Tickets {
    pub fn new(term: u64) -> Tickets {
        Tickets { term, issued_ns: 0, used_ns: 0, held: None }
    }

    pub fn issue(&mut self, now_ns: u64) -> Ticket {
        self.issued_ns = now_ns.max(self.issued_ns + 1);
        Ticket { term: self.term, issued_ns: self.issued_ns }
    }

    /// Makes the other tenants wait until a ticket is used. A tenant that sends without a pause would otherwise
    /// invalidate each of their tickets before they can use it. Only an administrator can take over or extend a hold.
    pub fn hold_for(&mut self, tenant: Tenant, now_ns: u64) {
        if tenant.is_administrator() || self.holder(now_ns).is_none() {
            self.held = Some((tenant, now_ns + HOLD_NS));
        }
    }

    /// Returns the tenant for which all others but the administrators must wait.
    pub fn holder(&self, now_ns: u64) -> Option<Tenant> {
        self.held.filter(|&(_, until_ns)| now_ns < until_ns).map(|(tenant, _)| tenant)
    }

    pub fn is_of_this_term(&self, ticket: Ticket) -> bool {
        ticket.term == self.term
    }

    /// Returns whether `ticket` is current, and then invalidates it and all earlier ones.
    pub fn redeem(&mut self, ticket: Ticket, now_ns: u64) -> bool {
        let is_unused = ticket.term == self.term && (self.used_ns + 1..=self.issued_ns).contains(&ticket.issued_ns);
        let is_current = is_unused && now_ns.saturating_sub(ticket.issued_ns) < LIFETIME_NS;
        if is_current {
            self.used_ns = ticket.issued_ns;
            self.held = None;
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
