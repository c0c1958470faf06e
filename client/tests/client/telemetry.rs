//! The client's statistics, spans and log.

use crate::fake::Behavior;
use ringkv::internal::ErrorExt;
use ringkv::stats::{CallKind, ErrorCounts};
use ringkv_wire::status::Status;
use std::cell::RefCell;
use std::fmt::{Debug, Write};
use std::sync::Once;
use std::time::Duration;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Instrument, Level, Metadata, Subscriber, field::Field};

thread_local! {
    /// The spans of this thread as `parent>name field=value ...`, each with its name. An ID is the position plus 1.
    static SPANS: RefCell<Vec<(&'static str, String)>> = const { RefCell::new(Vec::new()) };
    static ENTERED: RefCell<Vec<Id>> = const { RefCell::new(Vec::new()) };
    /// The events of this thread as `LEVEL message=text`.
    static LINES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// A global subscriber that keeps each thread's spans apart. With scoped subscribers, a test on another thread could
/// cache that the client's span is disabled.
struct Recorder;

fn index(id: &Id) -> usize {
    id.into_u64() as usize - 1
}

fn field_writer(text: &mut String) -> impl FnMut(&Field, &dyn Debug) {
    move |field, value| write!(text, " {field}={value:?}").expect("a string accepts writes")
}

impl Subscriber for Recorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_span() || *metadata.level() <= Level::INFO
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let parent = ENTERED.with_borrow(|entered| entered.last().filter(|_| attributes.is_contextual()).map(index));
        SPANS.with_borrow_mut(|spans| {
            let name = attributes.metadata().name();
            let mut text = format!("{}>{name}", parent.map_or("", |parent| spans[parent].0));
            attributes.record(&mut field_writer(&mut text));
            spans.push((name, text));
            Id::from_u64(spans.len() as u64)
        })
    }

    fn record(&self, id: &Id, values: &Record<'_>) {
        // Another test may finish a call on a thread that has not started it.
        SPANS.with_borrow_mut(|spans| {
            spans.get_mut(index(id)).map(|span| values.record(&mut field_writer(&mut span.1)))
        });
    }

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = event.metadata().level().to_string();
        event.record(&mut field_writer(&mut text));
        LINES.with_borrow_mut(|lines| lines.push(text));
    }

    fn enter(&self, id: &Id) {
        ENTERED.with_borrow_mut(|entered| entered.push(id.clone()));
    }

    fn exit(&self, _: &Id) {
        ENTERED.with_borrow_mut(Vec::pop);
    }
}

/// Installs the recorder. Every test of this binary calls it before its first call, so that no test registers the
/// span while another one installs the subscriber.
pub fn record_spans() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| tracing::subscriber::set_global_default(Recorder).expect("no other subscriber is set"));
}

fn take_spans() -> Vec<String> {
    let spans = SPANS.take().into_iter().filter(|(name, _)| *name == "ringkv");
    spans.map(|(_, text)| text.replace('"', "")).collect()
}

#[tokio::test]
async fn each_call_has_a_span_under_its_caller_without_keys_or_values() {
    let (fake, client) = crate::connected().await;
    let other = client.keyspace("other").await.expect("keyspace exists");
    take_spans();
    let calls = async {
        client.put("secret", "secret").await.expect("put");
        other.get_many(["secret1", "secret2"]).await.expect("get");
        client.atomic().delete("secret1").delete("").await.expect_err("a key is empty");
        fake.set_behavior(|_| Behavior::Ignore);
        assert!(futures_util::poll!(Box::pin(client.get("secret"))).is_pending());
    };
    calls.instrument(tracing::info_span!("caller")).await;
    let expected = [
        "caller>ringkv operation=put keyspace=default keys=1 outcome=ok",
        "caller>ringkv operation=get_many keyspace=other keys=2 outcome=ok",
        "caller>ringkv operation=atomic keyspace=default keys=2 outcome=not_applied error=invalid",
        "caller>ringkv operation=get keyspace=default keys=1 outcome=cancelled",
    ];
    assert_eq!(take_spans(), expected);

    let error = client.get("secret").timeout(Duration::from_millis(20)).await.expect_err("no store replies");
    let [span] = &take_spans()[..] else { panic!("one call has one span") };
    assert!(span.contains("outcome=not_applied error=deadline"), "{span}");
    assert!(span.ends_with(&format!("attempts={}", error.failure().expect("a deadline has one").attempts)), "{span}");
}

