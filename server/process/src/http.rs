//! Serves one HTTP/1 connection within limits on time and size. The caller bounds the number of connections.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::StatusCode;
use hyper::body::{Bytes, Incoming};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::timeout;

/// The most input that is discarded after the last response, and the longest time for that.
const DRAIN_BYTES_MAX: u64 = 4 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// hyper panics on a smaller buffer.
const HEAD_BYTES_MIN: usize = 8 << 10;

/// A request whose body has not been read.
pub type Request = hyper::Request<Incoming>;
/// A response whose body is in memory.
pub type Response = hyper::Response<Full<Bytes>>;

/// A TCP or TLS connection.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// The limits of one connection.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The largest request line with its headers, at least 8 KiB. A larger one gets status 431.
    pub head_bytes_max: usize,
    /// The time limit for a request's head, including the idle time before it.
    pub head_timeout: Duration,
    /// The time limit from a request to the next one or to the end. It stops a client that does not read the response.
    pub response_timeout: Duration,
    /// Whether the connection may carry more than one request.
    pub keep_alive: bool,
}

impl Limits {
    /// One small request, such as a scrape or a probe. The connection lasts at most 11 s.
    pub const ONE_REQUEST: Limits = Limits {
        head_bytes_max: 16 << 10,
        head_timeout: Duration::from_secs(5),
        response_timeout: Duration::from_secs(5),
        keep_alive: false,
    };
}

/// Answers the requests on `connection` with `respond`, until the client closes it or exceeds one of the `limits`.
///
/// The function is not generic and boxes its future, so that hyper's server is compiled once for all programs.
///
/// ```no_run
/// # async fn example(mut socket: tokio::net::TcpStream) {
/// use ringkv_process::http::{Limits, response, serve};
/// let hello = |_request| async { response(hyper::StatusCode::OK, "text/plain", "hello\n") };
/// serve(&mut socket, Limits::ONE_REQUEST, &|request| Box::pin(hello(request))).await;
/// # }
/// ```
pub fn serve<'a>(
    connection: &'a mut (dyn Connection + 'static),
    limits: Limits,
    respond: &'a (dyn Fn(Request) -> BoxFuture<'static, Response> + Sync),
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let requested = Notify::new();
        let service = service_fn(|request| {
            requested.notify_one();
            respond(request).map(Ok::<_, !>)
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(limits.head_timeout);
        builder.max_buf_size(limits.head_bytes_max.max(HEAD_BYTES_MIN)).keep_alive(limits.keep_alive).half_close(true);
        let served = tokio::select! {
            served = builder.serve_connection(TokioIo::new(&mut *connection), service) => served,
            () = async { while timeout(limits.response_timeout, requested.notified()).await.is_ok() {} } => return,
        };
        if let Err(error) = served {
            tracing::debug!(%error, "an HTTP request failed");
        }
        // Closing a socket with unread input resets the connection, and the client may then lose the response.
        let drain = async {
            let _already_closed = connection.shutdown().await;
            tokio::io::copy(&mut connection.take(DRAIN_BYTES_MAX), &mut tokio::io::sink()).await
        };
        let _best_effort = timeout(DRAIN_TIMEOUT, drain).await;
    })
}

/// Returns a response that no cache may keep. `content_type` must be ASCII.
pub fn response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
