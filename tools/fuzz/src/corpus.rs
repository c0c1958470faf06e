//! The stored inputs of each target, in `corpus/<target>.b64`.
//!
//! Each line is one input in Base64. An input that once found a bug is followed by a space and a note.
//!
//! A corpus includes the seeds from the time when it was written. The encoders produce the seeds, so a missing seed
//! shows that a format has changed, even if the decoder still accepts the old one.

use crate::{ACCEPTED_MIN, Target, mutations};
use base64::prelude::{BASE64_STANDARD, Engine};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The stored inputs of one target.
pub struct Corpus {
    target: Target,
    /// Each input with its note, which may be empty.
    inputs: BTreeMap<Vec<u8>, String>,
}

fn path(target: Target) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name).with_extension("b64")
}

impl Corpus {
    /// Reads the corpus of `target`, which is empty if it has no file. Fails if the file is unreadable or malformed.
    pub fn read(target: Target) -> io::Result<Corpus> {
        let text = match fs::read_to_string(path(target)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        let mut inputs = BTreeMap::new();
        for (number, line) in (1..).zip(text.lines()) {
            let (input, note) = line.split_once(' ').unwrap_or((line, ""));
            let malformed = |error| io::Error::other(format!("{}:{number}: {error}", path(target).display()));
            inputs.insert(BASE64_STANDARD.decode(input).map_err(malformed)?, note.to_owned());
        }
        Ok(Corpus { target, inputs })
    }

    /// Replaces the file. Fails if it cannot be written.
    pub fn write(&self) -> io::Result<()> {
        let lines = self.inputs.iter().map(|(input, note)| format!("{} {note}", BASE64_STANDARD.encode(input)));
        fs::write(path(self.target), lines.map(|line| line.trim_end().to_owned() + "\n").collect::<String>())
    }

    /// Returns the inputs, in ascending order.
    pub fn inputs(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.inputs.keys()
    }

    /// Runs the target on all inputs, and returns the number that it accepts.
    ///
    /// # Errors
    /// Returns a message with the remedy if a seed is missing, or if fewer than [`ACCEPTED_MIN`] inputs are accepted.
    pub fn replay(&self) -> Result<usize, String> {
        let name = self.target.name;
        let accepted = self.count_accepted();
        let missing = self.missing_seeds().len();
        if accepted >= ACCEPTED_MIN && missing == 0 {
            return Ok(accepted);
        }
        Err(format!(
            "the corpus of `{name}` is stale: {accepted} of {} inputs are accepted (minimum {ACCEPTED_MIN}), and \
             {missing} seeds are missing; run `cargo run -p ringkv-fuzz -- regenerate`",
            self.inputs.len()
        ))
    }

    /// Renews a stale corpus: drops the refused inputs that have no note, and adds the seeds and accepted mutations of
    /// them. Any other corpus stays as it is, because its refused inputs reach the errors behind the header.
    pub fn regenerate(&mut self) {
        if self.replay().is_ok() {
            return;
        }
        let run = self.target.run;
        let seeds = (self.target.seeds)();
        self.inputs.retain(|input, note| !note.is_empty() || run(input));
        let accepted = mutations(&seeds).filter(|input| run(input)).take(ACCEPTED_MIN);
        for input in accepted.chain(self.missing_seeds()) {
            self.inputs.entry(input).or_default();
        }
    }

    fn count_accepted(&self) -> usize {
        self.inputs().filter(|input| (self.target.run)(input)).count()
    }

    fn missing_seeds(&self) -> Vec<Vec<u8>> {
        (self.target.seeds)().into_iter().filter(|seed| !self.inputs.contains_key(seed)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corpus_of_another_version_is_stale_until_it_is_regenerated() {
        let target = crate::TARGETS.into_iter().find(|target| target.name == "sessions").unwrap();
        // The first byte of a session table is its version.
        let outdated = |input: &Vec<u8>| ([&[99], input.get(1..).unwrap_or_default()].concat(), String::new());
        let mut corpus = Corpus { target, inputs: Corpus::read(target).unwrap().inputs().map(outdated).collect() };
        corpus.inputs.insert(vec![99], "found a bug".into());
        let message = corpus.replay().unwrap_err();
        assert!(message.contains("stale: 0 of") && message.contains("-- regenerate"), "{message}");

        corpus.regenerate();
        assert!(corpus.replay().is_ok());
        assert_eq!(Vec::from_iter(corpus.inputs().filter(|input| input[0] == 99)), [&[99]]);
    }
}
