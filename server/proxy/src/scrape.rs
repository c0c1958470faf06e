//! HTTP endpoint for Prometheus metrics.

use crate::metrics::render;
use hyper::StatusCode;
use prometheus_client::registry::Registry;
use ringkv_process::http::{self, Limits, response};
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpListener;

const METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Replies to every HTTP request with the metrics, regardless of its path. Never returns.
///
/// Connections are served one at a time, which is enough for a single scraper.
pub async fn serve(listener: TcpListener, registry: Rc<Registry>) {
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let registry: &Registry = &registry;
        http::serve(&mut stream, Limits::ONE_REQUEST, &|_| {
            Box::pin(std::future::ready(response(StatusCode::OK, METRICS, render(registry))))
        })
        .await;
    }
}
