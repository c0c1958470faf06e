//! Inline comparison and copying of short byte strings.
//!
//! Most keys are short. For them, a call to `memcmp` or `memcpy` costs more than a few word-sized loads and stores.

use std::cmp::Ordering;

/// Number of leading bytes that are compared word by word. `memcmp` is faster for longer common prefixes.
const WORDWISE_BYTES_MAX: usize = 32;

/// Compares two byte strings lexicographically.
#[inline]
pub(crate) fn compare(mut a: &[u8], mut b: &[u8]) -> Ordering {
    for _ in 0..WORDWISE_BYTES_MAX / size_of::<u64>() {
        let (Some((x, rest_a)), Some((y, rest_b))) = (a.split_first_chunk(), b.split_first_chunk()) else { break };
        if x != y {
            return u64::from_be_bytes(*x).cmp(&u64::from_be_bytes(*y));
        }
        (a, b) = (rest_a, rest_b);
    }
    a.cmp(b)
}

/// Returns whether `a` and `b` are equal. Panics if their lengths differ.
#[inline]
pub(crate) fn equal(a: &[u8], b: &[u8]) -> bool {
    assert_eq!(a.len(), b.len(), "slices must have the same length");
    match a.len() {
        0 => true,
        len @ 1..4 => [0, len / 2, len - 1].into_iter().all(|at| a[at] == b[at]),
        4..8 => a.first_chunk::<4>() == b.first_chunk() && a.last_chunk::<4>() == b.last_chunk(),
        8..16 => a.first_chunk::<8>() == b.first_chunk() && a.last_chunk::<8>() == b.last_chunk(),
        16..=32 => a.first_chunk::<16>() == b.first_chunk() && a.last_chunk::<16>() == b.last_chunk(),
        _ => a == b,
    }
}

/// Copies `from` to the start of `to`. Panics if `to` is shorter.
#[inline]
pub(crate) fn copy(from: &[u8], to: &mut [u8]) {
    let to = &mut to[..from.len()];
    match from.len() {
        // Two fixed-size copies, one from each end, cover the string. They may overlap.
        8..16 => copy_ends::<8>(from, to),
        16..=32 => copy_ends::<16>(from, to),
        _ => to.copy_from_slice(from),
    }
}

#[inline]
fn copy_ends<const BYTES: usize>(from: &[u8], to: &mut [u8]) {
    if let (Some(first), Some(to)) = (from.first_chunk::<BYTES>(), to.first_chunk_mut()) {
        *to = *first;
    }
    if let (Some(last), Some(to)) = (from.last_chunk::<BYTES>(), to.last_chunk_mut()) {
        *to = *last;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_and_compare_match_slices_at_all_lengths() {
        for len in 0..70_usize {
            let from: Vec<u8> = (0..len).map(|at| (at * 89 + 1) as u8).collect();
            let mut to = vec![0; len + 3];
            copy(&from, &mut to);
            assert_eq!((&to[..len], &to[len..]), (from.as_slice(), [0; 3].as_slice()));
            assert!(equal(&from, &to[..len]));
            for at in 0..len {
                let mut other = from.clone();
                other[at] ^= 0x80;
                assert!(!equal(&from, &other), "byte {at} of {len}");
                for cut in [at, at + 1, len] {
                    assert_eq!(compare(&from, &other[..cut]), from.as_slice().cmp(&other[..cut]), "byte {at} of {len}");
                    assert_eq!(compare(&other[..cut], &from), other[..cut].cmp(&from), "byte {at} of {len}");
                }
            }
            assert_eq!(compare(&from, &from), Ordering::Equal);
        }
    }
}
