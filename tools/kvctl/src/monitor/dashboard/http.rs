//! The HTTP/1 server of the page.

mod guard;

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Body;
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};
use ringkv_process::http::{self, Limits, Request, Response};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::overview::{self, Selection};
use super::poller::Shared;
use super::{Snapshot, assets};

/// The most open connections. A further one closes the oldest, so that stalled clients cannot keep a browser out.
const CONNECTIONS_MAX: usize = 256;
const LIMITS: Limits = Limits {
    // A browser sends the cookies of every other server on `localhost`.
    head_bytes_max: 64 << 10,
    head_timeout: READ_TIMEOUT,
    response_timeout: Duration::from_secs(120),
    keep_alive: true,
};
const BODY_BYTES_MAX: usize = 256 << 10;
/// The time limit for a request's headers, including the idle time before them, and again for its body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The most calls of [`Controls::post`] that run at a time.
const POSTS_MAX: usize = 16;
/// The pause after a failed accept, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The headers of every response. The page runs only its own scripts, and no other site may embed it.
const HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
];

/// The demo's side of the page.
pub trait Controls: Send + Sync + 'static {
    /// Returns the `demo` field of `/api/state`, without blocking.
    fn state(&self) -> Value;

    /// Handles a `POST` whose host, origin, token, content type and size the server has checked. The future runs to its
    /// end even if the browser disconnects.
    fn post(self: Arc<Self>, route: Route, body: Bytes) -> BoxFuture<'static, Result<Value, Refusal>>;
}

/// The target of a `POST`: `/api/action`, `/api/scenario` or `/api/request`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    Action,
    Scenario,
    Request,
}

/// A response with an error status and the body `{"error": ".."}`.
#[derive(Debug)]
pub struct Refusal {
    pub status: StatusCode,
    pub error: String,
}

impl Refusal {
    /// Returns a refusal with status 400.
    pub fn bad_request(error: impl Display) -> Refusal {
        Refusal::new(StatusCode::BAD_REQUEST, error)
    }

    fn new(status: StatusCode, error: impl Display) -> Refusal {
        Refusal { status, error: error.to_string() }
    }
}

/// Returns 128 random bits as hexadecimal digits.
pub fn new_token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

struct Server {
    /// The secret that each request must carry, unless it is for a file of the page.
    token: String,
    shared: Arc<Shared>,
    controls: Option<Arc<dyn Controls>>,
    is_loopback: bool,
    posts: Arc<Semaphore>,
}

/// Accepts and serves connections until the future is dropped.
pub async fn serve(
    listener: TcpListener,
    shared: Arc<Shared>,
    token: String,
    controls: Option<Arc<dyn Controls>>,
) -> ! {
    let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
    let controls = controls.filter(|_| is_loopback);
    let posts = Arc::new(Semaphore::new(POSTS_MAX));
    let server = Arc::new(Server { token, shared, controls, is_loopback, posts });
    let mut tasks = JoinSet::new();
    let mut open = VecDeque::<AbortHandle>::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while tasks.try_join_next().is_some() {}
        open.retain(|task| !task.is_finished());
        open.push_back(tasks.spawn(server.clone().serve_connection(socket)));
        if open.len() > CONNECTIONS_MAX
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }
    }
}

impl Server {
    async fn serve_connection(self: Arc<Self>, mut socket: TcpStream) {
        let _best_effort = socket.set_nodelay(true);
        http::serve(&mut socket, LIMITS, &|request| {
            let server = self.clone();
            Box::pin(async move { server.route(request).await.unwrap_or_else(|refusal| server.refuse(refusal)) })
        })
        .await;
    }

