//! Serves one HTTP/1 request on a connection to the node's port.
//!
//! The listener bounds the number of these connections, and closes the oldest one at its limit. Each connection
//! carries one request, so an idle client holds nothing.

use super::{Monitor, exposition};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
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
    pub(super) async fn serve(&self, mut stream: TcpStream) {
        let service = service_fn(|request: Request<_>| {
            let (monitor, head) = (self.clone(), request.into_parts().0);
            async move { Ok::<_, Infallible>(monitor.respond(&head.method, head.uri.path()).await) }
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

    async fn respond(&self, method: &Method, path: &str) -> Response<Body> {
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
