//! `kvctl demo --ui`: a local cluster under a light load, which a visitor uses and breaks from the live page.
//!
//! [`crate::monitor::dashboard`] serves the page. This module adds the controls, which are the cluster's actions, the
//! console and the guided `scenarios`. `load` keeps the cluster busy.

mod load;
mod scenarios;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use ringkv::eventual::Resolve;
use ringkv_process::listen_async;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::checker::{self, Checker};
use super::cluster::{Action, Demo, Done, NODES_MAX, Setup};
use super::runner::repeat;
use super::transcript::Transcript;
use super::{DemoArgs, Ending, build_note, console, write_json};
use crate::monitor::dashboard::{self, Controls, Refusal, Route};
use scenarios::Scenarios;

/// The page's cluster. It has few shards, because an idle shard costs CPU time too.
pub const SETUP: Setup = Setup {
    shards: Some(8),
    keyspaces: &[
        ("carts", Some(Resolve::Siblings)),
        ("sessions", Some(Resolve::Lww)),
        ("tags", Some(Resolve::Set)),
        ("likes", Some(Resolve::Counter)),
        (checker::STRONG_KEYSPACE, None),
        (checker::SET_KEYSPACE, Some(Resolve::Set)),
    ],
    call_timeout: Some(Duration::from_secs(2)),
};
/// The time limit of the checker's last reads.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);

/// The state that the page's requests share with the background tasks.
struct Page {
    demo: Arc<Demo>,
    checker: Checker,
    scenarios: Scenarios,
}

/// Opens the listener of the page.
pub fn bind(port: Option<u16>) -> anyhow::Result<TcpListener> {
    if port.is_none()
        && let Ok(listener) = listen_async(dashboard::DEFAULT_LISTEN.parse()?)
    {
        return Ok(listener);
    }
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.unwrap_or(0)));
    let failed = |error| anyhow::anyhow!("cannot serve the page on {address}: {error}; pass another --port, or 0");
    listen_async(address).map_err(failed)
}

/// Serves the page until `stop`. The demo passes unless an acknowledged write was lost.
pub async fn run(
    demo: Arc<Demo>,
    args: &DemoArgs,
    listener: TcpListener,
    out: &Transcript,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<Ending> {
    let checker = Checker::new(demo.clone(), demo.client.keyspace(checker::STRONG_KEYSPACE).await?);
    let token = dashboard::new_token();
    let url = format!("http://{}/#token={token}", listener.local_addr()?);
    let dir = demo.processes().cluster.dir().display().to_string();
    out.remove_spinner();
    write_json(args, &json!({"url": url, "token": token, "seeds": demo.seeds, "data_dir": dir}).to_string(), false)?;
    out.line(&format!(
        "\n  ringkv: {} nodes run on this machine, under a light load. Open this page to use and break them:\n\n    \
         {url}\n\n  For kvctl in another terminal: export RINGKV_URL=ringkv://{}\n  Ctrl-C stops the nodes.",
        args.nodes,
        demo.seeds.join(",")
    ));
    let page = Arc::new(Page { demo: demo.clone(), checker, scenarios: Scenarios::default() });
    tokio::select! {
        () = stop => {}
        never = demo.dashboard.serve(listener, token, Some(page.clone())) => match never {},
        _ = async { tokio::join!(demo.watch_processes(), demo.remove_drained(), page.scenarios.run(&demo)) } => {}
        _ = async { tokio::join!(load::run(&demo.client), page.checker.run()) } => {}
    }
    out.line("\n  Restoring all nodes and links, and reading the acknowledged writes once more.");
    // If a node cannot be restored, the verdict counts the writes that the checker cannot read.
    let _best_effort = demo.processes().heal();
    let finish = async {
        page.checker.read_all().await;
        repeat(FINISH_TIMEOUT, || page.checker.read_unread(), |&is_complete| is_complete).await
    };
    let _unreadable_is_not_lost = timeout(FINISH_TIMEOUT, finish).await;
    let verdict = page.checker.verdict();
    let json = json!({ "verdict": verdict }).to_string();
    Ok(Ending { passed: verdict.lost == 0, verdict: verdict.to_string(), json })
}

impl Page {
    /// Carries out a visitor's action. A scenario depends on the state that it has set up, so it excludes actions.
    async fn act(&self, action: Action) -> Value {
        if let Action::Heal = action {
            self.scenarios.cancel();
        } else if self.scenarios.is_running() {
            return json!({"ok": false, "message": scenarios::BUSY, "command": null});
        }
        match self.demo.act(action).await {
            Ok(Done { message, command }) => json!({"ok": true, "message": message, "command": command}),
            Err(error) => json!({"ok": false, "message": format!("{error:#}"), "command": null}),
        }
    }
}

impl Controls for Page {
    fn state(&self) -> Value {
        let survey = self.demo.survey();
        let keyspaces = survey.map.keyspaces.iter().filter(|info| !checker::owns(&info.name)).map(|info| {
            let resolve = info.eventual.map(|setting| setting.resolve);
            json!({"name": info.name, "mode": if resolve.is_some() { "eventual" } else { "strong" }, "resolve": resolve})
        });
        let (nodes, cut_links) = self.demo.processes().to_json();
        json!({
            "nodes": nodes, "nodes_max": NODES_MAX, "cut_links": cut_links, "keyspaces": Value::from_iter(keyspaces),
            "verdict": self.checker.verdict(), "scenarios": scenarios::catalog(), "scenario": self.scenarios.latest(),
            "build_note": build_note(),
        })
    }

    fn post(self: Arc<Self>, route: Route, body: Bytes) -> BoxFuture<'static, Result<Value, Refusal>> {
        Box::pin(async move {
            Ok(match route {
                Route::Action => self.act(parse(&body)?).await,
                Route::Scenario => self.scenarios.post(parse(&body)?),
                Route::Request => json!(console::run(&self.demo.survey(), &parse(&body)?).await),
            })
        })
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(body).map_err(|error| Refusal::bad_request(format!("the request is invalid: {error}")))
}
