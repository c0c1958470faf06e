//! Drives the [turns](ringkv_session::transaction::TurnState) of a read-modify-write loop.

use crate::client::TimeLimit;
use crate::internal::ClientExt;
use crate::request::{Async, Mode, Options};
use crate::{Bytes, Client};
use futures_util::future::join_all;
use ringkv_session::transaction::{Footprint, TurnState};
use ringkv_session::{Call, Command, Completion};
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The least timeout of the calls that end a turn. They must still leave when the loop has timed out.
const END_MS_MIN: u64 = 20;

/// The turns of one loop. It makes no call before the first conflict, and dropping it ends the turn.
pub struct TurnGuard<'a, M: Mode = Async> {
    client: &'a Client<M>,
    state: TurnState,
    /// The map by which the turn was planned, or `None` before the first conflict.
    map: Option<Arc<ClusterMap>>,
    run_start: Instant,
}

fn whole_ms(duration: Duration) -> u64 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX).into()
}

/// Runs `calls` at the same time. The result lacks those that the end of the client has interrupted.
async fn run_all<M: Mode>(client: &Client<M>, calls: Vec<Call>) -> Vec<Completion> {
    let Ok(queue) = client.mode.calls() else { return Vec::new() };
    let replies = Vec::from_iter(calls.into_iter().map(|call| queue.submit(call)));
    join_all(replies).await.into_iter().flatten().collect()
}

impl<'a, M: Mode> TurnGuard<'a, M> {
    /// Creates the state of a loop whose first run begins now.
    pub fn new(client: &'a Client<M>) -> TurnGuard<'a, M> {
        TurnGuard { client, state: TurnState::default(), map: None, run_start: Instant::now() }
    }

    /// Returns whether other clients take turns on `key`. The loop has the time `left`.
    pub(crate) async fn is_busy(&self, key: &Bytes, left: Duration) -> bool {
        let Ok(map) = self.client.map().run(Options::within(left)).await else { return false };
        let probe = TurnState::probe(&map, self.client.keyspace, key, whole_ms(left));
        run_all(self.client, Vec::from_iter(probe)).await.iter().any(TurnState::is_busy)
    }

    /// Waits for a turn after the conflict of `run`, for less than the loop's time `left`. Returns whether it has one.
    /// Otherwise the caller should back off, and run without it.
    pub async fn take(&mut self, run: Footprint, left: Duration) -> bool {
        let limit = TimeLimit::start(left);
        let left_ms = whole_ms(left);
        let run_ms = whole_ms(self.run_start.elapsed());
        let Ok(map) = self.client.map().run(Options::within(left)).await else { return false };
        let ends = self.state.on_conflict(&map, run, run_ms, left_ms.max(END_MS_MIN), ringkv_net::unique_id());
        self.map = Some(map);
        // The new turn has another owner, and would queue behind the previous one.
        run_all(self.client, ends).await;
        loop {
            let calls = self.state.calls(whole_ms(limit.left()));
            if calls.is_empty() {
                self.run_start = Instant::now();
                return self.state.is_held();
            }
            let completions = run_all(self.client, calls).await;
            self.state.on_completions(&completions);
        }
    }

    /// Returns the commit `command`, changed so that it does not wait for this turn.
    pub(crate) fn mark(&self, mut command: Command) -> Command {
        debug_assert!(self.map.is_some() || !self.state.is_held(), "a commit must not wait for its own turn");
        if let Some(map) = &self.map {
            self.state.mark(map, &mut command);
        }
        command
    }

    /// Changes a commit in the client's keyspace, so that it does not wait for this turn.
    pub fn mark_command(&self, command: &mut ringkv_wire::command::Command) {
        if let Some(map) = &self.map {
            self.state.mark_command(map, self.client.keyspace, command);
        }
    }

    /// Ends the turn within the time `left`. After a drop, the process could exit before the calls leave.
    pub(crate) async fn end(&mut self, left: Duration) {
        if self.map.take().is_some() {
            run_all(self.client, self.state.end(whole_ms(left).max(END_MS_MIN))).await;
        }
    }
}

impl<M: Mode> Drop for TurnGuard<'_, M> {
    fn drop(&mut self) {
        let calls = self.state.end(u64::MAX);
        if !calls.is_empty() {
            let client = self.client.clone();
            self.client.mode.clean_up(Box::pin(async move { _ = run_all(&client, calls).await }));
        }
    }
}
