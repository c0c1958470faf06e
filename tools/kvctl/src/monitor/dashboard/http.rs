//! The HTTP/1 server of the page.

mod guard;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::poller::Shared;
use super::{Snapshot, assets};

/// The most open connections. A further one closes the oldest, so that stalled clients cannot keep a browser out.
const CONNECTIONS_MAX: usize = 256;
/// The limit of a request's line and headers. A browser sends the cookies of every other server on `localhost`.
const HEAD_BYTES_MAX: usize = 64 << 10;
const BODY_BYTES_MAX: usize = 256 << 10;
/// The time limit for a request's headers, including the idle time before them, and again for its body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit from one request to the next. It ends a connection whose client does not read the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// The most calls of [`Controls::post`] that run at a time.
const POSTS_MAX: usize = 16;
/// The pause after a failed accept, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The headers of every response. The page runs only its own scripts, and no other site may embed it.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

type Response = hyper::Response<Full<Bytes>>;

/// The demo's side of the page.
pub trait Controls: Send + Sync + 'static {
    /// Returns the secret that each `POST` must carry; see [`new_token`].
    fn token(&self) -> &str;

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
    shared: Arc<Shared>,
    controls: Option<Arc<dyn Controls>>,
    is_loopback: bool,
    posts: Arc<Semaphore>,
}

/// Accepts and serves connections until the future is dropped.
pub async fn serve(listener: TcpListener, shared: Arc<Shared>, controls: Option<Arc<dyn Controls>>) -> Infallible {
    let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
    let (controls, posts) = (controls.filter(|_| is_loopback), Arc::new(Semaphore::new(POSTS_MAX)));
    let server = Arc::new(Server { shared, controls, is_loopback, posts });
    let (mut tasks, mut open) = (JoinSet::new(), VecDeque::<AbortHandle>::new());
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
    async fn serve_connection(self: Arc<Self>, socket: TcpStream) {
        let _best_effort = socket.set_nodelay(true);
        let requested = Notify::new();
        let service = service_fn(|request| async {
            requested.notify_one();
            Ok::<_, Infallible>(self.route(request).await.unwrap_or_else(|refusal| self.refuse(refusal)))
        });
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(READ_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX)
            .half_close(true);
        tokio::select! {
            _closed_or_malformed = builder.serve_connection(TokioIo::new(socket), service) => {}
            () = async { while timeout(RESPONSE_TIMEOUT, requested.notified()).await.is_ok() {} } => {}
        }
    }

    async fn route(&self, request: Request<Incoming>) -> Result<Response, Refusal> {
        if self.is_loopback {
            guard::check_host(request.headers())?;
        }
        match (request.method(), request.uri().path(), &self.controls) {
            (&Method::GET | &Method::HEAD, "/api/state", _) => Ok(self.state().await),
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

    async fn state(&self) -> Response {
        #[derive(Serialize)]
        struct State<'a> {
            #[serde(flatten)]
            snapshot: &'a Snapshot,
            demo: Option<Value>,
        }
        let snapshot = self.shared.fresh_snapshot().await;
        let demo = self.controls.as_ref().map(|controls| controls.state());
        json_response(StatusCode::OK, &State { snapshot: &snapshot, demo })
    }

    async fn post(
        &self,
        controls: &Arc<dyn Controls>,
        route: Route,
        request: Request<Incoming>,
    ) -> Result<Response, Refusal> {
        guard::check_post(request.headers(), controls.token())?;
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
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    for (name, value) in HEADERS.into_iter().chain([("content-type", content_type)]) {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests;
