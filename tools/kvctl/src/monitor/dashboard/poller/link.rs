//! The task that fetches the report of one store whenever the poller asks.

use std::sync::Arc;
use std::time::Duration;

use ringkv_admin::{NoStatus, parse_status};
use ringkv_net::Dialer;
use ringkv_net::admin::{AdminError, StatusConnection};
use ringkv_wire::address::Address;
use ringkv_wire::ids::{ClusterId, StoreId};
use ringkv_wire::msg::client::StatusRequest;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::monitor::dashboard::model::Report;

/// A store and its address.
#[derive(Clone, PartialEq, Eq)]
pub struct Target {
    pub cluster: ClusterId,
    pub store: StoreId,
    pub address: Address,
    /// The address that the other nodes use, which the dialer may try too.
    pub peer_address: Address,
    pub request: StatusRequest,
    /// Whether the connection stays open between two requests.
    pub stays_connected: bool,
}

/// A report, or the reason why there is none.
pub struct Reply {
    pub target: Target,
    pub report: Result<Report, NoStatus>,
}

/// The poller's handle of one store's task. Dropping it ends the task.
pub struct Link {
    pub target: Target,
    pub dialer: Dialer,
    /// The time of the request that is still unanswered.
    pub asked_at: Option<Instant>,
    /// Whether the first request has yet to succeed or fail.
    pub is_new: bool,
    /// Whether the last request has succeeded.
    pub answers: bool,
    /// Whether the store waits to be asked early.
    pub is_queued: bool,
    asked: Arc<Notify>,
    task: AbortHandle,
}

impl Link {
    /// Starts the task. `limit` is the time limit of each request, including its dial.
    pub fn spawn(target: Target, dialer: &Dialer, limit: Duration, replies: &mpsc::Sender<Reply>) -> Link {
        let asked = Arc::new(Notify::new());
        let task = tokio::spawn(run(target.clone(), dialer.clone(), limit, asked.clone(), replies.clone()));
        Link {
            target,
            dialer: dialer.clone(),
            asked_at: None,
            is_new: true,
            answers: false,
            is_queued: false,
            asked,
            task: task.abort_handle(),
        }
    }

    /// Requests a report, unless a request is still unanswered.
    pub fn ask(&mut self, now: Instant) {
        if self.asked_at.is_none() {
            self.asked_at = Some(now);
            self.asked.notify_one();
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(target: Target, dialer: Dialer, limit: Duration, asked: Arc<Notify>, replies: mpsc::Sender<Reply>) {
    let mut connection = None::<StatusConnection>;
    let mut was_asked = true;
    loop {
        // A closed connection reveals a killed node before its round. The task then dials again, but only once per
        // request, in case the peer closes every connection.
        was_asked = match connection.as_ref().filter(|_| was_asked) {
            Some(open) => tokio::select! {
                () = asked.notified() => true,
                () = open.closed() => false,
            },
            None => {
                asked.notified().await;
                true
            }
        };
        let reused = connection.take().filter(|_| was_asked);
        // The box keeps the state of a dial out of the thousands of tasks that wait for their round.
        let report = Box::pin(fetch(&target, &dialer, reused, Instant::now() + limit)).await;
        let report = report.map_err(|error| NoStatus::NoAnswer(error.into_cause())).and_then(|(json, open)| {
            connection = target.stays_connected.then_some(open);
            parse_status(&json).map(Report::new)
        });
        if replies.send(Reply { target: target.clone(), report }).await.is_err() {
            return;
        }
    }
}

async fn fetch(
    Target { cluster, store, address, request, .. }: &Target,
    dialer: &Dialer,
    reused: Option<StatusConnection>,
    deadline: Instant,
) -> Result<(String, StatusConnection), AdminError> {
    if let Some(open) = reused {
        match open.fetch(*request, deadline).await {
            // The connection may be older than the store's process, or a firewall may have dropped it.
            Err(_) if Instant::now() < deadline => {}
            result => return result,
        }
    }
    StatusConnection::open(dialer, address, *cluster, *store, deadline).await?.fetch(*request, deadline).await
}
