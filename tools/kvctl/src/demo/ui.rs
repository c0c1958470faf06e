//! `kvctl demo --ui`: a local cluster under a light load, which a visitor uses and breaks from the live page.
//!
//! [`crate::monitor::dashboard`] serves the page and polls the nodes. This module adds the controls: `actions` injects
//! faults into the `processes` and their links, `console` sends single requests, and `scenarios` combines both. `load`
//! keeps the cluster busy, and `checker` verifies that no acknowledged write is lost.

mod actions;
mod checker;
mod console;
mod load;
mod processes;
mod scenarios;

use std::fs;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ringkv::{Client, Resolve};
use ringkv_admin::Survey;
use ringkv_testbed::Relays;
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::msg::admin::{Command, InitOptions};
use ringkv_wire::ring::hash::Routing;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::DemoArgs;
use super::progress::Progress;
use crate::ClusterArgs;
use crate::monitor::dashboard::{self, Controls, Dashboard, Refusal, Route};
use checker::{Checker, Verdict};
use processes::{NAMES, NODES_MAX, Processes};
use scenarios::Scenarios;

/// The shards of each of the two pools. An idle shard costs CPU time too.
const SHARDS: u32 = 8;
/// The keyspaces that the demo creates, each with its data type if it is eventual.
const KEYSPACES: [(&str, Option<Resolve>); 6] = [
    ("carts", Some(Resolve::Siblings)),
    ("sessions", Some(Resolve::Lww)),
    ("tags", Some(Resolve::Set)),
    ("likes", Some(Resolve::Counter)),
    (checker::STRONG_KEYSPACE, None),
    (checker::SET_KEYSPACE, Some(Resolve::Set)),
];
/// The time limit of each step of the start. It only matters on a very slow machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limit of a call of the load or the checker.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit of the checker's last reads.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);

/// The state that the page's requests share with the background tasks.
struct Demo {
    token: String,
    dashboard: Dashboard,
    /// The survey at the start, for the case that the dashboard has none.
    first_survey: Arc<Survey>,
    processes: Mutex<Processes>,
    checker: Checker,
    scenarios: Scenarios,
}

/// Runs the demo until SIGINT or SIGTERM. Returns exit code 0 if no acknowledged write was lost, 1 if one was, and 130
/// if the signal arrives before the page is ready.
///
/// Returns an error (exit code 2) if the demo cannot start.
pub async fn run(args: &DemoArgs) -> anyhow::Result<ExitCode> {
    ensure!(usize::from(args.nodes) <= NODES_MAX, "--ui runs at most {NODES_MAX} nodes, but --nodes is {}", args.nodes);
    // SIGHUP keeps its default effect, so that the demo ends with its terminal. The nodes then stop by themselves.
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let stop = async {
        tokio::select! { _ = interrupt.recv() => (), _ = terminate.recv() => () }
    };
    let listener = bind(args.port).await?;
    let (dir, _lock) = super::data_dir(args)?;
    let progress = Progress::start(args.json.as_deref() == Some(Path::new("-")));
    let result = run_cluster(args, &dir, (listener, stop), &progress).await;
    progress.finish();
    let has_lost = matches!(&result, Ok(Some(verdict)) if verdict.lost > 0);
    if has_lost {
        progress.line(&format!("  {}", super::keep_files(&dir)));
    } else {
        let _best_effort = fs::remove_dir_all(&dir);
    }
    let Some(verdict) = result? else {
        progress.line("\n  Interrupted. The nodes are stopped, and their files are removed.");
        return Ok(ExitCode::from(crate::EXIT_INTERRUPTED));
    };
    progress.line(&format!("\n  {verdict}\n"));
    write_json_line(args, &json!({ "verdict": verdict }), false)?;
    Ok(ExitCode::from(u8::from(has_lost)))
}

async fn bind(port: Option<u16>) -> anyhow::Result<TcpListener> {
    if port.is_none()
        && let Ok(listener) = TcpListener::bind(dashboard::DEFAULT_LISTEN).await
    {
        return Ok(listener);
    }
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.unwrap_or(0)));
    let failed = |error| anyhow::anyhow!("cannot serve the page on {address}: {error}; pass another --port, or 0");
    TcpListener::bind(address).await.map_err(failed)
}

