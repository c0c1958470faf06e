//! Tests of clients that a child process inherits through `fork`.
//!
//! This binary has one test, because a fork copies the locks that other tests hold.

#![expect(unsafe_code, reason = "the tests call fork")]

#[expect(dead_code, reason = "this test uses only a part of the fake cluster")]
#[path = "client/fake.rs"]
mod fake;

use fake::FakeCluster;
use ringkv::internal::Detail;
use ringkv::{Builder, Client, Outcome, blocking};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use tokio::runtime::Runtime;

const PUTS: u64 = 20;

/// Runs `body` in a child process, and returns the child's ID.
fn fork(body: impl FnOnce()) -> libc::pid_t {
    // SAFETY: the child uses no state of the parent's other threads, and never returns from this function.
    let child = unsafe { libc::fork() };
    assert!(child >= 0, "cannot fork");
    if child == 0 {
        // SAFETY: the alarm only ends a child that hangs.
        unsafe { libc::alarm(120) };
        let code = catch_unwind(AssertUnwindSafe(body)).is_err().into();
        // SAFETY: `_exit` runs none of the parent's exit handlers.
        unsafe { libc::_exit(code) };
    }
    child
}

fn join(child: libc::pid_t) {
    let mut status = -1;
    // SAFETY: `status` is valid for the write.
    unsafe { libc::waitpid(child, &raw mut status, 0) };
    assert_eq!(status, 0, "the child has failed");
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime")
}

/// Puts the same bytes in every process, which a store cannot tell from retries unless the client IDs differ.
fn put_all(client: &blocking::Client) {
    (0..PUTS).for_each(|n| _ = client.put(format!("k{n}"), "v").wait().expect("put"));
}

fn blocking_client_connects_again(fake: &FakeCluster, builder: &Builder) {
    let mut client = Some(builder.clone().keyspace("other").connect_blocking().expect("connect"));
    let before = fake.state().applied_count;
    client.iter().for_each(put_all);
    let child = || {
        let client = client.as_ref().expect("not dropped yet");
        put_all(client);
        join(fork(|| put_all(client)));
        // A new client must not repeat its sibling's random ID either.
        put_all(&builder.clone().connect_blocking().expect("connect"));
    };
    let children = [fork(child), fork(child)];
    client.iter().for_each(put_all);
    children.into_iter().for_each(join);
    join(fork(|| drop(client.take())));
    let client = client.expect("only the child has dropped it");
    put_all(&client);
    assert_eq!(fake.state().applied_count - before, 9 * PUTS);
    assert_eq!(client.stats().wait().expect("stats").lost, 0, "the children have disturbed the parent's connections");
}

fn async_client_fails_as_not_applied(builder: &Builder) {
    let parent = runtime();
    let client = parent.block_on(builder.clone().connect()).expect("connect");
    parent.block_on(client.put("key", "1")).expect("put");
    let mut inherited = Some((client, parent));
    join(fork(|| {
        let (client, parent) = inherited.take().expect("inherited");
        let own = runtime();
        assert_eq!(own.block_on(client.put("key", "2")), Err(Detail::Forked { outcome: Outcome::NotApplied }.into()));
        assert!(own.block_on(client.create_keyspace("new")).is_err_and(|error| error.to_string().contains("forked")));
        drop((client, parent));
        let client = own.block_on(builder.clone().connect()).expect("connect");
        own.block_on(client.put("key", "3")).expect("put");
    }));
    let (client, parent) = inherited.expect("only the child has taken them");
    assert_eq!(parent.block_on(client.get("key")).expect("get").as_deref(), Some(&b"3"[..]));
    assert_eq!(parent.block_on(client.stats()).expect("stats").lost, 0);
}

#[test]
fn forked_clients_lose_no_write_and_leave_the_parent_alone() {
    let server = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("runtime");
    let fake = server.block_on(FakeCluster::start());
    let timeout = Duration::from_secs(60);
    let builder = Client::builder().seeds(fake.seeds()).attempt_timeout(timeout).call_timeout(timeout);
    let builder = builder.connect_timeout(timeout);
    blocking_client_connects_again(&fake, &builder);
    // A starting thread holds a lock of the standard library. The watchdog has started once it has ended a call.
    let abandoned = runtime();
    let stalled = abandoned.block_on(builder.clone().connect()).expect("connect");
    runtime().block_on(stalled.get("key").timeout(Duration::ZERO)).expect_err("the driver does not run");
    async_client_fails_as_not_applied(&builder);
}
