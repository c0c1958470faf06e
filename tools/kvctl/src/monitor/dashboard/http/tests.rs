use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// Counts the requests that get past the checks.
#[derive(Default)]
struct Counter(AtomicUsize);

impl Controls for Counter {
    fn state(&self) -> Value {
        json!("the demo")
    }

    fn post(self: Arc<Self>, route: Route, body: Bytes) -> BoxFuture<'static, Result<Value, Refusal>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move { Ok(json!(format!("{route:?} of {} bytes", body.len()))) })
    }
}

const POST: &str = "POST /api/action HTTP/1.1\r\nHost: localhost:1\r\nOrigin: http://localhost:1\r\n\
    X-Ringkv-Token: secret\r\nContent-Type: application/json; charset=utf-8\r\nContent-Length: 2\r\n\r\n{}";

async fn start() -> (SocketAddr, Arc<Counter>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let counter = Arc::new(Counter::default());
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, Arc::new(Shared::new()), "secret".into(), Some(counter.clone())));
    (address, counter)
}

/// Returns the response, which may be cut short if the server has not read the whole request.
async fn send(to: SocketAddr, request: &str) -> String {
    let mut socket = TcpStream::connect(to).await.unwrap();
    let mut response = Vec::new();
    let _may_be_reset = socket.write_all(request.as_bytes()).await;
    let _may_be_reset = socket.shutdown().await;
    let _may_be_reset = socket.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test]
async fn only_a_post_that_passes_every_check_reaches_the_controls() {
    let (address, counter) = start().await;
    for (from, to, status) in [
        ("localhost:1", "evil.example:1", 403),
        ("Origin: http://localhost:1\r\n", "", 403),
        ("http://localhost:1", "http://localhost:2", 403),
        ("http://localhost:1", "https://localhost:1", 403),
        ("http://localhost:1", "null", 403),
        ("Origin:", "Origin: http://evil.example\r\nOrigin:", 403),
        ("X-Ringkv-Token: secret\r\n", "", 403),
        ("secret", "", 403),
        ("secret", "secre", 403),
        ("secret", "secreT", 403),
        ("secret", "secrets", 403),
        ("application/json", "text/plain", 415),
        ("Length: 2", "Length: 999999999999", 413),
        ("Length: 2", "Length: 3", 400),
        ("POST", "OPTIONS", 405),
        ("POST", "GET", 404),
        ("/api/action", "/api/state", 405),
    ] {
        let response = send(address, &POST.replace(from, to)).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{from} -> {to}: {response}");
        assert!(response.contains(r#"{"error":"#) && !response.contains("access-control"), "{response}");
    }
    send(address, &POST.replace("Origin:", &format!("Cookie: {}\r\nOrigin:", "a".repeat(4 * LIMITS.head_bytes_max))))
        .await;
    assert_eq!(counter.0.load(Ordering::Relaxed), 0);
    assert!(send(address, POST).await.ends_with(r#""Action of 2 bytes""#));
}

#[tokio::test]
async fn a_body_of_unknown_length_is_limited() {
    let frames = (0..5).map(|_| Ok::<_, !>(hyper::body::Frame::data(Bytes::from(vec![0; 64 << 10]))));
    let body = http_body_util::StreamBody::new(futures_util::stream::iter(frames));
    assert_eq!(read_body(body).await.unwrap_err().status, StatusCode::PAYLOAD_TOO_LARGE);
}

#[tokio::test]
async fn stalled_connections_do_not_keep_a_browser_out() {
    ringkv_process::raise_open_files_limit();
    let (address, _) = start().await;
    let mut stalled = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        stalled.push(TcpStream::connect(address).await.unwrap());
    }
    let page = send(address, "GET /?a HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n").await;
    assert!(page.starts_with("HTTP/1.1 200") && page.contains("default-src 'self'"), "{page}");
}

#[test]
fn only_loopback_hosts_are_accepted() {
    let accepts = |hosts: &[&'static str]| {
        guard::check_host(&hosts.iter().map(|host| (header::HOST, HeaderValue::from_static(host))).collect()).is_ok()
    };
    for host in ["localhost", "LocalHost:9", "127.0.0.1:7480", "127.8.9.1", "[::1]:7480"] {
        assert!(accepts(&[host]), "{host}");
    }
    for host in ["", "evil.example", "127.0.0.1.evil.example", "localhost.evil:1", "a@localhost", "10.0.0.1", "[::]"] {
        assert!(!accepts(&[host]), "{host}");
    }
    assert!(!accepts(&[]) && !accepts(&["localhost", "evil.example"]));
}
