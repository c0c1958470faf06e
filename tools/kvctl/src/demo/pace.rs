//! The time between two steps of a scenario on the page, which the visitor can extend or end.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The time to look at a step's result, and the time to read each word of its text.
const STEP_TIME: Duration = Duration::from_millis(1_500);
const WORD_TIME: Duration = Duration::from_millis(250);

/// A button of the page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Control {
    Pause,
    Resume,
    /// Runs until the next step is shown, and pauses there.
    Step,
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct State {
    is_paused: bool,
    /// Whether the scenario waits for the reader, and not for the cluster.
    is_waiting: bool,
}

/// The pace of one run. A pause holds only the script, so the nodes and the load go on.
#[derive(Default)]
pub struct Pace(watch::Sender<State>);

impl Pace {
    pub fn state(&self) -> State {
        *self.0.borrow()
    }

    pub fn control(&self, control: Control) {
        self.0.send_modify(|state| {
            state.is_paused = control != Control::Resume;
            state.is_waiting &= control == Control::Pause;
        });
    }

    /// Waits for the time to read `words`, or in a pause until the visitor goes on.
    pub async fn wait_for_reader(&self, words: usize) {
        self.0.send_modify(|state| state.is_waiting = true);
        let released = || async { self.0.subscribe().wait_for(|state| !state.is_waiting).await.is_ok() };
        let _or_released = tokio::time::timeout(STEP_TIME + WORD_TIME * words as u32, released()).await;
        self.0.send_modify(|state| state.is_waiting &= state.is_paused);
        released().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_pause_outlasts_the_reading_time() {
        let paused = Pace::default();
        let playing = Pace::default();
        paused.control(Control::Pause);
        let mut held = std::pin::pin!(paused.wait_for_reader(0));
        tokio::select! {
            biased;
            () = &mut held => panic!("the pause has ended by itself"),
            () = playing.wait_for_reader(1) => paused.control(Control::Step),
        }
        held.await;
        assert!(paused.state().is_paused);
    }
}
