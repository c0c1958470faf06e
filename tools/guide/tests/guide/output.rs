//! Compares the output that a page shows with the real one.
//!
//! A word with a digit, such as a version, a size or an ID, differs between runs. A reader copies such a word from the
//! real output into the next command, and [`Values`] does the same.

use std::collections::BTreeMap;

/// The length from which a word identifies something. Shorter ones are counts, which a later command does not mean.
const VALUE_BYTES_MIN: usize = 4;

/// The real value of each word that the page has shown.
#[derive(Default)]
pub struct Values(BTreeMap<String, String>);

impl Values {
    /// Returns whether `real` has the first line of `shown`, and learns the values of all lines that it has.
    pub fn compare(&mut self, shown: &[String], real: &str) -> bool {
        for line in shown {
            let Some(found) = real.lines().find(|real| matches(line, real)) else { continue };
            for (shown, real) in words(line).zip(words(found)) {
                if varies(shown) && shown.len() >= VALUE_BYTES_MIN {
                    self.0.insert(shown.to_owned(), real.to_owned());
                }
            }
        }
        shown.first().is_some_and(|line| real.lines().any(|real| matches(line, real)))
    }

    /// Replaces the shown words of `command` by their real values.
    pub fn substitute(&self, command: &str) -> String {
        let replace = |part: &str| {
            let word = part.trim_end_matches(is_separator);
            self.0.get(word).map_or(part.to_owned(), |real| part.replacen(word, real, 1))
        };
        command.split_inclusive(is_separator).map(replace).collect()
    }
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || "\"',:;={}()".contains(c)
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(is_separator).filter(|word| !word.is_empty());
    words.map(|word| if word.ends_with("...") { word } else { word.trim_end_matches('.') })
}

fn varies(word: &str) -> bool {
    word.contains(|c: char| c.is_ascii_digit()) || ["B", "KiB", "MiB", "GiB"].contains(&word)
}

fn matches(shown: &str, real: &str) -> bool {
    let shape = |line| {
        let mut shape: Vec<_> = words(line).map(|word| (!varies(word)).then_some(word)).collect();
        // A duration has a varying number of words.
        shape.dedup_by(|a, b| a.is_none() && b.is_none());
        shape
    };
    // A number that stands alone is a value that the page has written.
    if shown.parse::<i64>().is_ok() { shown == real } else { shape(shown) == shape(real) }
}

#[test]
fn only_words_with_digits_may_differ() {
    let compare = |shown: &str, real| Values::default().compare(&[shown.to_owned()], real);
    assert!(compare("expires in 29m 59s.", "a warning\nexpires  in 30m."));
    assert!(!compare("written, version 7", "deleted, version 7"));
    assert!(!compare("written, version 7", ""));
    assert!(!compare("-4", "4"));
}

#[test]
fn later_commands_get_the_real_values() {
    let mut values = Values::default();
    assert!(values.compare(&["16 keys at version 7168.".to_owned()], "8 keys at version 99."));
    assert_eq!(values.substitute("put 16 71680 --if-version '7168'"), "put 16 71680 --if-version '99'");
}