/// Starts the nodes, serves the page until `stop`, and stops the nodes. Returns `None` if the page was never ready.
async fn run_cluster(
    args: &DemoArgs,
    dir: &Path,
    (listener, stop): (TcpListener, impl Future<Output = ()>),
    progress: &Progress,
) -> anyhow::Result<Option<Verdict>> {
    let (mut relays, mut stop) = (Relays::default(), std::pin::pin!(stop));
    let mut cluster = super::cluster::plan(args, dir, &NAMES)?;
    cluster.route_through(&mut relays)?;
    cluster.start_all()?;
    progress.set_status(&format!("starting {} nodes", args.nodes));
    let seeds = ClusterArgs { timeout_ms: Some(START_TIMEOUT.as_millis() as u32), ..super::cluster::args(&cluster) };
    let found = tokio::select! {
        () = &mut stop => return Ok(None),
        error = cluster.unexpected_exit() => return Err(error),
        found = found(&seeds, args) => found,
    };
    let (dashboard, first_survey, client) =
        found.map_err(|error| anyhow::anyhow!("{error:#}\n\n{}", cluster.log_tails()))?;
    progress.finish();

    let token = dashboard::new_token();
    let url = format!("http://{}/#token={token}", listener.local_addr()?);
    let ready = json!({"url": url, "token": token, "seeds": seeds.seeds, "data_dir": cluster.dir().to_string_lossy()});
    write_json_line(args, &ready, true)?;
    progress.line(&format!(
        "\n  ringkv: {} nodes run on this machine, under a light load. Open this page to use and break them:\n\n    \
         {url}\n\n  For kvctl in another terminal: export RINGKV_SEEDS={}\n  Ctrl-C stops the nodes.",
        args.nodes,
        seeds.seeds.join(",")
    ));
    let processes = Mutex::new(Processes::new(cluster, relays, &first_survey));
    let (checker, scenarios) = (Checker::default(), Scenarios::default());
    let demo = Arc::new(Demo { token, dashboard, first_survey, processes, checker, scenarios });
    tokio::select! {
        () = stop => {}
        never = demo.dashboard.serve(listener, Some(demo.clone())) => match never {},
        _ = async { tokio::join!(demo.watch_processes(), demo.remove_drained(), demo.run_scenarios()) } => {}
        _ = async { tokio::join!(load::run(&client), demo.checker.run(&demo, &client)) } => {}
    }
    progress.line("\n  Restoring all nodes and links, and reading the acknowledged writes once more.");
    // If a node cannot be restored, the verdict counts the writes that the checker cannot read.
    let _best_effort = demo.processes().heal();
    let _unreadable_is_not_lost = timeout(FINISH_TIMEOUT, demo.checker.finish(&demo, &client)).await;
    demo.processes().stop();
    Ok(Some(demo.checker.verdict()))
}

/// Founds the cluster and creates the keyspaces. Returns once the dashboard has found every shard available.
async fn found(seeds: &ClusterArgs, args: &DemoArgs) -> anyhow::Result<(Dashboard, Arc<Survey>, Client)> {
    let (nodes, replicas, shards) = (Some(args.nodes.into()), Some(args.replicas), Some(SHARDS));
    let options = InitOptions { nodes, replicas, shards, ..InitOptions::default() };
    let founder = crate::manage::cluster::found(seeds, options).await.context("cannot found the demo's cluster")?;
    let (admin, mut epoch) = (crate::manage::cluster::wait_until_ready(&founder).await?, 0);
    for (name, resolve) in KEYSPACES {
        let eventual = resolve.map(|resolve| EventualSetting { resolve, read_quorum: None, write_quorum: None });
        let (name, routing) = (name.to_owned(), Routing::Whole);
        epoch =
            admin.apply(Command::CreateKeyspace { name, routing, replicas, shards, watch_ms: None, eventual }).await?;
    }
    let dashboard = Dashboard::start(seeds.seed_addresses()?);
    let is_ready = |survey: &Arc<Survey>| {
        let has_keyspaces = survey.replies.values().flatten().all(|status| status.epoch >= epoch);
        survey.map.epoch >= epoch && has_keyspaces && scenarios::is_healthy(survey)
    };
    let wait = async {
        loop {
            match dashboard.survey().filter(is_ready) {
                Some(survey) => return survey,
                None => dashboard.changed().await,
            }
        }
    };
    let survey = timeout(START_TIMEOUT, wait).await.context("the demo's cluster does not become healthy")?;
    let client = Client::builder().seeds(&seeds.seeds).connect_timeout(START_TIMEOUT).call_timeout(CALL_TIMEOUT);
    Ok((dashboard, survey, client.connect().await.context("cannot connect to the demo's nodes")?))
}

/// Writes one line to the destination of `--json`, if that flag was given.
fn write_json_line(args: &DemoArgs, line: &Value, is_first: bool) -> anyhow::Result<()> {
    let Some(path) = args.json.as_deref() else { return Ok(()) };
    if path == Path::new("-") {
        crate::print_best_effort(line);
        return Ok(());
    }
    // The first line has the token, so a new file is private.
    let file = super::private_file().append(!is_first).write(true).truncate(is_first).open(path);
    let written = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Locks `mutex`, even after a panic in another request.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Demo {
    /// Returns the newest map, and the stores' latest reports.
    fn survey(&self) -> Arc<Survey> {
        self.dashboard.survey().unwrap_or_else(|| self.first_survey.clone())
    }

    fn processes(&self) -> MutexGuard<'_, Processes> {
        lock(&self.processes)
    }
}

impl Controls for Demo {
    fn token(&self) -> &str {
        &self.token
    }

    fn state(&self) -> Value {
        let survey = self.survey();
        let keyspaces = survey.map.keyspaces.iter().filter(|info| !checker::owns(&info.name)).map(|info| {
            let resolve = info.eventual.map(|setting| setting.resolve);
            json!({"name": info.name, "mode": if resolve.is_some() { "eventual" } else { "strong" }, "resolve": resolve})
        });
        let (nodes, cut_links) = self.processes().to_json();
        json!({
            "nodes": nodes, "nodes_max": NODES_MAX, "cut_links": cut_links, "keyspaces": Value::from_iter(keyspaces),
            "verdict": self.checker.verdict(), "scenarios": scenarios::catalog(), "scenario": self.scenarios.latest(),
        })
    }

    fn post(self: Arc<Self>, route: Route, body: Bytes) -> BoxFuture<'static, Result<Value, Refusal>> {
        Box::pin(async move {
            Ok(match route {
                Route::Action => json!(self.answer_action(parse(&body)?).await),
                Route::Scenario => self.scenarios.start(parse(&body)?),
                Route::Request => json!(console::run(&self.survey(), &parse(&body)?).await),
            })
        })
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(body).map_err(|error| Refusal::bad_request(format!("the request is invalid: {error}")))
}
