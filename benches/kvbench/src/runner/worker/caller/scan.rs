//! Scans, and the checks of their rows.

use std::time::Instant;

use super::Caller;
use crate::target::Target;

impl<T: Target> Caller<T> {
    /// Reads up to `limit` rows in key order from key `first` on, and returns the completion time.
    pub(super) async fn scan(&mut self, first: u64, limit: u64, invoked: Instant) -> Instant {
        let formatter = &self.state.formatter;
        let reply = self.target.scan(self.key(first), formatter.end(), limit).await;
        let completed = Instant::now();
        self.count_failed(&reply);
        let Ok(rows) = reply else { return completed };
        // The loaded keys have consecutive numbers, so the scan must return those of this range.
        let loaded = first..(first + limit).min(self.state.workload.keys);
        let mut next = first;
        let mut found = 0;
        let mut misplaced = 0;
        for (key, value) in &rows {
            let number = formatter.number(key);
            if number < next {
                misplaced += 1;
                continue;
            }
            next = number.saturating_add(1);
            found += u64::from(loaded.contains(&number));
            // A row has a value that its key had during the scan, so a history can treat it as a get.
            self.check_read(number, self.span(invoked, completed), &Ok(Some(value.borrowed())));
        }
        let mut counters = self.state.counters.borrow_mut();
        counters.scanned_rows += rows.len() as u64;
        counters.errors.wrong += misplaced;
        if !self.state.allow_absent {
            counters.errors.absent += loaded.end.saturating_sub(first + found);
        }
        completed
    }
}