#[test]
fn blocking_client_has_spans_and_statistics() {
    let (_server, _fake, builder) = crate::misuse::cluster();
    let client = builder.connect_blocking().expect("connect");
    take_spans();
    tracing::info_span!("caller").in_scope(|| client.delete("key").wait()).expect("delete");
    assert_eq!(take_spans(), ["caller>ringkv operation=delete keyspace=default keys=1 outcome=ok"]);
    assert_eq!(client.stats().wait().expect("stats").calls.completed.of(CallKind::Delete), 1);
}

#[tokio::test]
async fn statistics_count_calls_errors_reconnects_and_pending_calls() {
    let (fake, client) = crate::connected().await;
    let mut first = Some(Behavior::Close);
    fake.set_behavior(move |_| first.take().unwrap_or(Behavior::Normal));
    client.put("key", "10").await.expect("the retry succeeds");
    client.get("key").await.expect("get");
    client.get("").await.expect_err("the key is empty");
    fake.set_behavior(|_| Behavior::Reject(Status::Malformed));
    client.put_many([("a", "1"), ("b", "2")]).await.expect_err("the stores refuse writes");

    fake.set_behavior(|_| Behavior::Ignore);
    let mut pending = Box::pin(client.get("key").timeout(Duration::MAX));
    assert!(futures_util::poll!(&mut pending).is_pending());
    let stats = client.stats().await.expect("stats");
    let counts: Vec<_> = stats.calls.completed.iter().filter(|(_, count)| *count > 0).collect();
    assert_eq!(counts, [("get", 2), ("put", 1), ("put_many", 1)]);
    let ErrorCounts { applied, not_applied, unknown } = stats.calls.errors;
    assert_eq!((applied, not_applied + unknown), (0, 2));
    assert_eq!((stats.calls.read_latency.count(), stats.calls.write_latency.count()), (2, 2));
    assert!(stats.calls.write_latency.sum() > Duration::ZERO && stats.retries > 0 && stats.reconnects > 0, "{stats:?}");
    assert_eq!((stats.queues.calls, stats.calls.cancelled), (1, 0));

    drop(pending);
    // The driver cancels the call after it has taken this snapshot.
    client.stats().await.expect("stats");
    let stats = client.stats().await.expect("stats");
    assert_eq!((stats.queues.calls, stats.calls.cancelled), (0, 1));
}

#[tokio::test]
async fn node_that_hangs_has_one_warning_and_one_line_for_its_return() {
    let (fake, client) = crate::connected().await;
    client.put("key", "1").await.expect("put");
    assert_eq!(LINES.take(), [""; 0]);

    fake.set_behavior(|_| Behavior::Ignore);
    while LINES.with_borrow(Vec::is_empty) {
        client.get("key").timeout(Duration::from_millis(500)).await.expect_err("no store replies");
        assert!(client.stats().await.expect("stats").lost < 20, "the log is silent");
    }
    fake.set_behavior(|_| Behavior::Normal);
    client.get("key").await.expect("get");

    let lines = LINES.take();
    let node = lines[0].strip_prefix("WARN message=lost ").and_then(|text| text.split(": ").next());
    let node = node.expect("the first line is a warning");
    let of_node = Vec::from_iter(lines.iter().filter(|line| line.contains(node)));
    assert_eq!(*of_node[1], format!("INFO message={node} is back"), "{lines:?}");
    assert!(lines[0].contains("timed out"), "{lines:?}");
}
