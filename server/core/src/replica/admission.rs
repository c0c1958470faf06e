//! Admission control: decides whether the leader of a Raft shard takes a write.
//!
//! The caller has already checked that the write is valid, that the shard owns it, and that it is no retry with a known
//! outcome. An admitted write may still have to wait for the locks of transactions.

mod reserve;

pub use reserve::{Reserve, ReserveClaim, is_lock_command};
use ringkv_wire::status::Status;

/// The ways in which a write reaches a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// A client's puts, deletes and commands for one shard.
    Plain,
    /// A client's transaction, at its coordinator.
    Transaction,
    /// One shard's part of a transaction, at that participant.
    Part,
}

/// A reason for which a write may not enter now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The write adds data to a keyspace that has reached its size limit.
    SizeLimit,
    /// The disks of the shard lack the space for the write.
    DiskFull,
    /// The write depends on log time, which a new leader knows only after its first round trip.
    StaleLogTime,
    /// The tenant's pending writes would fill its share of the session table.
    SessionMemory,
    /// The write reads values, and the tenant's pending writes may already copy too many.
    CopyMemory,
    /// The parts of transactions fill their share of the store's memory.
    PartMemory,
    /// The reply may be large, and the client has not read its earlier ones.
    ReplyBacklog,
    /// Another tenant has priority after an overload. The check counts the write toward its tenant's load.
    TenantPriority,
    /// The memtables, the WAL or the uncommitted entries have no room. The check may use up the allowance for small
    /// writes during a write stall.
    StoreOverload,
    /// Too many committed entries of the shard wait to be applied.
    ShardOverload,
    /// A sole replica must first check that it can read the keys of this write, or of an earlier one.
    Preflight,
    /// A read snapshot has paused the shard's log.
    Hold,
    /// A read snapshot waits until the shard has no locks.
    Drain,
}

impl Obstacle {
    /// Returns the status that rejects a write for this reason.
    pub fn status(self) -> Status {
        match self {
            Obstacle::SizeLimit => Status::OverLimit,
            Obstacle::DiskFull => Status::DiskFull,
            _ => Status::Busy,
        }
    }
}

/// Decides whether a write may enter. `meets` tells whether the write meets an obstacle. Some answers are costly, so it
/// is called at most once per obstacle, in the order of the row for `kind`.
///
/// # Errors
/// The obstacle that stops the write. A lasting one takes precedence, so that the client does not retry in vain.
#[inline]
pub fn admit(kind: WriteKind, mut meets: impl FnMut(Obstacle) -> bool) -> Result<(), Obstacle> {
    // The rows are calls instead of arrays, so that the compiler can reduce each call of `meets` to one of its cases.
    let mut check = |obstacle| if meets(obstacle) { Err(obstacle) } else { Ok(()) };
    match kind {
        WriteKind::Plain => {
            check(Obstacle::SizeLimit)?;
            check(Obstacle::DiskFull)?;
            check(Obstacle::StaleLogTime)?;
            // The tenant's own limits come before the overloads, because only those give it priority.
            check(Obstacle::SessionMemory)?;
            check(Obstacle::CopyMemory)?;
            check(Obstacle::ReplyBacklog)?;
            check(Obstacle::TenantPriority)?;
            check(Obstacle::StoreOverload)?;
            check(Obstacle::ShardOverload)?;
            // The leader keeps a write that meets one of these two, so it must have passed all other checks.
            check(Obstacle::Preflight)?;
            check(Obstacle::Hold)
        }
        // The data goes to the participants, so they check disk space and overload.
        WriteKind::Transaction => {
            // A transaction counts toward its tenant's load even if it exceeds a size limit.
            let temporary = check(Obstacle::StaleLogTime)
                .and_then(|()| check(Obstacle::Hold))
                .and_then(|()| check(Obstacle::SessionMemory))
                .and_then(|()| check(Obstacle::ReplyBacklog))
                .and_then(|()| check(Obstacle::TenantPriority));
            check(Obstacle::SizeLimit)?;
            temporary?;
            check(Obstacle::Drain)
        }
        // A part names no client and no tenant. Its coordinator has checked those, and the size limits.
        WriteKind::Part => {
            check(Obstacle::DiskFull)?;
            check(Obstacle::StaleLogTime)?;
            check(Obstacle::Hold)?;
            check(Obstacle::ShardOverload)?;
            check(Obstacle::PartMemory)?;
            check(Obstacle::StoreOverload)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Obstacle::*;
    use super::WriteKind::{Part, Plain, Transaction};
    use super::*;

    fn decide(kind: WriteKind, present: &[Obstacle]) -> Result<(), Obstacle> {
        admit(kind, |obstacle| present.contains(&obstacle))
    }

    fn checked(kind: WriteKind, present: &[Obstacle]) -> Vec<Obstacle> {
        let mut checked = Vec::new();
        _ = admit(kind, |obstacle| {
            checked.push(obstacle);
            present.contains(&obstacle)
        });
        checked
    }

    #[test]
    fn each_obstacle_of_a_row_is_checked_once_and_stops_the_write() {
        for kind in [Plain, Transaction, Part] {
            assert_eq!(decide(kind, &[]), Ok(()));
            let row = checked(kind, &[]);
            for (at, &obstacle) in row.iter().enumerate() {
                assert!(!row[..at].contains(&obstacle), "{kind:?} checks {obstacle:?} twice");
                assert_eq!(decide(kind, &[obstacle]), Err(obstacle));
            }
        }
    }

    #[test]
    fn no_write_enters_during_a_hold_or_with_a_stale_log_time() {
        for kind in [Plain, Transaction, Part] {
            for obstacle in [Hold, StaleLogTime] {
                assert_eq!(decide(kind, &[obstacle]).map_err(Obstacle::status), Err(Status::Busy));
            }
        }
    }

    #[test]
    fn lasting_obstacle_takes_precedence() {
        let status = |kind| admit(kind, |_| true).unwrap_err().status();
        assert_eq!([Plain, Transaction, Part].map(status), [Status::OverLimit, Status::OverLimit, Status::DiskFull]);
        assert_eq!(admit(Plain, |obstacle| obstacle != SizeLimit), Err(DiskFull));
    }

    #[test]
    fn transaction_cannot_bypass_the_limits_of_the_store() {
        for obstacle in [SizeLimit, DiskFull, SessionMemory, ReplyBacklog, TenantPriority, StoreOverload, ShardOverload]
        {
            assert_eq!(decide(Plain, &[obstacle]), Err(obstacle));
            assert_eq!(decide(Transaction, &[obstacle]).and(decide(Part, &[obstacle])), Err(obstacle));
        }
    }

    #[test]
    fn write_beyond_its_own_limit_uses_no_priority_and_no_allowance() {
        for obstacle in [SessionMemory, CopyMemory, ReplyBacklog] {
            let checked = checked(Plain, &[obstacle]);
            assert!(!checked.contains(&TenantPriority) && !checked.contains(&StoreOverload));
        }
        assert!(!checked(Part, &[PartMemory]).contains(&StoreOverload));
    }

    #[test]
    fn plain_write_waits_only_after_all_other_checks() {
        assert!(checked(Plain, &[]).ends_with(&[Preflight, Hold]));
    }
}
