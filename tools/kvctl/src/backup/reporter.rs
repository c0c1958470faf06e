//! Shows the warnings and the progress of backups, exports and imports on standard error.

use indicatif::{HumanBytes, ProgressBar};
use ringkv_backup::reporter::{Phase, Reporter};
use ringkv_process::errln;

/// Prints warnings, and draws progress on a bar. A phase sets the bar's prefix to a verb, and its message to a noun.
pub struct TerminalReporter(pub ProgressBar);

impl TerminalReporter {
    /// Returns a reporter that shows only warnings.
    pub fn without_bar() -> TerminalReporter {
        TerminalReporter(ProgressBar::hidden())
    }
}

impl Reporter for TerminalReporter {
    fn warn(&self, message: &str) {
        errln!("kvctl: {message}");
    }

    fn start_phase(&self, phase: Phase, total: u64) {
        let (verb, noun) = match phase {
            Phase::Backup => ("backing up", "shards"),
            Phase::Verify => ("verifying", "keys"),
            Phase::Restore => ("restoring", "keys"),
        };
        // Unlike the setters, these two calls draw no frame with only a part of the labels.
        self.0.clone().with_prefix(verb).with_message(noun).set_length(total);
        self.0.reset();
    }

    fn advance(&self, items: u64) {
        self.0.inc(items);
    }

    fn set_read_bytes(&self, bytes: u64) {
        self.0.set_message(format!("shards, {} read", HumanBytes(bytes)));
    }
}
