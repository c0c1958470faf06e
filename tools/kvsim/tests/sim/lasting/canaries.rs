//! Planted bugs that the checks of lasting faults must catch, and one that must do no harm.

use super::{disk_space, io_errors, wait_for_status};
use crate::harness::{KEYS, MS, Setup};
use kvsim::plan::{Feature, Options};
use kvsim::world::flaw::{Flaw, flawed_runner};
use kvsim::world::host::VirtualHost;
use ringkv_shard::host::Host;
use ringkv_storage::disk::fault::{Fault, Injection};
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::msg::heartbeat::{Priority, StoreHeartbeat, StoreState};
use std::rc::Rc;

/// Makes each peer say that it is fit, and that its links work without delay.
struct BlankHeartbeats {
    host: VirtualHost,
    hides_conditions: bool,
}

impl Flaw for BlankHeartbeats {
    fn on_heartbeat(&self, heartbeat: &mut StoreHeartbeat) {
        heartbeat.is_link_stalled = false;
        heartbeat.echo_ns = self.host.boot_ns();
        heartbeat.state = StoreState::default();
    }

    fn on_reply(&self, reply: &mut Message) {
        for field in [&br#""conditions":"#[..], br#""unlinked_peers":"#] {
            let at = reply.body.windows(field.len()).position(|bytes| bytes == field);
            if let Some(at) = at.filter(|_| self.hides_conditions && reply.kind == Kind::StatusReply) {
                let (head, tail) = reply.body.split_at(at + field.len());
                reply.body = [head, br#"[],"hidden":"#, tail].concat().into();
            }
        }
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn heartbeats_that_always_say_fit_and_a_status_that_hides_conditions_are_caught() {
    for (hides_conditions, expected) in [(false, "; the status is "), (true, "; the status is healthy")] {
        // The first promised calls end within this time.
        let until_ns = Some(12_000 * MS);
        let small =
            Options { nodes: Some(3), stores: Some(1), ops_per_s: Some(10), ..Options::only([Feature::Progress]) };
        let options = Options { seconds: Some(1), shards: Some(4), until_ns, ..small };
        let is_caught = |seed| {
            let runner = flawed_runner(Box::new(move |ctx| {
                Rc::new(BlankHeartbeats { host: ctx.host.clone(), hides_conditions })
            }));
            let violations = kvsim::sim::run_with(seed, &options, runner).violations;
            let is_expected = |it: &String| it.contains("began fails") && it.contains(expected);
            violations.iter().any(is_expected) && kvsim::sim::run(seed, &options).violations.is_empty()
        };
        assert!((0..200).any(is_caught), "no seed finds `{expected}`");
    }
}

struct RandomHeartbeats(VirtualHost);

impl Flaw for RandomHeartbeats {
    fn on_heartbeat(&self, heartbeat: &mut StoreHeartbeat) {
        let bits = self.0.random();
        heartbeat.state.unable.clear();
        heartbeat.state.priority = [Priority::Fit, Priority::Slow, Priority::Unable][(bits % 3) as usize];
        heartbeat.is_link_stalled = bits & 0xf00 > 0;
        heartbeat.state.sync_ns = bits >> 38;
        heartbeat.echo_ns = heartbeat.echo_ns.saturating_sub(bits >> 36);
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn random_heartbeats_leave_reads_linearizable() {
    let runner = flawed_runner(Box::new(|ctx| Rc::new(RandomHeartbeats(ctx.host.clone()))));
    let harness = Setup { runner, shards: 4, ..Setup::static_map() }.start();
    for n in (0..KEYS).cycle().take(400) {
        let _may_fail = (harness.put_with_timeout(&format!("k{n}"), 10, 500), harness.get(n, 500));
        harness.sleep(50);
    }
    let yields = harness.counter("leaders_yielded");
    let reads = harness.counter("reads");
    assert!(yields > 10 && reads > 100, "{yields} yields, {reads} reads");
    harness.check_history();
}

struct OverstatedSpace;

impl Flaw for OverstatedSpace {
    fn overstated_bytes(&self) -> u64 {
        1 << 30
    }
}

#[test]
#[should_panic(expected = "the cluster has exhausted a disk")]
#[ignore = "run by .ci/slow"]
fn disk_that_overstates_its_free_space_is_caught() {
    disk_space::fill_disks(Setup {
        runner: flawed_runner(Box::new(|_| Rc::new(OverstatedSpace))),
        ..disk_space::setup()
    });
}

#[test]
#[should_panic(expected = "the status lacks `healthy`")]
#[ignore = "run by .ci/slow"]
fn read_error_that_outlives_its_fault_is_caught() {
    let harness = io_errors::start(Setup::default());
    io_errors::break_tables(&harness);
    wait_for_status(&harness, "corrupt");
    wait_for_status(&harness, "healthy");
}

#[test]
#[should_panic(expected = "asks for a reset without a silent fault")]
fn write_that_lands_after_the_reopening_is_caught() {
    let harness = io_errors::start(Setup { limits: super::setup().limits, ..Setup::default() });
    let segments = || harness.disk(0).paths().into_iter().filter(|path| path.contains("/log/"));
    let late = harness.disk(0).peek(&segments().next().unwrap()).unwrap()[..16 << 10].to_vec();
    harness.disk(0).inject(Injection { path: "/log/".into(), skip: 0, fault: Fault::TornWrite });
    harness.write_all();
    harness.wait_until("the store has reopened", || harness.counter("failed") == 1 && !harness.has_failed(0));
    harness.write_all();
    segments().for_each(|path| assert!(harness.disk(0).poke(&path, 0, &late)));
    harness.restart(0, false);
    harness.verify();
}
