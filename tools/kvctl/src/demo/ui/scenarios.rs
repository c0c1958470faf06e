//! `POST /api/scenario`: runs one guided scenario at a time, and keeps its steps for the page.

use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::demo::cluster::{Action, Demo};
use crate::demo::lock;
use crate::demo::pace::Control;
use crate::demo::runner::Runner;
use crate::demo::scenarios::guided::{self, CATALOG, Id};
use crate::demo::transcript::{Step, Transcript};
use crate::monitor::dashboard::{EventKind, Severity};

/// The reason for refusing an action or a second scenario.
pub const BUSY: &str = "A scenario is running. Let it finish, or end it with Heal.";

/// The body of a request.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected the `id` of a scenario, or a `control`: pause, resume or step")]
pub enum Body {
    Start { id: Id },
    Control { control: Control },
}

/// One run of a scenario.
#[derive(Clone)]
struct Run {
    id: Id,
    state: State,
    steps: Arc<Transcript>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Running,
    Done,
    Failed,
}

/// The scenario that runs, or else the last one.
#[derive(Default)]
pub struct Scenarios {
    latest: Mutex<Option<Run>>,
    /// The scenario that should run. A request sets it, and the end of the run or a cancellation clears it.
    wanted: watch::Sender<Option<Id>>,
}

/// Returns the `scenarios` of the page's state.
pub fn catalog() -> Value {
    CATALOG.iter().map(|(id, title, summary)| json!({"id": id, "title": title, "summary": summary})).collect()
}

impl Scenarios {
    /// Starts a scenario or controls the one that is running, and returns the body of the reply.
    pub fn post(&self, body: Body) -> Value {
        let mut latest = lock(&self.latest);
        let id = match (body, latest.as_ref().filter(|run| run.state == State::Running)) {
            (Body::Start { id }, None) => id,
            (Body::Start { .. }, Some(_)) => return json!({"ok": false, "message": BUSY}),
            (Body::Control { .. }, None) => return json!({"ok": false, "message": "No scenario is running."}),
            (Body::Control { control }, Some(run)) => {
                run.steps.pace.control(control);
                return json!({"ok": true, "message": "Changed the pace of the scenario."});
            }
        };
        *latest = Some(Run { id, state: State::Running, steps: Arc::default() });
        self.wanted.send_replace(Some(id));
        json!({"ok": true, "message": format!("Started the scenario \"{}\".", CATALOG[id as usize].1)})
    }

    /// Ends the running scenario early.
    pub fn cancel(&self) {
        self.wanted.send_replace(None);
    }

    pub fn is_running(&self) -> bool {
        self.wanted.borrow().is_some()
    }

    /// Returns the `scenario` of the page's state.
    pub fn latest(&self) -> Value {
        let shown = |Run { id, state, steps }: &Run| {
            // The pace is read first, so a scenario that waits already has the step at which it waits.
            json!({"id": id, "state": state, "pace": steps.pace.state(), "steps": steps.to_page()})
        };
        lock(&self.latest).as_ref().map_or(Value::Null, shown)
    }

    /// Runs each scenario that is started. Never returns.
    pub async fn run(&self, demo: &Arc<Demo>) {
        let mut wanted = self.wanted.subscribe();
        let mut runs = 0;
        loop {
            // The run is taken from `latest`, because it must be ended even if it was cancelled before it began.
            let Some(Run { id, state: State::Running, steps }) = lock(&self.latest).clone() else {
                let _sender_outlives_the_loop = wanted.changed().await;
                continue;
            };
            runs += 1;
            let title = CATALOG[id as usize].1;
            demo.dashboard.add_event(EventKind::Scenario, Severity::Info, format!("Scenario started: {title}."), None);
            let key = match id {
                Id::Cart => format!("scenario/cart-{runs}"),
                Id::Bank => format!("bank-{runs}"),
                _ => format!("scenario/order-{runs}"),
            };
            let runner = Runner { demo, out: &steps, key };
            let result = tokio::select! {
                biased;
                _ = wanted.wait_for(Option::is_none) => Err(anyhow::anyhow!("Heal has ended it")),
                result = guided::run(id, &runner) => result,
            };
            let (state, severity, text) = match result {
                Ok(()) => (State::Done, Severity::Info, format!("Scenario finished: {title}.")),
                Err(error) => {
                    let text = format!("The scenario has stopped, because {error:#}.");
                    let command = demo.act(Action::Heal).await.ok().and_then(|done| done.command);
                    steps.push(Step { text: text.clone(), command, ..Step::default() });
                    (State::Failed, Severity::Warning, text)
                }
            };
            demo.dashboard.add_event(EventKind::Scenario, severity, text, None);
            self.cancel();
            lock(&self.latest).iter_mut().for_each(|run| run.state = state);
        }
    }
}
