//! Measures the work of Lua's pattern matching before Lua does it.
//!
//! The matcher of Lua backtracks, recurses without a limit, and cannot be interrupted. This module tries the same
//! alternatives in the same order (Lua 5.1 manual, §5.4.1), and charges each. It needs only the ends of the matches.

use super::budget::{BYTES_PER_STEP, Budget, Limit};
use mlua::{Error, Result};

/// Maximum number of repetitions, options and parentheses that are open at a time.
const DEPTH_MAX: usize = 200;
const CAPTURES_MAX: usize = 32;
/// The steps for one byte of a pattern and one of the text, which both matchers compare.
const STEPS_PER_COMPARISON: usize = 4;
/// The number of comparisons that are charged together.
const CHARGE_INTERVAL: usize = 256;

/// The library function whose search is measured.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Search {
    /// `find` or `match`.
    First,
    /// `gsub`.
    Replace,
    /// `gmatch`, for which `^` is an ordinary character.
    Iterate,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Capture {
    Open(usize),
    Closed(usize, usize),
    Position,
}

struct Matcher<'a> {
    text: &'a [u8],
    captures: Vec<Capture>,
    budget: &'a Budget,
    /// The comparisons that have not been charged.
    comparisons: usize,
}

/// Charges the search for `pattern` in `text` from the offset `start`, and returns the number of matches.
///
/// # Errors
/// If the pattern is malformed, or the budget runs out.
pub fn measure(budget: &Budget, text: &[u8], pattern: &[u8], start: usize, search: Search) -> Result<usize> {
    let pattern = until_zero(pattern);
    let anchored = pattern.strip_prefix(b"^").filter(|_| search != Search::Iterate);
    let mut matcher = Matcher { text, captures: Vec::new(), budget, comparisons: 0 };
    let mut at = start;
    let mut matches = 0;
    while at <= text.len() {
        matcher.captures.clear();
        let end = matcher.end_of_match(at, anchored.unwrap_or(pattern), 0)?;
        matches += usize::from(end.is_some());
        if anchored.is_some() || (end.is_some() && search == Search::First) {
            break;
        }
        at = end.unwrap_or(at).max(at + 1);
    }
    budget.charge_as(Limit::Pattern, matcher.comparisons * STEPS_PER_COMPARISON).map(|()| matches)
}

/// Charges the search for the plain `needle` in `text`, which compares it wherever its first byte occurs.
///
/// # Errors
/// If the budget runs out.
pub fn measure_plain(budget: &Budget, text: &[u8], needle: &[u8]) -> Result<()> {
    let Some(first) = needle.first() else { return Ok(()) };
    let searched = &text[..memchr::memmem::find(text, needle).unwrap_or(text.len())];
    let comparisons = memchr::memchr_iter(*first, searched).count() * (1 + needle.len() / BYTES_PER_STEP);
    budget.charge_as(Limit::Pattern, comparisons + (searched.len() + needle.len()) / BYTES_PER_STEP)
}

/// Returns whether `find` takes `pattern` for plain text.
pub fn is_plain(pattern: &[u8]) -> bool {
    !until_zero(pattern).iter().any(|byte| b"^$*+?.([%-".contains(byte))
}

/// A zero byte ends a pattern in Lua 5.1.
fn until_zero(pattern: &[u8]) -> &[u8] {
    &pattern[..memchr::memchr(0, pattern).unwrap_or(pattern.len())]
}

/// Splits `pattern`, which is not empty, after its first character class.
fn split_class(pattern: &[u8]) -> Result<(&[u8], &[u8])> {
    let bytes = match pattern {
        [b'%'] => return Err(Error::runtime("malformed pattern (ends with '%')")),
        [b'%', ..] => 2,
        [b'[', ..] => {
            // The first member of a set may be a closing bracket.
            let first = if pattern.get(1) == Some(&b'^') { 2 } else { 1 };
            let mut at = first;
            loop {
                at += match pattern.get(at) {
                    None => return Err(Error::runtime("malformed pattern (missing ']')")),
                    Some(b']') if at > first => break at + 1,
                    Some(b'%') => 2,
                    Some(_) => 1,
                };
            }
        }
        _ => 1,
    };
    Ok(pattern.split_at(bytes))
}

