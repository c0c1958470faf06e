//! The calls on several keys: transfers between accounts, reads of their total, and transactions on lists.

use std::time::Instant;

use bytes::Bytes;

use super::Caller;
use crate::history::CallSpan;
use crate::target::{ListStep, ReadResult, Target};
use crate::workload::{ACCOUNTS_PER_READ, PhaseKind};

/// The most steps of a transaction on lists.
const LIST_STEPS_MAX: u64 = 4;
/// The number of neighboring lists among which a step chooses. So few keys make most transactions depend on others.
const WINDOW_KEYS: u64 = 8;
/// The number of a worker's calls after which the window moves on by one key.
const CALLS_PER_KEY: u64 = 16;

impl<T: Target> Caller<T> {
    /// Returns a random number below `bound`, which is at most 100.
    fn draw(&self, bound: u64) -> u64 {
        u64::from(self.state.chooser.borrow_mut().percent()) % bound
    }

    /// Moves 1 to 100 from account `from` to another one, and returns the completion time.
    pub(super) async fn transfer(&mut self, from: u64) -> Instant {
        let drawn = self.state.chooser.borrow_mut().choose();
        let to = if drawn == from { (from + 1) % self.state.workload.keys } else { drawn };
        let amount = 1 + self.draw(100).cast_signed();
        let reply = self.target.transfer(self.key(from), self.key(to), amount).await;
        let completed = Instant::now();
        self.count_failed(&reply);
        self.state.counters.borrow_mut().conflicts += reply.unwrap_or(0);
        completed
    }

    /// Reads all accounts, counts a sum other than 0 as wrong, and returns the completion time.
    pub(super) async fn check_total(&mut self) -> Instant {
        let accounts = self.state.workload.keys;
        let mut total = Some(0);
        for first in (0..accounts).step_by(ACCOUNTS_PER_READ as usize) {
            let keys = (first..accounts.min(first + ACCOUNTS_PER_READ)).map(|number| self.key(number));
            let reply = self.target.get_atomically(keys.collect()).await;
            self.count_failed(&reply);
            let Ok(balances) = reply else { return Instant::now() };
            if self.state.kind == PhaseKind::Total {
                self.state.show_progress(first + balances.len() as u64);
            }
            for balance in balances.iter().flatten() {
                let balance = str::from_utf8(balance).ok().and_then(|text| text.parse::<i64>().ok());
                total = total.zip(balance).map(|(total, balance)| total + i128::from(balance));
            }
        }
        self.state.counters.borrow_mut().errors.wrong += u64::from(total != Some(0));
        Instant::now()
    }

    /// Appends to and reads some lists of the current window, and returns the completion time.
    pub(super) async fn use_lists(&mut self, invoked: Instant) -> Instant {
        let window = self.state.keys_completed() / CALLS_PER_KEY;
        let mut steps = Vec::new();
        for _ in 0..=self.draw(LIST_STEPS_MAX) {
            let number = (window + self.draw(WINDOW_KEYS)) % self.state.workload.keys;
            self.writes += 1;
            let unique = self.state.interval_id << 48 | self.writes << 16 | self.id.number;
            let element = (self.draw(2) == 0).then_some(unique);
            steps.push(ListStep { key: self.key(number), element });
        }
        let reply = match steps[..] {
            [ListStep { key, element: None }] => self.target.get(key).await.map(|found| vec![found.map(|it| it.bytes)]),
            _ => self.target.use_lists(&steps).await,
        };
        let completed = Instant::now();
        self.count_failed(&reply);
        if let Some(history) = &self.state.history {
            history.record_transaction(&steps, self.span(invoked, completed), &reply);
        }
        completed
    }

    /// Records a plain get of list `number`. Only the history can tell whether its elements are right.
    pub(super) fn record_list_read(&self, number: u64, span: CallSpan, reply: &ReadResult<'_>) {
        self.count_failed(reply);
        if let Some(history) = &self.state.history {
            let reply = reply.map(|found| vec![found.map(|found| Bytes::copy_from_slice(found.bytes))]);
            history.record_transaction(&[ListStep { key: self.key(number), element: None }], span, &reply);
        }
    }
}
