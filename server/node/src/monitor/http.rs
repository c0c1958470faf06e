//! Serves one HTTP/1 request on a connection to the node's port.
//!
//! The listener bounds the number of these connections, and closes the oldest one at its limit. Each connection
//! carries one request, so an idle client holds nothing.
//!
//! A secured node answers only `/livez` and `/readyz` without a token, because probes have none.

use super::{Monitor, exposition};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use hyper::header::{ALLOW, AUTHORIZATION, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use ringkv_net::Stream;
use ringkv_shard::host::Transport;
use ringkv_wire::access::{Right, Token};
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// The time that a client has to send the head of its request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest life of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a request's head. A larger one gets status 431.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The most input that is discarded after the response, and the longest time for that.
const DRAIN_BYTES_MAX: u64 = 4 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

const TEXT: &str = "text/plain; charset=utf-8";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
const ROUTES: &str = "This is a ringkv node. Use kvctl or a ringkv client for keys and administration.

/metrics  Prometheus metrics
/livez    200 while the process runs
/readyz   200 if the node serves, otherwise 503 with the reasons
";

impl Monitor {
    /// Answers the HTTP request on `stream`, and closes the connection. Takes at most 11 s.
    pub(super) async fn serve(&self, mut stream: Stream, transport: Transport) {
        let service = service_fn(|request: Request<_>| {
            let (monitor, head) = (self.clone(), request.into_parts().0);
            async move { Ok::<_, Infallible>(monitor.respond(&head, transport).await) }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
        http.keep_alive(false).half_close(true);
        match timeout(CONNECTION_TIMEOUT, http.serve_connection(TokioIo::new(&mut stream), service)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "an HTTP request failed"),
            Err(_) => return,
        }
        // Closing a socket with unread input resets the connection, and the client may then lose the response.
        let _ = stream.shutdown().await;
        let _ =
            timeout(DRAIN_TIMEOUT, tokio::io::copy(&mut stream.take(DRAIN_BYTES_MAX), &mut tokio::io::sink())).await;
    }

    /// Returns the response that refuses the sender of `head` any route but the probes, or `None` if it may use all.
    fn refusal(&self, head: &Parts, transport: Transport) -> Option<Response<Body>> {
        self.0.tls.as_ref()?;
        if transport == Transport::Unsecured {
            return Some(response(StatusCode::FORBIDDEN, TEXT, "this node is secured; use https\n"));
        }
        let map = self.0.member.get().map(|member| member.map.get());
        let holder = || {
            let (scheme, token) = head.headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
            let token: Token = token.trim().parse().ok().filter(|_| scheme.eq_ignore_ascii_case("Bearer"))?;
            let (map, wall_ms) = (map.as_ref()?, crate::sys::clock::now().wall_ms);
            map.security.as_ref()?.authenticate(&token, map.epoch, wall_ms).ok()
        };
        match holder() {
            Some(token) if token.allows(Right::Monitor, None) => None,
            Some(_) => Some(response(StatusCode::FORBIDDEN, TEXT, "the token lacks the right `monitor`\n")),
            None => {
                let text = "send a valid credential of this node's cluster as `Authorization: Bearer <credential>`\n";
                let mut refusal = response(StatusCode::UNAUTHORIZED, TEXT, text);
                refusal.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
                Some(refusal)
            }
        }
    }

    async fn respond(&self, head: &Parts, transport: Transport) -> Response<Body> {
        let (method, path) = (&head.method, head.uri.path());
        let hides_reasons = match self.refusal(head, transport) {
            Some(refusal) if !matches!(path, "/livez" | "/readyz") => return refusal,
            refusal => refusal.is_some() && self.0.member.get().is_some(),
        };
        match path {
            "/" | "/metrics" | "/livez" | "/readyz" if method != Method::GET && method != Method::HEAD => {
                let mut refusal = response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "this route takes GET and HEAD\n");
                refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
                refusal
            }
            "/" => response(StatusCode::OK, TEXT, ROUTES),
            "/livez" => response(StatusCode::OK, TEXT, "ok\n"),
            "/readyz" => match &self.snapshot().await.problems[..] {
                [] => response(StatusCode::OK, TEXT, "ok\n"),
                _ if hides_reasons => {
                    response(StatusCode::SERVICE_UNAVAILABLE, TEXT, "not ready; see `kvctl status`\n")
                }
                problems => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, problems.join("\n") + "\n"),
            },
            "/metrics" => {
                let snapshot = self.snapshot().await;
                response(StatusCode::OK, METRICS, snapshot.page.get_or_init(|| exposition::render(&snapshot)).clone())
            }
            _ => response(StatusCode::NOT_FOUND, TEXT, format!("There is no such route. {ROUTES}")),
        }
    }
}

fn response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let body: Bytes = body.into();
    let length = HeaderValue::from(body.len());
    let mut response = Response::new(Body(Some(body)));
    *response.status_mut() = status;
    let [content_type, no_store] = [content_type, "no-store"].map(HeaderValue::from_static);
    response.headers_mut().extend([(CONTENT_TYPE, content_type), (CONTENT_LENGTH, length), (CACHE_CONTROL, no_store)]);
    response
}

/// A response body that consists of one chunk.
struct Body(Option<Bytes>);

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.take().map(|bytes| Ok(Frame::data(bytes))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.as_ref().map_or(0, |bytes| bytes.len() as u64))
    }
}
