//! The room that lock writes have beyond the limits of a leader.
//!
//! A bulk load takes all room as it becomes free, so a refused renewal could be refused again until its lock expires.

use crate::share::{Shares, Tenant};
use ringkv_wire::command::{Action, Check, Command, TtlChange};

/// The length of a lock's owner ID.
const OWNER_BYTES: usize = 32;

/// Returns whether `command` has the form that acquires, renews or releases a lock. It copies no large value.
pub fn is_lock_command(command: &Command) -> bool {
    let ([condition], [step]) = (&command.conditions[..], &command.steps[..]) else { return false };
    match (&condition.check, &step.action, step.ttl) {
        (Check::Absent, Action::Put(owner), TtlChange::Set(_))
        | (Check::Value(owner), Action::Touch | Action::Delete, _) => {
            owner.len() == OWNER_BYTES && condition.key == step.key
        }
        _ => false,
    }
}

/// A lock write that asks to pass a limit.
#[derive(Clone, Copy, Debug)]
pub struct ReserveClaim {
    /// The sender.
    pub tenant: Tenant,
    /// The size of the write.
    pub bytes: usize,
    /// The size of the reserve. See [`Shares::admits`] for how far several tenants can exceed it.
    pub reserve_bytes: usize,
}

/// The lock writes that have passed one limit since that limit last had room.
#[derive(Debug, Default)]
pub struct Reserve(Shares);

impl Reserve {
    /// Returns whether the limit stops a write. Only a lock write has a `claim`.
    #[inline]
    pub fn stops(&mut self, is_full: bool, claim: Option<ReserveClaim>) -> bool {
        if !is_full {
            if self.0.total() > 0 {
                self.0 = Shares::default();
            }
            return false;
        }
        let fits = |it: &ReserveClaim| it.bytes <= it.reserve_bytes && self.0.admits(it.tenant, it.reserve_bytes);
        let Some(claim) = claim.filter(fits) else { return true };
        self.0.add(claim.tenant, claim.bytes);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_bounded_shared_and_refilled_when_the_overload_ends() {
        let claim = |tenant| Some(ReserveClaim { tenant, bytes: 100, reserve_bytes: 1_000 });
        let mut reserve = Reserve::default();
        for _ in 0..2 {
            assert!(reserve.stops(true, None));
            assert_eq!((0..50).filter(|_| !reserve.stops(true, claim(Tenant::UNKNOWN))).count(), 10);
            assert!(!reserve.stops(true, claim(Tenant::CLUSTER)));
            assert!(!reserve.stops(false, None));
        }
    }
}
