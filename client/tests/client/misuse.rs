//! Tests that no runtime and no argument makes a call hang or panic, and that errors name their cause.

use crate::fake::{Behavior, FakeCluster};
use ringkv::internal::{ClientExt, Detail, ErrorExt, per_key};
use ringkv::{Builder, Bytes, Client, Error, Outcome};
use ringkv_session::{Cause, MultiGetResults};
use ringkv_wire::ids::StoreId;
use ringkv_wire::status::Status;
use std::iter::{from_fn, repeat};
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::runtime::Runtime;

const SHORT: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(60);

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime")
}

/// Awaits `future` outside any runtime. Panics if the future is not woken in time.
fn wait<T>(future: impl Future<Output = T>) -> T {
    struct Signal(mpsc::Sender<()>);
    impl Wake for Signal {
        fn wake(self: Arc<Self>) {
            let _ = self.0.send(());
        }
    }
    let (sender, woken) = mpsc::channel();
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Signal(sender)));
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return result;
        }
        woken.recv_timeout(TIMEOUT).expect("the call hangs");
    }
}

/// Starts a fake cluster on a runtime of its own.
pub fn cluster() -> (Runtime, FakeCluster, Builder) {
    let server = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("runtime");
    let fake = server.block_on(crate::start_fake());
    let builder = Client::builder().seeds(fake.seeds()).connect_timeout(TIMEOUT).call_timeout(TIMEOUT);
    (server, fake, builder)
}

fn stalled_outcome<T: std::fmt::Debug>(result: Result<T, Error>) -> Outcome {
    let error = result.expect_err("the driver does not run");
    assert_eq!(error.failure().map(|failure| failure.cause), Some(Cause::DriverStalled), "{error}");
    error.outcome()
}

#[test]
fn calls_end_when_the_runtime_is_not_driven() {
    let (_server, fake, builder) = cluster();
    let home = runtime();
    let client = home.block_on(builder.call_timeout(SHORT).connect()).expect("connect");
    assert_eq!(stalled_outcome(wait(client.put("never", "sent"))), Outcome::NotApplied);
    assert_eq!(stalled_outcome(wait(client.get("key"))), Outcome::NotApplied);
    stalled_outcome(wait(client.put_many([("never", "sent")])).map_err(Error::from));
    stalled_outcome(wait(client.keyspace("other")));
    stalled_outcome(wait(client.stats()));
    assert!(wait(client.create_keyspace("new")).is_err_and(|error| error.to_string().contains("no longer driven")));
    // The client works again once its runtime runs, and does not send the calls that it has reported as not applied.
    home.block_on(client.put("key", "1").timeout(TIMEOUT)).expect("put");
    assert_eq!(fake.state().applied_count, 1);
    drop(home);
    assert_eq!(wait(client.put("key", "2")), Err(Detail::Closed { outcome: Outcome::NotApplied }.into()));
}

