//! Serves one HTTP/1 request on a connection to the node's port.
//!
//! The listener bounds the number of these connections, and closes the oldest one at its limit. Each connection
//! carries one request, so an idle client holds nothing.
//!
//! A secured node answers only `/livez` and `/readyz` without a token, because probes have none.

use super::readiness::INVALID_CERTIFICATE;
use super::{Monitor, exposition};
use hyper::header::{ALLOW, AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use ringkv_net::Stream;
use ringkv_process::http::{self, Limits, Response, response};
use ringkv_shard::host::Transport;
use ringkv_wire::access::{Right, Token};

const TEXT: &str = "text/plain; charset=utf-8";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
const ROUTES: &str = "This is a ringkv node. Use kvctl or a ringkv client for keys and administration.

/metrics  Prometheus metrics
/livez    200 unless a core hangs
/readyz   200 if the node serves, otherwise 503 with the reasons
";

impl Monitor {
    /// Answers the HTTP request on `stream`, and closes the connection. Takes at most 11 s.
    pub(super) async fn serve(&self, mut stream: Stream, transport: Transport) {
        http::serve(&mut stream, Limits::ONE_REQUEST, &|request| {
            let monitor = self.clone();
            let head = request.into_parts().0;
            Box::pin(async move { monitor.respond(&head, transport).await })
        })
        .await;
    }

    /// Answers the HTTP request on `stream` for a node that waits for a valid certificate.
    pub(crate) async fn serve_without_certificate(mut stream: Stream) {
        http::serve(&mut stream, Limits::ONE_REQUEST, &|request| {
            Box::pin(std::future::ready(match request.uri().path() {
                "/livez" => response(StatusCode::OK, TEXT, "ok\n"),
                _ => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{INVALID_CERTIFICATE}\n")),
            }))
        })
        .await;
    }

    /// Returns the response that refuses the sender of `head` any route but the probes, or `None` if it may use all.
    fn refusal(&self, head: &Parts, transport: Transport) -> Option<Response> {
        self.0.tls.as_ref()?;
        if transport == Transport::Unsecured {
            return Some(response(StatusCode::FORBIDDEN, TEXT, "this node is secured; use https\n"));
        }
        let map = self.0.member.get().map(|member| member.map.get());
        let holder = || {
            let (scheme, token) = head.headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
            let token: Token = token.trim().parse().ok().filter(|_| scheme.eq_ignore_ascii_case("Bearer"))?;
            let map = map.as_ref()?;
            let wall_ms = crate::sys::clock::now().wall_ms;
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

    async fn respond(&self, head: &Parts, transport: Transport) -> Response {
        let method = &head.method;
        let path = head.uri.path();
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
            "/livez" => match self.0.watchdog.hung_core() {
                None => response(StatusCode::OK, TEXT, "ok\n"),
                Some(core) => {
                    let text = format!("hung: core {core} has stopped running its stores; restart the node\n");
                    response(StatusCode::SERVICE_UNAVAILABLE, TEXT, text)
                }
            },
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
