//! The rate limit of each call site, as a pure policy with fixed windows of one minute.
//!
//! A site logs up to 5 different warnings or errors at once, so that several failed peers each get a line. It
//! suppresses repetitions and further texts, and reports their number at the end of the window. While that goes on,
//! each window makes room for only one new text. A window without suppressed lines resets the site.
//!
//! Informational lines report changes of state, which may repeat. A site logs 20 of them per window.

use crate::log::record::Record;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tracing::Level;

const WINDOW: Duration = Duration::from_secs(60);
const WARNINGS_MAX: usize = 5;
const INFOS_MAX: usize = 20;

/// The state of all call sites. Its size is bounded by the number of log statements in the program.
#[derive(Default)]
pub(super) struct Limiter {
    sites: BTreeMap<usize, Site>,
}

struct Site {
    window_end: Instant,
    /// The messages that count toward the limit, oldest first.
    logged: Vec<String>,
    /// The number of suppressed records in this window, and the last of them.
    suppressed: Option<(u64, Record)>,
}

impl Limiter {
    /// Returns `record` unless the limit of `site` suppresses it.
    pub fn admit(&mut self, now: Instant, site: usize, record: Record) -> Option<Record> {
        if matches!(record.level, Level::DEBUG | Level::TRACE) {
            return Some(record);
        }
        let new = || Site { window_end: now + WINDOW, logged: Vec::new(), suppressed: None };
        let site = self.sites.entry(site).or_insert_with(new);
        if now >= site.window_end && site.suppressed.is_none() {
            *site = new();
        }
        let has_room = match record.level {
            Level::INFO => site.logged.len() < INFOS_MAX,
            _ => site.logged.len() < WARNINGS_MAX && !site.logged.contains(&record.message),
        };
        if has_room {
            site.logged.push(record.message.clone());
            return Some(record);
        }
        site.suppressed = Some((site.suppressed.take().map_or(1, |(count, _)| count + 1), record));
        None
    }

    /// Returns the summaries of the windows that have ended at `now`, or of all windows if `all` is set.
    pub fn take_summaries(&mut self, now: Instant, all: bool) -> Vec<Record> {
        let mut summaries = Vec::new();
        for site in self.sites.values_mut().filter(|site| all || now >= site.window_end) {
            let Some((count, last)) = site.suppressed.take() else { continue };
            site.window_end = now + WINDOW;
            if last.level == Level::INFO {
                site.logged.clear();
            } else if site.logged.len() == WARNINGS_MAX {
                site.logged.remove(0);
            }
            summaries.push(last.into_summary(count));
        }
        summaries
    }

    /// Returns the time at which the next summary is due.
    pub fn next_summary(&self) -> Option<Instant> {
        self.sites.values().filter(|site| site.suppressed.is_some()).map(|site| site.window_end).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Logs 10 records per second for 10 minutes, and returns the output.
    fn flood(level: Level, message: impl Fn(u64) -> String) -> Vec<Record> {
        let mut limiter = Limiter::default();
        let start = Instant::now();
        let mut output = Vec::new();
        for step in 0..6000 {
            let now = start + Duration::from_millis(100 * step);
            output.extend(limiter.take_summaries(now, false));
            output.extend(limiter.admit(now, 1, Record::new(level, &message(step))));
        }
        output.extend(limiter.take_summaries(start, true));
        assert_eq!(output.iter().map(|record| record.suppressed.max(1)).sum::<u64>(), 6000, "every line is counted");
        output
    }

    #[test]
    fn steady_condition_logs_once_per_minute() {
        assert_eq!(flood(Level::WARN, |_| "db2 is down".to_owned()).len(), 1 + 10);
    }

    #[test]
    fn changing_texts_are_bounded_except_for_debugging() {
        assert_eq!(flood(Level::ERROR, |step| step.to_string()).len(), WARNINGS_MAX + 9 + 10);
        assert_eq!(flood(Level::INFO, |step| step.to_string()).len(), (INFOS_MAX + 1) * 10);
        assert_eq!(flood(Level::DEBUG, |step| step.to_string()).len(), 6000);
    }

    #[test]
    fn other_text_other_site_and_quiet_minute_each_get_a_line() {
        let mut limiter = Limiter::default();
        let now = Instant::now();
        let mut admits = |now, site, text| limiter.admit(now, site, Record::new(Level::WARN, text)).is_some();
        assert!(admits(now, 1, "db2") && admits(now, 1, "db3") && admits(now, 2, "db2"));
        assert!(!admits(now, 1, "db2") && admits(now + WINDOW, 2, "db2"));
        assert_eq!(limiter.next_summary(), Some(now + WINDOW));
    }
}
