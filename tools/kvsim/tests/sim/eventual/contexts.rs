//! Contexts that no read has returned.

use crate::harness::Setup;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::{Actor, Dot};
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::status::Status;

#[test]
fn context_with_a_raised_counter_neither_blocks_nor_discards_later_writes() {
    for resolve in [Resolve::Siblings, Resolve::Set] {
        let harness = Setup { resolve: Some(resolve), ..Setup::eventual() }.start();
        let owners = harness.owners::<3>();
        let key = harness.key("alice").r(3).w(3);
        let add = |value: String| match resolve {
            Resolve::Set => Update::Add(value.into()),
            _ => Update::Replace(Some(value.into()), Context::none()),
        };
        harness.update_all(owners.map(|node| (key.via(node), add(format!("before {node}")))));
        let clock = harness.read(&key).object.clock;
        let invented = Dot { actor: Actor(7), counter: 0 };
        for dot in clock.dots().iter().chain([&invented]) {
            for counter in [dot.counter + (1 << 30), u64::MAX] {
                let mut forged = clock.clone();
                forged.add(Dot { counter, ..*dot });
                let context = Context::new(harness.cluster.map().cluster, harness.keyspace, b"alice", forged);
                let update = match resolve {
                    Resolve::Set => Update::Remove("any".into(), context),
                    _ => Update::Replace(None, context),
                };
                let key = key.clone();
                let error = harness.run(async move { key.update(update).await }).unwrap_err();
                assert_eq!(error.status(), Some(Status::ContextAhead));
            }
        }
        harness.update_all(owners.map(|node| (key.via(node), add(format!("after {node}")))));
        assert_eq!(harness.values(&key).len(), 6);
        harness.verify();
    }
}
