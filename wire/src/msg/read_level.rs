//! The consistency that a read asks for, and the basis on which a store has served it (PROTOCOL.md §6.2).

use crate::codec::{Put, Reader, WireError};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// The consistency of a read, which also decides the replicas that may serve it.
///
/// The text forms are `linearizable`, `read-index`, `any`, and `bounded:` with a whole number of `ms`, `s`, `m` or `h`.
///
/// ```
/// # use ringkv_wire::msg::client::ReadLevel;
/// assert_eq!("bounded:2s".parse(), Ok(ReadLevel::Bounded(std::time::Duration::from_secs(2))));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadLevel {
    /// Linearizable, from the leader. It uses its lease if that is valid by both its own clock and the client's, and
    /// ReadIndex otherwise.
    #[default]
    Linearizable,
    /// Linearizable, from the leader. It always uses ReadIndex, which costs a round trip to a quorum but does not
    /// depend on clock rates (Raft dissertation §6.4).
    ReadIndex,
    /// From any replica that can prove that it has every write that was acknowledged this long before the call began.
    /// The result also includes the client's own acknowledged writes, and is never older than its earlier results.
    ///
    /// The bound is rounded down to whole milliseconds, and is at most 2^32 - 1 ms (49 days). A bound below 1 ms means
    /// [`ReadLevel::ReadIndex`]. The proof needs clocks that run at no less than 80% of the true rate.
    Bounded(Duration),
    /// The state of any intact voter, even if the shard has no leader or no majority. The result was committed once,
    /// but it may be of any age, lack the client's own writes, be older than an earlier result, or have expired.
    Any,
}

impl ReadLevel {
    /// Returns whether a follower may serve the read.
    pub fn allows_stale(self) -> bool {
        matches!(self, ReadLevel::Bounded(_) | ReadLevel::Any)
    }

    /// Returns the level's code and its bound in ms, which is 0 unless the code is 3.
    pub(super) fn to_wire(self) -> (u8, u32) {
        match self {
            ReadLevel::Linearizable => (1, 0),
            ReadLevel::ReadIndex => (2, 0),
            ReadLevel::Bounded(bound) => match u32::try_from(bound.as_millis()).unwrap_or(u32::MAX) {
                // A lease read could lack a committed write that a follower has returned already.
                0 => (2, 0),
                bound_ms => (3, bound_ms),
            },
            ReadLevel::Any => (4, 0),
        }
    }

    /// Reverses `to_wire`.
    fn from_wire(code: u8, bound_ms: u32) -> Result<ReadLevel, WireError> {
        match (code, bound_ms) {
            (1, 0) => Ok(ReadLevel::Linearizable),
            (2, 0) => Ok(ReadLevel::ReadIndex),
            (3, 1..) => Ok(ReadLevel::Bounded(Duration::from_millis(bound_ms.into()))),
            (4, 0) => Ok(ReadLevel::Any),
            (1..=4, _) => Err(WireError::invalid("staleness bound", bound_ms)),
            _ => Err(WireError::invalid("read level", code)),
        }
    }

    /// Appends the end of a request header: the bound, and for a bounded read `min_index`.
    pub(super) fn encode_bound(self, min_index: u64, out: &mut Vec<u8>) {
        let (_, bound_ms) = self.to_wire();
        out.put_u32(bound_ms);
        if bound_ms > 0 {
            out.put_u64(min_index);
        }
    }

    /// Reads what [`ReadLevel::encode_bound`] has written for the level `code`. Returns the level and the index.
    pub(super) fn decode(code: u8, r: &mut Reader) -> Result<(ReadLevel, u64), WireError> {
        let level = ReadLevel::from_wire(code, r.u32()?)?;
        Ok((level, if matches!(level, ReadLevel::Bounded(_)) { r.u64()? } else { 0 }))
    }

    /// Returns the level as a store receives it, with the bound rounded and limited.
    #[doc(hidden)]
    pub fn normalized(self) -> ReadLevel {
        let (code, bound_ms) = self.to_wire();
        ReadLevel::from_wire(code, bound_ms).unwrap_or_default()
    }
}