    async fn route(&self, request: Request) -> Result<Response, Refusal> {
        if self.is_loopback {
            guard::check_host(request.headers())?;
        }
        if request.uri().path().starts_with("/api/") {
            guard::check_token(request.headers(), &self.token)?;
        }
        match (request.method(), request.uri().path(), &self.controls) {
            (&Method::GET | &Method::HEAD, "/api/state", _) => {
                let query = request.uri().query().unwrap_or_default();
                Ok(self.state(query).await)
            }
            (&Method::GET | &Method::HEAD, path, _) => match assets::find(path) {
                Some((content_type, content)) => Ok(response(StatusCode::OK, content_type, content.into())),
                // Browsers ask for this file by themselves, and log an error if it is missing.
                None if path == "/favicon.ico" => Ok(response(StatusCode::NO_CONTENT, "image/x-icon", Bytes::new())),
                None => Err(Refusal::new(StatusCode::NOT_FOUND, "there is no such file; the page is at /")),
            },
            (&Method::POST, "/api/action", Some(controls)) => self.post(controls, Route::Action, request).await,
            (&Method::POST, "/api/scenario", Some(controls)) => self.post(controls, Route::Scenario, request).await,
            (&Method::POST, "/api/request", Some(controls)) => self.post(controls, Route::Request, request).await,
            (.., Some(_)) => Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "this path does not take that method")),
            (.., None) => Err(Refusal::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "the dashboard is read-only; controls exist only in `kvctl demo --ui`",
            )),
        }
    }

    async fn state(&self, query: &str) -> Response {
        #[derive(Serialize)]
        struct State<'a> {
            #[serde(flatten)]
            snapshot: &'a Snapshot,
            demo: Option<Value>,
        }
        let snapshot = self.shared.fresh_snapshot().await;
        let reduced = overview::reduce(&snapshot, &Selection::parse(query));
        let demo = self.controls.as_ref().map(|controls| controls.state());
        json_response(StatusCode::OK, &State { snapshot: reduced.as_ref().unwrap_or(&*snapshot), demo })
    }

    async fn post(&self, controls: &Arc<dyn Controls>, route: Route, request: Request) -> Result<Response, Refusal> {
        guard::check_post(request.headers())?;
        let body = read_body(request.into_body()).await?;
        let busy = |_| Refusal::new(StatusCode::TOO_MANY_REQUESTS, "too many requests are running; try again");
        let permit = self.posts.clone().try_acquire_owned().map_err(busy)?;
        let handled = controls.clone().post(route, body);
        let task = tokio::spawn(async move {
            let _permit = permit;
            handled.await
        });
        let failed = |_| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "the request ended with an unknown outcome");
        Ok(json_response(StatusCode::OK, &task.await.map_err(failed)??))
    }

    fn refuse(&self, Refusal { status, error }: Refusal) -> Response {
        let mut response = json_response(status, &json!({ "error": error }));
        if status == StatusCode::METHOD_NOT_ALLOWED {
            let allowed = if self.controls.is_some() { "GET, HEAD, POST" } else { "GET, HEAD" };
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
        }
        response
    }
}

async fn read_body<B: Body<Error: std::error::Error + Send + Sync + 'static>>(body: B) -> Result<Bytes, Refusal> {
    let too_large = || {
        let limit_kib = BODY_BYTES_MAX >> 10;
        Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the request exceeds {limit_kib} KiB; use `kvctl put`"))
    };
    if body.size_hint().lower() > BODY_BYTES_MAX as u64 {
        return Err(too_large());
    }
    match timeout(READ_TIMEOUT, Limited::new(body, BODY_BYTES_MAX).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large()),
        Ok(Err(error)) => Err(Refusal::bad_request(format!("cannot read the body of the request: {error}"))),
        Err(_) => Err(Refusal::new(StatusCode::REQUEST_TIMEOUT, "the body of the request did not arrive in time")),
    }
}

fn json_response(status: StatusCode, body: &impl Serialize) -> Response {
    response(status, "application/json", serde_json::to_vec(body).unwrap_or_default().into())
}

fn response(status: StatusCode, content_type: &'static str, body: Bytes) -> Response {
    let mut response = http::response(status, content_type, body);
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests;