fn is_in_class(byte: u8, class: &[u8]) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => is_in_named_class(byte, *letter),
        [b'[', b'^', members @ .., b']'] => !is_in_set(byte, members),
        [b'[', members @ .., b']'] => is_in_set(byte, members),
        _ => class == [byte],
    }
}

fn is_in_set(byte: u8, mut members: &[u8]) -> bool {
    loop {
        let is_member;
        (is_member, members) = match members {
            [] => return false,
            // A range can end with the first `%` of two. The second one then escapes the closing bracket.
            [b'%'] => return byte == b']',
            [b'%', letter, rest @ ..] => (is_in_named_class(byte, *letter), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_member {
            return true;
        }
    }
}

fn is_in_named_class(byte: u8, letter: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b'\t'..=b'\r' | b' '),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return byte == letter,
    };
    is_member == letter.is_ascii_lowercase()
}

impl Matcher<'_> {
    fn count(&mut self, comparisons: usize) -> Result<()> {
        self.comparisons += comparisons;
        if self.comparisons < CHARGE_INTERVAL {
            return Ok(());
        }
        self.budget.charge_as(Limit::Pattern, std::mem::take(&mut self.comparisons) * STEPS_PER_COMPARISON)
    }

    fn has_class_at(&mut self, at: usize, class: &[u8]) -> Result<bool> {
        self.count(class.len()).map(|()| self.text.get(at).is_some_and(|byte| is_in_class(*byte, class)))
    }

    /// Returns the end of the match of `pattern` that begins at the offset `at`.
    fn end_of_match(&mut self, mut at: usize, mut pattern: &[u8], depth: usize) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err(self.budget.exceed(Limit::Pattern));
        }
        loop {
            self.count(1)?;
            let next;
            (next, pattern) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok(Some(at).filter(|at| *at == self.text.len())),
                [b'(' | b')', ..] => return self.end_after_parenthesis(at, pattern, depth + 1),
                [b'%', b'b', open, close, rest @ ..] => (self.end_of_balanced(at, *open, *close)?, rest),
                [b'%', b'b', ..] => return Err(Error::runtime("unbalanced pattern")),
                [b'%', b'f', b'[', ..] => {
                    let (set, rest) = split_class(&pattern[2..])?;
                    self.count(2 * set.len())?;
                    let is_member = |at: usize| is_in_class(self.text.get(at).copied().unwrap_or(0), set);
                    (Some(at).filter(|at| !is_member(at.wrapping_sub(1)) && is_member(*at)), rest)
                }
                [b'%', b'f', ..] => return Err(Error::runtime("missing '[' after '%f' in pattern")),
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.end_of_copy(at, *digit)?, rest),
                _ => match split_class(pattern)? {
                    (class, [b'?', rest @ ..]) => {
                        if self.has_class_at(at, class)?
                            && let Some(end) = self.end_of_match(at + 1, rest, depth + 1)?
                        {
                            return Ok(Some(end));
                        }
                        (Some(at), rest)
                    }
                    (class, [kind @ (b'*' | b'+' | b'-'), rest @ ..]) => {
                        return self.end_after_repetition(at, class, *kind, rest, depth + 1);
                    }
                    (class, rest) => (self.has_class_at(at, class)?.then_some(at + 1), rest),
                },
            };
            let Some(next) = next else { return Ok(None) };
            at = next;
        }
    }

    fn end_after_repetition(
        &mut self,
        start: usize,
        class: &[u8],
        kind: u8,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        let mut at = start;
        loop {
            if kind == b'-'
                && let Some(end) = self.end_of_match(at, rest, depth)?
            {
                return self.count(class.len()).map(|()| Some(end));
            }
            if !self.has_class_at(at, class)? {
                break;
            }
            at += 1;
        }
        if kind != b'-' {
            for at in (start + usize::from(kind == b'+')..=at).rev() {
                if let Some(end) = self.end_of_match(at, rest, depth)? {
                    return Ok(Some(end));
                }
            }
        }
        Ok(None)
    }

    fn end_after_parenthesis(&mut self, at: usize, pattern: &[u8], depth: usize) -> Result<Option<usize>> {
        if let [b')', rest @ ..] = pattern {
            let open = self.captures.iter().enumerate().rev().find_map(|(index, capture)| match capture {
                Capture::Open(start) => Some((index, *start)),
                _ => None,
            });
            let (index, start) = open.ok_or_else(|| Error::runtime("invalid pattern capture"))?;
            self.captures[index] = Capture::Closed(start, at);
            let end = self.end_of_match(at, rest, depth);
            self.captures[index] = Capture::Open(start);
            return end;
        }
        if self.captures.len() == CAPTURES_MAX {
            return Err(Error::runtime("too many captures"));
        }
        let (capture, bytes) = if pattern.starts_with(b"()") { (Capture::Position, 2) } else { (Capture::Open(at), 1) };
        self.captures.push(capture);
        let end = self.end_of_match(at, &pattern[bytes..], depth);
        self.captures.pop();
        end
    }

    fn end_of_balanced(&mut self, start: usize, open: u8, close: u8) -> Result<Option<usize>> {
        if self.text.get(start) != Some(&open) {
            return Ok(None);
        }
        let mut level = 1;
        for at in start + 1..self.text.len() {
            self.count(1)?;
            level += if self.text[at] == close { -1 } else { i32::from(self.text[at] == open) };
            if level == 0 {
                return Ok(Some(at + 1));
            }
        }
        Ok(None)
    }

    /// Matches the text of the capture with the number `digit`.
    fn end_of_copy(&mut self, at: usize, digit: u8) -> Result<Option<usize>> {
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))).copied() {
            None | Some(Capture::Open(_)) => Err(Error::runtime("invalid capture index")),
            Some(Capture::Position) => Ok(None),
            Some(Capture::Closed(start, end)) => {
                self.count((end - start) / BYTES_PER_STEP)?;
                Ok(self.text[at..].starts_with(&self.text[start..end]).then_some(at + end - start))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::lua::budget::Limits;
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    /// The bound holds only if both matchers take the same path.
    #[test]
    fn matches_and_errors_are_those_of_lua() {
        let lua = mlua::Lua::new();
        let mut random = StdRng::seed_from_u64(1);
        let mut counts = [0; 3];
        let gsub = lua.load("return function(text, pattern) return select(2, text:gsub(pattern, '')) end");
        let gsub: mlua::Function = gsub.eval().unwrap();
        let items =
            "a a b . . %a %S %z %% % [ [ ] ] ^ $ * * + - - ? ( ( ) ) %1 %2 %bab %b %f[a] %f \0 [a-b] [^a] [a-%%]";
        let items = Vec::from_iter(items.split(' '));
        for _ in 0..30_000 {
            let mut join = |items: &[&str], count_max| {
                (0..random.random_range(0..=count_max)).map(|_| *items.choose(&mut random).unwrap()).collect::<String>()
            };
            let text = join(&["a", "a", "b", " ", "]", "^", "%", "-", "\0"], 8);
            let pattern = join(&items, 6);
            let found = measure(&Budget::new(Limits::LONG), text.as_bytes(), pattern.as_bytes(), 0, Search::Replace);
            match (found, gsub.call::<usize>((&*text, &*pattern))) {
                (Ok(found), Ok(expected)) if found == expected => counts[found.min(1)] += 1,
                (Err(Error::RuntimeError(found)), Err(error)) if error.to_string().contains(&found) => counts[2] += 1,
                other => panic!("{text:?} {pattern:?}: {other:?}"),
            }
        }
        assert!(counts.iter().all(|count| *count > 1000), "{counts:?}");
    }
}
