//! Variable-length integers (unsigned LEB128), and the byte strings and lists that they prefix.

use crate::codec::{Put, Reader, WireError};
use bytes::Bytes;

#[inline]
pub(super) fn put(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Reads an integer. Only the shortest encoding is valid, so that equal objects are equal bytes.
pub(super) fn get(r: &mut Reader) -> Result<u64, WireError> {
    decode(|| r.u8())
}

#[inline]
fn decode(mut next_byte: impl FnMut() -> Result<u8, WireError>) -> Result<u64, WireError> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = next_byte()?;
        if (byte == 0 && shift > 0) || (shift == 63 && byte > 1) {
            break;
        }
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(WireError::invalid("variable-length integer", value))
}

/// Like [`get`], from the start of a slice.
#[inline]
pub(super) fn take(rest: &mut &[u8]) -> Option<u64> {
    if let [byte @ ..0x80, tail @ ..] = *rest {
        *rest = tail;
        return Some(u64::from(*byte));
    }
    decode(|| rest.split_off_first().copied().ok_or(WireError::Truncated { wanted: 1, left: 0 })).ok()
}

#[inline]
pub(super) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put(bytes.len() as u64, out);
    out.put(bytes);
}

pub(super) fn get_bytes(r: &mut Reader) -> Result<Bytes, WireError> {
    let length = get(r)?;
    r.take(length as usize)
}

/// Like [`get_bytes`], for a field in which an empty string means `None`.
pub(super) fn get_optional_bytes(r: &mut Reader) -> Result<Option<Bytes>, WireError> {
    Ok(Some(get_bytes(r)?).filter(|bytes| !bytes.is_empty()))
}

pub(super) fn put_list<T>(items: &[T], out: &mut Vec<u8>, mut put_item: impl FnMut(&T, &mut Vec<u8>)) {
    put(items.len() as u64, out);
    items.iter().for_each(|item| put_item(item, out));
}

/// Reads the length of a list of at most `max` items, each of which takes at least one byte.
#[inline]
pub(super) fn get_count(r: &mut Reader, (what, max): (&'static str, usize)) -> Result<usize, WireError> {
    let count = get(r)?;
    let limit = max.min(r.remaining()) as u64;
    if count > limit { Err(WireError::LimitExceeded { what, got: count, limit }) } else { Ok(count as usize) }
}

/// Reads a list, with the `limit` of [`get_count`].
pub(super) fn get_list<T>(
    r: &mut Reader,
    limit: (&'static str, usize),
    mut get_item: impl FnMut(&mut Reader) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let count = get_count(r, limit)?;
    let mut items = Vec::with_capacity(count.min(1024));
    for _ in 0..count {
        items.push(get_item(r)?);
    }
    Ok(items)
}
