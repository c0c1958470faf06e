//! The glob patterns of `KEYS` and `SCAN`: `*`, `?`, classes such as `[a-z]` and `[^x]`, and `\` to quote a byte.

use ringkv_wire::limits::KEY_BYTES_MAX;

/// Maximum length of a pattern from its first wildcard on. Matching takes up to this many steps per byte of a key.
const WILDCARD_BYTES_MAX: usize = 1024;
/// Number of steps after which the other clients get the thread.
const STEPS_PER_YIELD: usize = 1 << 18;

/// A parsed pattern.
#[derive(Debug, PartialEq, Eq)]
pub struct Pattern {
    prefix: Vec<u8>,
    /// The text from the first wildcard on.
    rest: Vec<u8>,
}

impl Pattern {
    /// Parses `text`. As in Redis, no syntax is invalid: an open class ends with the pattern.
    ///
    /// # Errors
    /// The text of the error reply, if the literal prefix is longer than a key or the rest is longer than 1,024 bytes.
    pub fn parse(mut text: &[u8]) -> Result<Pattern, String> {
        let mut prefix = Vec::new();
        while prefix.len() <= KEY_BYTES_MAX {
            let (byte, rest) = match text {
                [] | [b'*' | b'?' | b'[', ..] => break,
                [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (byte, rest),
            };
            prefix.push(*byte);
            text = rest;
        }
        if prefix.len() > KEY_BYTES_MAX || text.len() > WILDCARD_BYTES_MAX {
            return Err(format!(
                "ERR pattern is too long: use at most {KEY_BYTES_MAX} bytes before the first wildcard, and \
                 {WILDCARD_BYTES_MAX} from there on"
            ));
        }
        Ok(Pattern { prefix, rest: text.to_vec() })
    }

    /// Returns the bytes with which every matching key starts.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns whether `key` matches. Only the latest `*` needs backtracking, so the time is never exponential.
    ///
    /// `steps` counts the work since the task has last yielded, across calls.
    pub async fn matches(&self, key: &[u8], steps: &mut usize) -> bool {
        self.charge_attempt(steps).await;
        let Some(mut key) = key.strip_prefix(&self.prefix[..]) else { return false };
        let mut pattern = &self.rest[..];
        let mut retry = None;
        while let [byte, key_rest @ ..] = key {
            match (pattern, retry) {
                ([b'*'], _) => return true,
                ([b'*', rest @ ..], _) => (pattern, retry) = (rest, Some((rest, key))),
                _ => match (match_byte(pattern, *byte), retry) {
                    (Some(rest), _) => (pattern, key) = (rest, key_rest),
                    (None, Some((after_star, [_, later @ ..]))) => {
                        pattern = after_star;
                        key = later;
                        retry = Some((after_star, later));
                        self.charge_attempt(steps).await;
                    }
                    (None, _) => return false,
                },
            }
        }
        pattern.iter().all(|byte| *byte == b'*')
    }

    /// Counts the steps up to the next backtracking, which read the pattern at most once.
    async fn charge_attempt(&self, steps: &mut usize) {
        *steps += self.rest.len();
        if *steps > STEPS_PER_YIELD {
            *steps = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Returns the rest of `pattern` if its first element matches `byte`.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_negated, mut class) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (true, class),
        [b'[', class @ ..] => (false, class),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => return (*literal == byte).then_some(rest),
    };
    let mut is_member = false;
    loop {
        let (first, last, rest) = match class {
            [b'\\', quoted, rest @ ..] => (quoted, quoted, rest),
            [b']', rest @ ..] | rest @ [] => return (is_member != is_negated).then_some(rest),
            [first, b'-', last, rest @ ..] => (first.min(last), first.max(last), rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_member |= (*first..=*last).contains(&byte);
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn literal_prefix_ends_at_the_first_wildcard() {
        for (text, prefix) in [("user:*:x", "user:"), ("a\\*b?", "a*b"), ("[a]b", ""), ("a\\", "a\\")] {
            assert_eq!(Pattern::parse(text.as_bytes()).unwrap().prefix(), prefix.as_bytes());
        }
        assert!(Pattern::parse(&[b'?'; WILDCARD_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn many_stars_do_not_take_exponential_time() {
        let pattern = Pattern::parse(format!("{}b", "a*".repeat(200)).as_bytes()).unwrap();
        assert_eq!(pattern.matches(&[b'a'; 500], &mut 0).now_or_never(), Some(false));
    }

    #[test]
    fn one_long_key_does_not_keep_the_thread() {
        let pattern = Pattern::parse(format!("*{}b", "a".repeat(1_000)).as_bytes()).unwrap();
        assert_eq!(pattern.matches(&[b'a'; 5_000], &mut 0).now_or_never(), None);
    }
}
