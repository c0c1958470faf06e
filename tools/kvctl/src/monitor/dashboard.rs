//! `kvctl dashboard`: a live page for any cluster. `kvctl demo --ui` embeds the same server and adds [`Controls`].
//!
//! The [`poller`] fetches the stores' reports, the pure [`model`] turns them into a [`Snapshot`], and [`http`] serves
//! the newest snapshot and the page's files. A browser's request never causes a request to a store. For a large
//! cluster, [`overview`] selects the part of the snapshot that the browser shows.

mod assets;
mod http;
mod model;
mod overview;
mod poller;
pub mod snapshot;
mod text;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use ringkv_admin::Survey;
use ringkv_wire::address::Address;
use ringkv_wire::ids::NodeId;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::ClusterArgs;
pub use http::{Controls, Refusal, Route, new_token};
use poller::{Poller, Settings, Shared};
pub use snapshot::{EventKind, Severity, Snapshot};
pub use text::Text;

/// The address of the page, unless the user gives another.
pub const DEFAULT_LISTEN: &str = "127.0.0.1:7480";
/// A store that has not answered for this long counts as down, unless `--timeout-ms` says otherwise.
const SILENCE: Duration = Duration::from_secs(1);

/// The arguments of `kvctl dashboard`.
#[derive(Debug, clap::Args)]
pub struct DashboardArgs {
    /// The address of the page. Port 0 picks a free port.
    #[arg(long, value_name = "IP:PORT", default_value = DEFAULT_LISTEN, value_parser = parse_listen)]
    listen: SocketAddr,
    /// Allow a --listen address beyond loopback. The token and the hottest keys then travel unencrypted.
    #[arg(long)]
    insecure: bool,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Runs `kvctl dashboard` until SIGINT or SIGTERM.
pub async fn run(args: DashboardArgs) -> anyhow::Result<ExitCode> {
    args.cluster.check_one_cluster().await?;
    let dialer = args.cluster.dialer()?;
    let DashboardArgs { listen, insecure, cluster } = args;
    if !insecure && !listen.ip().is_loopback() {
        bail!(
            "{listen} is not a loopback address, and the page has no TLS: its token and the hottest keys would \
             travel unencrypted; listen on 127.0.0.1 or pass --insecure"
        );
    }
    let seeds = cluster.seed_addresses()?;
    let stop = crate::listen_for_stop().context("cannot install the signal handlers")?;
    let listener = bind(listen)?;
    let token = new_token();
    let url = url(listener.local_addr().context("cannot read the address of the listener")?, &token);
    let silence = cluster.timeout_ms.map_or(SILENCE, |ms| Duration::from_millis(ms.into()));
    let dashboard = Dashboard::spawn(Settings { seeds, dialer, silence, slows_when_idle: true });
    // The JSON has one line, so that a script can read it while the command keeps running.
    crate::print_best_effort(match cluster.json {
        true => serde_json::json!({ "url": url, "token": token }).to_string(),
        false => format!("The dashboard is at {url} (read-only; Ctrl-C stops it)"),
    });
    tokio::select! {
        never = dashboard.serve(listener, token, None) => match never {},
        () = stop => Ok(ExitCode::SUCCESS),
    }
}

/// Parses `IP:PORT` or `localhost:PORT`.
fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    let numeric = text.strip_prefix("localhost:").map_or_else(|| text.to_owned(), |port| format!("127.0.0.1:{port}"));
    numeric.parse().map_err(|_| format!("expected IP:PORT, e.g. {DEFAULT_LISTEN}"))
}

/// Opens the listener of the page. The error names the address and a remedy.
fn bind(listen: SocketAddr) -> anyhow::Result<TcpListener> {
    ringkv_process::listen_async(listen).map_err(|error| {
        let cause = match error.kind() {
            io::ErrorKind::AddrInUse => "the port is in use, perhaps by another dashboard or demo".to_owned(),
            _ => error.to_string(),
        };
        anyhow!("cannot listen on {listen}: {cause}; choose another address, or a free port with --listen 127.0.0.1:0")
    })
}

/// Returns the URL at which a browser on this machine reaches a listener.
fn url(mut address: SocketAddr, token: &str) -> String {
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    format!("http://{address}/#token={token}")
}

/// A running poller. It stops when the last clone is dropped.
#[derive(Clone)]
pub struct Dashboard {
    shared: Arc<Shared>,
    _poller: Arc<JoinSet<!>>,
}

impl Dashboard {
    /// Starts to watch the cluster of `seeds`, at the full rate even while no browser asks.
    pub fn start(seeds: Vec<Address>) -> Dashboard {
        let dialer = ringkv_net::Dialer::new(ringkv_admin::Builder::DIAL_TIMEOUT);
        Dashboard::spawn(Settings { seeds, dialer, silence: SILENCE, slows_when_idle: false })
    }

    fn spawn(settings: Settings) -> Dashboard {
        let shared = Arc::new(Shared::new());
        let mut poller = JoinSet::new();
        poller.spawn(Poller::new(settings, shared.clone()).run());
        Dashboard { shared, _poller: Arc::new(poller) }
    }

    /// Serves the page, whose API needs `token`; see [`new_token`]. Dropping the future closes all connections.
    /// `controls` work only on a loopback listener.
    pub async fn serve(&self, listener: TcpListener, token: String, controls: Option<Arc<dyn Controls>>) -> ! {
        http::serve(listener, self.shared.clone(), token, controls).await
    }

    /// Returns the map, the reports and the assessment behind the newest snapshot, once a seed has answered. The
    /// reports lack their measurements and gossip views.
    pub fn survey(&self) -> Option<Arc<Survey>> {
        self.shared.published.borrow().survey.clone()
    }

    /// Adds an event, which the next snapshot shows.
    pub fn add_event(&self, kind: EventKind, severity: Severity, text: String, node: Option<NodeId>) {
        self.shared.model().add_event(self.shared.now_ms(), kind, severity, text, node);
    }
}
