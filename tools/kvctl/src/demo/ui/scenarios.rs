//! `POST /api/scenario`: runs one guided scenario at a time, and keeps its steps for the page.
//!
//! `scripts` has the five scenarios, and `runner` the steps of which they consist.

mod runner;
mod scripts;

use std::sync::Mutex;

use ringkv_admin::Survey;
use ringkv_admin::health::{Verdict, answers};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::actions::Action;
use super::console::Report;
use super::{Demo, lock};
use crate::monitor::dashboard::{EventKind, Severity};
use runner::Runner;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Id {
    LeaderDies,
    MinorityLeader,
    StaleRead,
    Cart,
    Join,
}

/// The scenarios, each with its title and its summary, in the order of [`Id`].
const CATALOG: [(Id, &str, &str); 5] = [
    (Id::LeaderDies, "The leader dies", "Kill the leader of a key. The others elect a new one, and keep the value."),
    (Id::MinorityLeader, "A minority leader cannot serve", "Cut a leader off. It neither commits nor serves reads."),
    (Id::StaleRead, "A stale read", "A follower that is cut off returns an old value, but only at level any."),
    (Id::Cart, "The cart conflict", "Both sides of a partition write to one cart, and both writes survive."),
    (Id::Join, "A node joins", "A new node receives its share of the replicas, while the load goes on."),
];

/// The body of a request.
#[derive(Debug, Deserialize)]
pub struct Start {
    id: Id,
}

/// One run of a scenario.
#[derive(Debug, Clone, Serialize)]
struct Run {
    id: Id,
    state: State,
    steps: Vec<Step>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Running,
    Done,
    Failed,
}

#[derive(Debug, Clone, Serialize)]
struct Step {
    text: String,
    command: Option<String>,
    result: Option<Report>,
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

/// Returns whether every node answers, and no shard has a problem.
pub fn is_healthy(survey: &Survey) -> bool {
    survey.health.verdict() == Verdict::Healthy && survey.map.nodes.iter().all(|node| answers(node, &survey.replies))
}

impl Scenarios {
    /// Starts a scenario unless one is running, and returns the body of the reply.
    pub fn start(&self, Start { id }: Start) -> Value {
        let mut latest = lock(&self.latest);
        if latest.as_ref().is_some_and(|run| run.state == State::Running) {
            return json!({"ok": false, "message": "A scenario is running. Wait for it, or end it with Heal."});
        }
        *latest = Some(Run { id, state: State::Running, steps: Vec::new() });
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
        json!(*lock(&self.latest))
    }

    fn push(&self, step: Step) {
        lock(&self.latest).iter_mut().for_each(|run| run.steps.push(step.clone()));
    }
}

impl Demo {
    /// Runs each scenario that is started. Never returns.
    pub(super) async fn run_scenarios(&self) {
        let (scenarios, mut wanted, mut runs) = (&self.scenarios, self.scenarios.wanted.subscribe(), 0);
        loop {
            // The run is taken from `latest`, because it must be ended even if it was cancelled before it began.
            let Some(id) = lock(&scenarios.latest).as_ref().filter(|run| run.state == State::Running).map(|run| run.id)
            else {
                let _sender_outlives_the_loop = wanted.changed().await;
                continue;
            };
            runs += 1;
            let title = CATALOG[id as usize].1;
            self.dashboard.add_event(EventKind::Scenario, Severity::Info, format!("Scenario started: {title}."), None);
            let runner = Runner::new(self, id, runs);
            let result = tokio::select! {
                biased;
                _ = wanted.wait_for(Option::is_none) => Err(anyhow::anyhow!("Heal has ended it")),
                result = scripts::run(id, &runner) => result,
            };
            let (state, severity, text) = match result {
                Ok(()) => (State::Done, Severity::Info, format!("Scenario finished: {title}.")),
                Err(error) => {
                    let text = format!("The scenario has stopped, because {error:#}.");
                    let command = self.act(Action::Heal).await.ok().and_then(|done| done.command);
                    scenarios.push(Step { text: text.clone(), command, result: None });
                    (State::Failed, Severity::Warning, text)
                }
            };
            self.dashboard.add_event(EventKind::Scenario, severity, text, None);
            scenarios.cancel();
            lock(&scenarios.latest).iter_mut().for_each(|run| run.state = state);
        }
    }
}