#[test]
fn write_that_a_stalled_driver_has_taken_is_unknown() {
    let (_server, fake, builder) = cluster();
    let home = runtime();
    let client = home.block_on(builder.connect()).expect("connect");
    fake.set_behavior(|_| Behavior::Ignore);
    let mut put = pin!(client.put("key", "1").timeout(Duration::from_secs(3)));
    assert!(put.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    // The driver takes calls in order.
    home.block_on(client.stats()).expect("stats");
    assert_eq!(stalled_outcome(wait(put)), Outcome::Unknown);
}

#[test]
fn connect_names_a_missing_or_unfit_runtime() {
    let (_server, _fake, builder) = cluster();
    assert!(matches!(wait(builder.clone().connect()).detail(), Some(Detail::Runtime(_))));
    let new = tokio::runtime::Builder::new_current_thread;
    for unfit in [new().enable_io().build(), new().enable_time().build()] {
        let result = unfit.expect("create runtime").block_on(builder.clone().connect());
        assert!(matches!(result.detail(), Some(Detail::Runtime(text)) if text.contains("enable_all")), "{result:?}");
    }
    let idle = runtime();
    let _entered = idle.enter();
    stalled_outcome(wait(builder.connect_timeout(SHORT).connect()));
}

#[test]
fn any_executor_can_await_calls() {
    let (server, _fake, builder) = cluster();
    let client = server.block_on(builder.connect()).expect("connect");
    wait(client.put("key", "1")).expect("put");
    let error = wait(client.create_keyspace(&"x".repeat(20 << 20))).expect_err("the name is too long");
    assert!(matches!(error.admin(), Some(ringkv_net::admin::AdminError::Refused(_))), "{error}");
}

#[test]
fn blocking_client_works_inside_a_runtime() {
    let (_server, _fake, builder) = cluster();
    runtime().block_on(async {
        let client = builder.connect_blocking().expect("connect");
        client.put("key", "1").wait().expect("put");
        let other = client.clone();
        let found = std::thread::spawn(move || other.get("key").wait()).join().expect("no panic");
        assert_eq!(found.expect("get").as_deref(), Some(&b"1"[..]));
    });
}

#[test]
fn closed_port_is_named_with_its_reason() {
    let builder = Client::builder().seeds(["127.0.0.1:1"]).connect_timeout(Duration::from_secs(2));
    let error = builder.connect_blocking().expect_err("the port is closed");
    assert!(error.to_string().contains("127.0.0.1:1: Connection refused"), "{error}");
}

/// The name of a case, and the function that runs it.
type Case<T> = (&'static str, fn(T));

/// Runs each case on a thread, and checks that it returns.
fn assert_all_return<T: Clone + Send + 'static>(input: &T, cases: &[Case<T>]) {
    for &(name, case) in cases {
        let (sender, returned) = mpsc::channel();
        let input = input.clone();
        std::thread::spawn(move || {
            case(input);
            sender.send(())
        });
        assert_eq!(returned.recv_timeout(TIMEOUT), Ok(()), "{name} hangs or panics");
    }
}

/// Makes one call of each kind, if the client connects. The stores refuse them all, so each runs into its deadline.
fn exercise(builder: Builder) {
    let Ok(client) = builder.connect_blocking() else { return };
    assert!(client.put("key", "1").timeout(SHORT).wait().is_err() && client.get("key").timeout(SHORT).wait().is_err());
    // These calls have the builder's timeout, which may be too short for them.
    let _ = (client.map().wait(), client.stats().wait());
}

#[test]
fn extreme_settings_neither_hang_nor_panic() {
    let (_server, fake, builder) = cluster();
    fake.set_behavior(|_| Behavior::Reject(Status::Busy));
    assert_all_return(
        &builder,
        &[
            ("endless seeds", |b| assert!(b.seeds(repeat("db1:7400")).connect_blocking().is_err())),
            ("empty seed", |b| exercise(b.seeds([""]))),
            ("huge seed", |b| exercise(b.seeds(["x".repeat(1 << 20) + ":1"]))),
            ("empty keyspace", |b| exercise(b.keyspace(""))),
            ("huge keyspace", |b| exercise(b.keyspace("x".repeat(20 << 20)))),
            ("no connect timeout", |b| exercise(b.connect_timeout(Duration::MAX))),
            ("zero connect timeout", |b| exercise(b.connect_timeout(Duration::ZERO))),
            ("no call timeout", |b| exercise(b.call_timeout(Duration::MAX))),
            ("zero call timeout", |b| exercise(b.call_timeout(Duration::ZERO))),
            ("no attempt timeout", |b| exercise(b.attempt_timeout(Duration::MAX))),
            ("zero attempt timeout", |b| exercise(b.attempt_timeout(Duration::ZERO).connect_timeout(SHORT))),
            ("zero connections", |b| exercise(b.connections(0))),
            ("unlimited connections", |b| exercise(b.connections(usize::MAX))),
            ("endless spin", |b| exercise(b.spin(Duration::MAX))),
        ],
    );
}

fn assert_too_large<T>(results: impl IntoIterator<Item = Result<T, Error>>, count: usize) {
    assert!(results.into_iter().map(Result::err).eq(vec![Some(Detail::CallSize.into()); count]));
}

fn large() -> Bytes {
    vec![0; 16 << 20].into()
}

#[test]
fn extreme_arguments_neither_hang_nor_panic() {
    let (_server, _fake, builder) = cluster();
    assert_all_return(
        &builder.connect_blocking().expect("connect"),
        &[
            ("no timeout", |c| assert!(c.put("k", "").timeout(Duration::MAX).wait().is_ok())),
            ("zero timeout", |c| assert!(c.get("k").timeout(Duration::ZERO).wait().is_err())),
            ("no keys", |c| {
                assert!(
                    per_key(c.get_many([""; 0]).wait()).is_empty()
                        && per_key(c.put_many([("", ""); 0]).wait()).is_empty()
                )
            }),
            ("iterator that calls the client", |c| {
                assert!(
                    per_key(
                        c.put_many(["a", "b"].map(|key| (key, "")).into_iter().inspect(|_| _ = c.get("k").wait()))
                            .wait()
                    )[1]
                    .is_ok()
                );
            }),
            ("empty key", |c| assert!(c.delete("").wait().is_err())),
            ("huge key", |c| assert!(per_key(c.get_many([large()]).wait()).iter().all(|result| result.is_err()))),
            ("endless keys", |c| assert_too_large(per_key(c.get_many(repeat("k")).wait()), 1)),
            ("endless pairs", |c| assert_too_large(per_key(c.put_many(repeat(("k", "v"))).wait()), 1)),
            ("too many keys", |c| assert_too_large(per_key(c.get_many((0..u64::MAX).map(u64::to_le_bytes)).wait()), 1)),
            ("too many bytes", |c| assert_too_large(per_key(c.put_many(vec![("k", large()); 100]).wait()), 100)),
            ("endless pairs without a size hint", |c| {
                let value = large();
                assert_too_large(per_key(c.put_many(from_fn(|| Some(("k", value.clone())))).wait()), 64);
            }),
            ("huge keyspace", |c| assert!(c.drop_keyspace(&"x".repeat(1 << 20)).wait().is_err())),
            ("unknown store", |c| {
                let error =
                    c.store_status(StoreId::new(u32::MAX, u16::MAX)).wait().expect_err("there is no such store");
                assert_eq!(error.failure().map(|failure| failure.cause), Some(Cause::NoSuchStore));
            }),
            ("huge index", |c| assert!(per_key(c.get_many(["k"]).wait()).get(usize::MAX).is_none())),
            ("huge result count", |_| assert!(!MultiGetResults::failed(usize::MAX, &Detail::CallSize).is_empty())),
            ("statistics in the wrong order", |c| {
                assert_eq!(
                    ringkv::stats::LatencyBreakdown::default().since(c.stats().wait().expect("stats").stages).keys,
                    0
                );
            }),
        ],
    );
}
