//! Runs a canary's script on stores whose messages, files and syncs the script can edit.

use crate::canaries::wal_editor::{self, Batch};
use crate::harness::{Harness, Setup};
use kvsim::world::flaw::{Flaw, StoreContext, SyncMode, flawed_runner};
use ringkv_wire::entry::Entry;
use ringkv_wire::eventual::log::Changes;
use ringkv_wire::eventual::peer::Message;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::{NodeId, StoreId};
use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

/// The sender and the receiver of a message.
pub type Route = (NodeId, NodeId);
/// Edits a message at its receiver, and returns whether to deliver it.
type Rule = Box<dyn FnMut(Route, &mut Message) -> bool>;
type ClientRule = Box<dyn FnMut(&mut frame::Message)>;
type WalEdit = Box<dyn FnOnce(&mut [Batch])>;

/// The edits that are in force, for all stores.
#[derive(Default)]
struct Edits {
    rules: RefCell<Vec<Rule>>,
    client_rule: RefCell<Option<ClientRule>>,
    /// The node that receives no newer map.
    outdated: Cell<Option<NodeId>>,
    are_maps_frozen: Cell<bool>,
    /// These two apply to the store that starts next.
    wal_edit: Cell<Option<WalEdit>>,
    sync_mode: Cell<Option<SyncMode>>,
}

/// Applies the edits to one store.
struct Edited {
    edits: Rc<Edits>,
    node: NodeId,
    sync_mode: SyncMode,
}

impl Flaw for Edited {
    fn on_replication(&self, from: StoreId, message: &mut Message) -> bool {
        self.edits.rules.borrow_mut().iter_mut().all(|rule| rule((from.node, self.node), message))
    }

    fn drops(&self, kind: Kind) -> bool {
        let is_outdated = self.edits.are_maps_frozen.get() || self.edits.outdated.get() == Some(self.node);
        is_outdated && matches!(kind, Kind::Peer | Kind::Meta | Kind::MapReply)
    }

    fn on_request(&self, request: &mut frame::Message) {
        self.edits.client_rule.borrow_mut().iter_mut().for_each(|rule| rule(request));
    }

    fn on_reply(&self, reply: &mut frame::Message) {
        self.on_request(reply);
    }

    fn sync_mode(&self) -> SyncMode {
        self.sync_mode
    }
}

/// A scripted cluster. The methods whose names start with `plant` edit nothing in the control run.
pub struct Stage {
    harness: Harness,
    edits: Rc<Edits>,
    has_bug: bool,
}

impl Deref for Stage {
    type Target = Harness;

    fn deref(&self) -> &Harness {
        &self.harness
    }
}

/// Asserts that `play` passes. It may lose and delay messages, and plants nothing.
pub fn assert_passes(setup: Setup, play: impl Fn(&Stage)) {
    Stage::new(setup, false).run_to_end(play);
}

/// Asserts that `play` passes without its bug, and that with it a violation starts with `expected`.
pub fn assert_caught(expected: &str, setup: impl Fn() -> Setup, play: impl Fn(&Stage)) {
    assert_passes(Setup { ignored_violations: &[], ..setup() }, &play);
    let stage = Stage::new(setup(), true);
    let panic = catch_unwind(AssertUnwindSafe(|| stage.run_to_end(&play))).expect_err("the checker has missed the bug");
    let text = panic.downcast_ref::<String>().cloned().unwrap_or_default();
    // The harness lists the violations, each with its time. It quotes a lasting divergence without one.
    assert!([" ms: ", "Some(\""].iter().any(|start| text.contains(&format!("{start}{expected}"))), "{text}");
    stage.cluster.clear();
}

impl Stage {
    fn new(setup: Setup, has_bug: bool) -> Stage {
        let edits = Rc::new(Edits::default());
        let shared = edits.clone();
        let runner = flawed_runner(Box::new(move |ctx: &StoreContext| {
            shared.wal_edit.take().into_iter().for_each(|edit| wal_editor::edit(ctx, edit));
            let sync_mode = shared.sync_mode.take().unwrap_or(SyncMode::Correct);
            Rc::new(Edited { edits: shared.clone(), node: ctx.config.id.node, sync_mode })
        }));
        Stage { harness: Setup { runner, ..setup }.start(), edits, has_bug }
    }

    /// Plays the script, ends all its edits and faults, and runs the final checks.
    fn run_to_end(&self, play: impl Fn(&Stage)) {
        play(self);
        self.clear_rules();
        for (n, node) in self.cluster.nodes.iter().enumerate().filter(|(_, node)| node.enabled.get()) {
            node.id().into_iter().for_each(|id| self.set_isolated(id, false));
            self.cluster.start(n);
        }
        self.verify();
    }

    /// Passes each message between eventual replicas through `rule`, which returns whether to deliver it. The rule must
    /// do only what a network may do: lose, delay and repeat messages.
    pub fn intercept(&self, rule: impl FnMut(Route, &mut Message) -> bool + 'static) {
        self.edits.rules.borrow_mut().push(Box::new(rule));
    }

    /// Loses the messages that match.
    pub fn lose(&self, matches: impl Fn(Route, &Message) -> bool + 'static) {
        self.intercept(move |route, message| !matches(route, message));
    }

    /// Ends all edits of the messages between replicas, including the planted ones.
    pub fn clear_rules(&self) {
        self.edits.rules.take();
    }

    /// Keeps newer maps from `node`, as far as they come from other stores. `None` ends that.
    pub fn withhold_maps(&self, node: Option<NodeId>) {
        self.edits.outdated.set(node);
    }

    /// Keeps newer maps from all nodes, or ends that.
    pub fn freeze_maps(&self, is_frozen: bool) {
        self.edits.are_maps_frozen.set(is_frozen);
    }

    /// Plants a bug in the messages between eventual replicas.
    pub fn plant(&self, mut edit: impl FnMut(Route, &mut Message) + 'static) {
        if self.has_bug {
            self.intercept(move |route, message| {
                edit(route, message);
                true
            });
        }
    }

    /// Plants a bug in the requests of clients and in the replies to them.
    pub fn plant_for_clients(&self, edit: impl FnMut(&mut frame::Message) + 'static) {
        self.edits.client_rule.replace(self.has_bug.then(|| Box::new(edit) as ClientRule));
    }

    /// Restarts `node` on a disk that handles syncs as `mode` says.
    pub fn plant_in_disk(&self, node: NodeId, mode: SyncMode) {
        self.edits.sync_mode.set(self.has_bug.then_some(mode));
        self.power_cycle(node);
    }

    /// Restarts `node`, and edits its WAL in between.
    pub fn plant_in_wal(&self, node: NodeId, edit: impl FnOnce(&mut [Batch]) + 'static) {
        self.edits.wal_edit.set(self.has_bug.then(|| Box::new(edit) as WalEdit));
        self.power_cycle(node);
    }

    /// Restarts `node`, and edits each log entry of its replica in between. An entry must not grow.
    pub fn plant_in_entries(&self, node: NodeId, mut edit: impl FnMut(&mut Changes) + 'static) {
        let shard = self.shard().id;
        self.plant_in_wal(node, move |batches| {
            for record in batches.iter_mut().flat_map(|batch| &mut batch.records) {
                let Some(entry) = record.entry().filter(|entry| entry.shard == shard) else { continue };
                let mut changes = Changes::decode(entry.body.clone()).expect("a valid entry");
                let mut body = Vec::new();
                edit(&mut changes);
                changes.encode(&mut body);
                record.set_entry(&Entry { body_crc: crc32c::crc32c(&body), body: body.into(), ..entry });
            }
        });
    }
}
