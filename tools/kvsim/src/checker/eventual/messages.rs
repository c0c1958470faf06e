//! Checks the bytes that a store sends against what its disk holds: dots, `seen`, and the copies behind a reply.

use super::history::covers;
use super::{Eventual, name};
use bytes::Bytes;
use ringkv_wire::eventual::clock::Dot;
use ringkv_wire::eventual::object::Object;
use ringkv_wire::eventual::peer::{Body, Message, Summary};
use ringkv_wire::eventual::request::{OpResult, Reply};
use ringkv_wire::frame::{Decoder, Kind};
use ringkv_wire::ids::{MemberId, NodeId, StoreId};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use ringkv_wire::version::index_of;
use std::collections::BTreeSet;

impl Eventual {
    /// Checks the complete messages at the start of `frames`, which `store` sends to a peer or a client.
    pub(super) fn on_send(&mut self, store: StoreId, frames: &Bytes) {
        if self.replicas.is_empty() {
            return;
        }
        let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
        decoder.feed_shared(frames.clone());
        while let Ok(Some(message)) = decoder.next() {
            match message.kind {
                Kind::Replication => {
                    Message::decode(message.body).into_iter().for_each(|it| self.on_message(store, it))
                }
                Kind::EventualReply => Reply::decode(message.body).into_iter().for_each(|it| self.on_reply(store, it)),
                _ => {}
            }
        }
    }

    fn on_message(&mut self, store: StoreId, message: Message) {
        match &message.body {
            Body::Replicate(objects) | Body::Hint { objects, .. } | Body::Page { objects, .. } => {
                objects.iter().for_each(|(_, object)| self.on_dots_sent(store, object.clock.dots()));
            }
            Body::Differences { objects, .. } => {
                let objects = objects.iter().filter_map(|(_, object)| object.as_ref());
                objects.for_each(|object| self.on_dots_sent(store, object.clock.dots()));
            }
            Body::Summary(Summary { seen, is_damaged: false, .. }) => {
                let replica = (message.shard, MemberId { store, replica: message.from });
                let Some(log) = self.replicas.get(&replica) else { return };
                let ahead = seen.dots().iter().find(|dot| !covers(&log.state(log.durable).seen, **dot));
                self.report(replica, ahead.map(|dot| ("Seen ahead", format!("reports {dot} before its disk does"))));
            }
            // A manifest that has lost a compaction's edit names tables which are deleted.
            Body::Summary(_) => {
                let log = self.replicas.entry((message.shard, MemberId { store, replica: message.from }));
                log.and_modify(|log| log.fate.is_damaged |= log.was_opened_corrupt);
            }
            Body::Begin { seen, .. } | Body::Fetch { seen, .. } => self.on_dots_sent(store, seen.dots()),
            _ => {}
        }
    }

    fn on_reply(&mut self, store: StoreId, reply: Reply) {
        for result in reply.results {
            match result {
                OpResult::Found(bytes) => {
                    Object::decode(bytes).into_iter().for_each(|object| self.on_dots_sent(store, object.clock.dots()));
                }
                OpResult::Written(dot) => {
                    self.on_dots_sent(store, &[dot]);
                    self.check_copies(store, dot, reply.copies, true);
                }
                OpResult::Absent | OpResult::Failed(_) => {}
            }
        }
    }

    /// Checks that the disk of `store` holds those of `dots` that its own replicas have made.
    fn on_dots_sent(&mut self, store: StoreId, dots: &[Dot]) {
        for dot in dots {
            let Some(author) = self.actors.get(&dot.actor).filter(|it| it.replica.1.store == store) else { continue };
            let Some((key, n)) = author.writes.get(&dot.counter) else { continue };
            let write = &mut self.keys.get_mut(key).expect("the key has a history").writes[*n];
            let replica = author.replica;
            let durable = self.replicas[&author.replica].durable;
            if !std::mem::replace(&mut write.is_sent, true) && index_of(dot.counter) > durable {
                let problem = format!("sends {dot} of entry {}, but its disk ends at {durable}", index_of(dot.counter));
                self.report(replica, [("Dot before sync", problem)]);
            }
        }
    }

    /// Checks that the disks of `copies` nodes have held the write that `store` has acknowledged.
    pub(super) fn check_copies(&mut self, store: StoreId, dot: Dot, copies: u8, may_count_hints: bool) {
        let Some((key, n)) = self.find_write(dot).filter(|(key, _)| !self.map.is_dropped(key.keyspace())) else {
            return;
        };
        let history = &self.keys[key];
        let replicas = self.replicas_of(history.shard).filter(|(_, log)| {
            let is_stored = log.version(key, log.durable).is_some_and(|version| version.covered.contains(n));
            is_stored || covers(&log.state(log.durable).seen, dot)
        });
        let hints = self.hints.iter().filter(|_| may_count_hints);
        let hints = hints.filter(|(_, log)| log.durable_objects(key).any(|hinted| hinted.covered.contains(n)));
        let stores = replicas.map(|(member, _)| member.store).chain(hints.map(|(dir, _)| dir.0));
        let nodes: BTreeSet<NodeId> = stores.map(|store| store.node).collect();
        if nodes.len() < copies.into() {
            let write = history.describe(n);
            let nodes = Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(", ");
            let claim = format!("{store} acknowledges {write} of {} with {copies} copies", name(key));
            self.violations.push(format!("Missing copies: {claim}, but only [{nodes}] have it on disk"));
        }
    }
}
