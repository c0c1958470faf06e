//! The checker's record of the acknowledged writes, and the verdict that follows from it. It does no I/O.

use std::collections::VecDeque;
use std::fmt;

use serde::Serialize;

/// The fewest rounds over which the reads of the old writes are spread, so that they do not become the hottest keys.
const ROUNDS_MIN: usize = 16;
/// The most verified writes that [`Ledger::trim`] keeps for further reads.
const VERIFIED_MAX: usize = 100_000;

/// The acknowledged writes of one kind.
#[derive(Debug, Default)]
pub struct Ledger<W> {
    /// The writes that wait for a successful read.
    pub unread: VecDeque<W>,
    /// The verified writes that are read again, in the order of their next read.
    old: VecDeque<W>,
    acknowledged: u64,
    verified: u64,
    lost: u64,
    pub first_lost: Option<W>,
}

impl<W: Clone> Ledger<W> {
    pub fn acknowledge(&mut self, write: W) {
        self.acknowledged += 1;
        self.unread.push_back(write);
    }

    /// Returns the next writes to read: up to `limit` unread ones, and up to `limit` old ones.
    pub fn due(&self, limit: usize) -> (Vec<W>, Vec<W>) {
        let old = limit.min(self.old.len().div_ceil(ROUNDS_MIN));
        (self.unread.iter().take(limit).cloned().collect(), self.old.iter().take(old).cloned().collect())
    }

    /// Counts the old writes as unread again, so that only a new read verifies them.
    pub fn forget_reads(&mut self) {
        self.verified -= self.old.len() as u64;
        self.unread.append(&mut self.old);
    }

    /// Records the reads of the writes that [`Ledger::due`] has returned: whether each was found, if that is known.
    pub fn record(&mut self, unread: &[Option<bool>], old: &[Option<bool>]) {
        for found in old {
            match (self.old.pop_front(), found) {
                (Some(write), Some(false)) => {
                    self.verified -= 1;
                    self.lose(write);
                }
                (write, _) => self.old.extend(write),
            }
        }
        for found in unread {
            match (self.unread.pop_front(), found) {
                (Some(write), Some(false)) => self.lose(write),
                (Some(write), Some(true)) => {
                    self.verified += 1;
                    self.old.push_back(write);
                }
                (write, _) => self.unread.extend(write),
            }
        }
    }

    /// Drops random old writes, so that an endless run has bounded memory. They still count as verified.
    pub fn trim(&mut self) {
        while self.old.len() > VERIFIED_MAX {
            self.old.swap_remove_back(rand::random_range(0..VERIFIED_MAX));
        }
    }

    fn lose(&mut self, write: W) {
        self.lost += 1;
        self.first_lost.get_or_insert(write);
    }
}

/// The counts so far. The writes that are neither verified nor lost wait for a successful read.
#[derive(Debug, Clone, Serialize)]
pub struct Verdict {
    /// `starting`, `ok` or `lost`.
    state: &'static str,
    pub acknowledged: u64,
    /// The acknowledged writes that every read so far has found.
    pub verified: u64,
    /// The acknowledged writes that a read has proved to be missing.
    pub lost: u64,
    /// A sentence about the first lost write.
    detail: Option<String>,
}

impl Verdict {
    /// Adds up `ledgers`. `detail` describes the first lost write.
    pub fn new<W>(ledgers: &[Ledger<W>], detail: Option<String>) -> Verdict {
        let acknowledged = ledgers.iter().map(|ledger| ledger.acknowledged).sum();
        let verified = ledgers.iter().map(|ledger| ledger.verified).sum();
        let lost = ledgers.iter().map(|ledger| ledger.lost).sum();
        let state = match (lost, verified) {
            (0, 0) => "starting",
            (0, _) => "ok",
            _ => "lost",
        };
        Verdict { state, acknowledged, verified, lost, detail }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Verdict { acknowledged, verified, lost, detail, .. } = self;
        let word = match lost {
            0 if verified == acknowledged && *verified > 0 => "PASSED",
            0 => "INCOMPLETE",
            _ => "FAILED",
        };
        write!(f, "{word}: {acknowledged} writes acknowledged, {verified} verified, {lost} lost.")?;
        match (detail, acknowledged - verified - lost) {
            (Some(detail), _) => write!(f, " {detail}"),
            (None, 0) => Ok(()),
            (None, unread) => write!(f, " {unread} could not be read back before the end."),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_reads_are_repeated_and_each_loss_counts_once() {
        let mut ledger = Ledger::default();
        (1..=3).for_each(|number| ledger.acknowledge(number));
        ledger.record(&[Some(true), None, Some(false)], &[]);
        assert_eq!((ledger.due(8), ledger.verified, ledger.lost), ((vec![2], vec![1]), 1, 1));
        ledger.record(&[Some(true)], &[None]);
        assert_eq!((ledger.due(8), ledger.verified, ledger.lost), ((vec![], vec![1]), 2, 1));
        ledger.record(&[], &[Some(false)]);
        assert_eq!((ledger.due(8), ledger.verified, ledger.lost), ((vec![], vec![2]), 1, 2));
        assert_eq!((ledger.acknowledged, ledger.first_lost), (3, Some(3)));
    }

    #[test]
    fn the_verdict_passes_only_if_the_last_check_has_read_every_write() {
        let mut ledger = Ledger::default();
        let word = |ledger: &Ledger<u64>| {
            Verdict::new(std::slice::from_ref(ledger), None).to_string().split(':').next().unwrap().to_owned()
        };
        assert_eq!(word(&ledger), "INCOMPLETE");
        ledger.acknowledge(1);
        ledger.record(&[Some(true)], &[]);
        ledger.forget_reads();
        ledger.record(&[None], &[]);
        assert_eq!(word(&ledger), "INCOMPLETE");
        ledger.record(&[Some(true)], &[]);
        assert_eq!(word(&ledger), "PASSED");
    }

    #[test]
    fn memory_is_bounded() {
        let mut ledger = Ledger::default();
        for number in 0..VERIFIED_MAX as u64 + 10 {
            ledger.acknowledge(number);
            ledger.record(&[Some(true)], &[]);
            ledger.trim();
        }
        assert_eq!((ledger.old.len(), ledger.verified), (VERIFIED_MAX, VERIFIED_MAX as u64 + 10));
    }
}
