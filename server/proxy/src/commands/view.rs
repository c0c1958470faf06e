//! The replies of the commands that read one key.

use super::Context;
use crate::resp::write;
use std::time::Duration;

/// The property of a key that a command returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// `GET`.
    Value,
    /// `STRLEN`.
    Length,
    /// `TYPE`.
    Type,
    /// `GETRANGE`, with the first and the last offset. A negative offset counts from the end.
    Range(i32, i32),
    /// `TTL` or `PTTL`, with the unit in ms.
    Ttl(u16),
    /// `EXPIRETIME` or `PEXPIRETIME`, with the unit in ms.
    ExpireTime(u16),
}

impl View {
    /// Returns the view for `GETRANGE`. No value is long enough to tell large offsets apart, except by their order.
    pub fn range(first: i64, last: i64) -> View {
        let clamp = |offset: i64| offset.clamp(i32::MIN.into(), i32::MAX.into()) as i32;
        if last < 0 && first > last && first < 0 { View::Range(1, 0) } else { View::Range(clamp(first), clamp(last)) }
    }

    /// Appends the reply for a key whose value and remaining TTL are `found`.
    pub fn write(self, found: Option<(&[u8], Option<Duration>)>, context: Context, out: &mut Vec<u8>) {
        let rounded = |ms: i64, unit_ms: u16| ms.saturating_add(i64::from(unit_ms / 2)) / i64::from(unit_ms);
        match (self, found) {
            (View::Value, Some((value, _))) => write::bulk(out, value),
            (View::Value, None) => write::null(out, context.version),
            (View::Length, _) => write::integer(out, found.map_or(0, |(value, _)| value.len() as i64)),
            (View::Type, _) => write::simple(out, if found.is_some() { "string" } else { "none" }),
            (View::Range(first, last), _) => {
                let value = found.map_or(&[][..], |(value, _)| value);
                let index = |offset: i32| match usize::try_from(offset) {
                    Ok(offset) => offset,
                    Err(_) => value.len().saturating_sub(offset.unsigned_abs() as usize),
                };
                write::bulk(out, value.get(index(first)..value.len().min(index(last) + 1)).unwrap_or_default());
            }
            (View::Ttl(_) | View::ExpireTime(_), None) => write::integer(out, -2),
            (View::Ttl(_) | View::ExpireTime(_), Some((_, None))) => write::integer(out, -1),
            (View::Ttl(unit_ms), Some((_, Some(ttl)))) => write::integer(out, rounded(ttl.as_millis() as i64, unit_ms)),
            (View::ExpireTime(unit_ms), Some((_, Some(ttl)))) => {
                write::integer(out, rounded(context.now_ms.saturating_add(ttl.as_millis() as i64), unit_ms));
            }
        }
    }
}
