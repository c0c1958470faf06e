//! HTTP endpoint for Prometheus metrics.

use crate::metrics::render;
use hyper::body::Bytes;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, body::Incoming};
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::registry::Registry;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::timeout;

/// Maximum duration of one scrape, so that a silent connection cannot block the next one.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);

/// Replies to every HTTP request with the metrics, regardless of its path. Never returns.
///
/// Connections are served one at a time, which is enough for a single scraper.
pub async fn serve(listener: TcpListener, registry: Rc<Registry>) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let registry = registry.clone();
        let service = service_fn(move |_: Request<Incoming>| {
            let body = Body(Some(Bytes::from(render(&registry))));
            async move { Ok::<_, Infallible>(Response::new(body)) }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).keep_alive(false);
        let served = timeout(SCRAPE_TIMEOUT, http.serve_connection(TokioIo::new(stream), service)).await;
        if !matches!(served, Ok(Ok(()))) {
            tracing::debug!("metrics scrape failed or timed out");
        }
    }
}

/// A response body that consists of one chunk.
struct Body(Option<Bytes>);

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<hyper::body::Frame<Bytes>, Infallible>>> {
        std::task::Poll::Ready(self.0.take().map(|bytes| Ok(hyper::body::Frame::data(bytes))))
    }
}