impl fmt::Display for ReadLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadLevel::Linearizable => f.write_str("linearizable"),
            ReadLevel::ReadIndex => f.write_str("read-index"),
            ReadLevel::Bounded(bound) => write!(f, "bounded:{}ms", bound.as_millis()),
            ReadLevel::Any => f.write_str("any"),
        }
    }
}

impl FromStr for ReadLevel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ReadLevel, Self::Err> {
        let bounded = || {
            let bound = text.strip_prefix("bounded:")?;
            let (number, unit) = bound.split_at(bound.find(|c: char| !c.is_ascii_digit())?);
            let units = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000)];
            let (_, unit_ms) = units.into_iter().find(|(name, _)| *name == unit)?;
            Some(ReadLevel::Bounded(Duration::from_millis(number.parse::<u64>().ok()?.saturating_mul(unit_ms))))
        };
        match text {
            "linearizable" => Ok(ReadLevel::Linearizable),
            "read-index" => Ok(ReadLevel::ReadIndex),
            "any" => Ok(ReadLevel::Any),
            _ => bounded().ok_or(
                "expected linearizable, read-index, any, or bounded:TIME with a whole number of ms, s, m or h, such as \
                 bounded:200ms",
            ),
        }
    }
}

/// The evidence that a store has for the freshness of a read's results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadBasis {
    /// The reply is not that of a read, or the replica cannot tell how old its state is.
    #[default]
    None,
    /// The leader held its lease.
    Lease,
    /// The leader has confirmed its leadership with a heartbeat round.
    ReadIndex,
    /// The state was current at some time no earlier than `staleness_us` before the request arrived.
    Proof {
        /// The bound, in µs. It includes a margin for clock drift.
        staleness_us: u64,
    },
}

impl ReadBasis {
    /// Returns how long before the request's arrival the state was last known to be current, if that is known.
    pub fn staleness(self) -> Option<Duration> {
        match self {
            ReadBasis::None => None,
            ReadBasis::Lease | ReadBasis::ReadIndex => Some(Duration::ZERO),
            ReadBasis::Proof { staleness_us } => Some(Duration::from_micros(staleness_us)),
        }
    }

    /// Returns the code and the time field of a status header. Only a leader knows the log time, so a proof's
    /// staleness takes its place.
    pub(super) fn to_wire(self, log_time_ms: u64) -> (u8, u64) {
        match self {
            ReadBasis::None => (0, log_time_ms),
            ReadBasis::Lease => (1, log_time_ms),
            ReadBasis::ReadIndex => (2, log_time_ms),
            ReadBasis::Proof { staleness_us } => (3, staleness_us),
        }
    }

    /// Reverses [`ReadBasis::to_wire`]. Returns the basis and the log time.
    pub(super) fn from_wire(code: u8, time: u64) -> Result<(ReadBasis, u64), WireError> {
        match code {
            0 => Ok((ReadBasis::None, time)),
            1 => Ok((ReadBasis::Lease, time)),
            2 => Ok((ReadBasis::ReadIndex, time)),
            3 => Ok((ReadBasis::Proof { staleness_us: time }, 0)),
            _ => Err(WireError::invalid("read basis", code)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_rounded_down_and_limited() {
        let normalized = |bound| ReadLevel::Bounded(bound).normalized().to_string();
        let bounds = [Duration::ZERO, Duration::from_micros(999), Duration::from_micros(1_999), Duration::MAX];
        assert_eq!(bounds.map(normalized), ["read-index", "read-index", "bounded:1ms", "bounded:4294967295ms"]);
        assert!([(0, 0), (1, 1), (3, 0), (4, 1), (5, 0)].iter().all(|&(c, ms)| ReadLevel::from_wire(c, ms).is_err()));
    }

    #[test]
    fn text_forms_round_trip() {
        for text in ["linearizable", "read-index", "any", "bounded:0ms", "bounded:200ms"] {
            assert_eq!(text.parse::<ReadLevel>().map(|level| level.to_string()).as_deref(), Ok(text));
        }
        assert!("bounded:18446744073709551615h".parse::<ReadLevel>().is_ok());
        for text in ["", "bounded", "bounded:", "bounded:5", "bounded:ms", "bounded:-1s", "bounded:1.5s", "bounded:1é"]
        {
            assert!(text.parse::<ReadLevel>().is_err(), "{text}");
        }
    }
}
