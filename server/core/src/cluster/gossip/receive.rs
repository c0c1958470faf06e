//! The handling of received datagrams: validation, merging of records, refutation and replies.

use super::{Event, Gossip, Output, State};
use ringkv_wire::codec::WireError;
use ringkv_wire::gossip::{ANY_NODE, Datagram, Digest, Kind, Record};
use ringkv_wire::ids::Now;

impl Gossip {
    /// Handles the payload of one UDP datagram. Any input is safe: an unusable datagram is dropped and counted in
    /// [`Counters`](super::Counters).
    ///
    /// The caller's receive buffer must exceed 1,200 bytes, so that an oversized datagram is recognized. Replies go to
    /// the address that the sender announces, so the source address is not needed.
    pub fn receive(&mut self, now: Now, bytes: &[u8], out: &mut Output) {
        self.detect_pause(now);
        let Some(datagram) = self.decode(bytes) else { return };
        let Datagram { kind, ref sender, .. } = datagram;
        if sender.node == self.members.own().node {
            // A node may be its own seed.
            return;
        }
        // A sender that this node does not know yet may be in the newer map.
        if datagram.epoch > self.epoch {
            self.epoch = datagram.epoch;
            out.events.push(Event::NewerEpoch(datagram.epoch));
        }
        if !self.admit(now, &datagram, out) {
            return;
        }
        let version = self.members.own().version;
        for record in &datagram.records {
            self.merge(now, record, kind, out);
        }
        if kind == Kind::Heartbeat
            && let Some(monitor) = self.monitors.get_mut(&sender.node)
        {
            monitor.heartbeat(now.boot_ns);
        }
        // A heartbeat gets a reply only if it caused a refutation, so replies cannot form a loop.
        let refuted = self.members.own().version != version;
        let must_refute = kind != Kind::Heartbeat && !self.members.is_trusted(sender.node);
        if kind == Kind::Ping || datagram.to == ANY_NODE && kind != Kind::Heartbeat || refuted || must_refute {
            self.contact(Kind::Heartbeat, sender.node, out);
        }
        if let Kind::Push(digest) = kind {
            self.compare(digest, sender, out);
        }
    }

    /// Decodes a datagram and checks that it is meant for this node.
    fn decode(&mut self, bytes: &[u8]) -> Option<Datagram> {
        let counters = &mut self.counters;
        counters.datagrams_received += 1;
        let dropped = match Datagram::decode(bytes) {
            Err(WireError::Truncated { .. }) => &mut counters.dropped_truncated,
            Err(WireError::LimitExceeded { .. }) => &mut counters.dropped_oversized,
            Err(_) => &mut counters.dropped_corrupt,
            Ok(datagram) if datagram.cluster != self.cluster => &mut counters.dropped_wrong_cluster,
            Ok(datagram) if datagram.to == ANY_NODE || datagram.to == self.members.own().node => return Some(datagram),
            Ok(_) => &mut counters.dropped_wrong_node,
        };
        *dropped += 1;
        None
    }

    /// Returns whether the datagram is new and comes from a member, and merges the sender's record if so.
    fn admit(&mut self, now: Now, datagram: &Datagram, out: &mut Output) -> bool {
        let sender = &datagram.sender;
        let Some(known) = self.members.get(sender.node).map(|member| &member.record) else {
            self.counters.dropped_unknown_sender += 1;
            return false;
        };
        if sender.boot < known.boot {
            self.counters.dropped_stale += 1;
            if datagram.kind != Kind::Heartbeat {
                // If the sender still runs, it must raise its boot count, and nobody else sends to its address.
                let records = vec![known.clone()];
                let reply = Datagram { records, ..self.datagram(Kind::Heartbeat, sender.node) };
                self.send(sender.details.address.clone(), &reply, out);
            }
            return false;
        }
        // The merge comes first, because a new boot count resets the sequence numbers.
        self.merge(now, sender, Kind::Heartbeat, out);
        let fresh = self.members.accept_sequence(sender.node, datagram.sequence);
        self.counters.dropped_stale += u64::from(!fresh);
        fresh
    }

    fn merge(&mut self, now: Now, record: &Record, kind: Kind, out: &mut Output) {
        if record.node == self.members.own().node {
            return self.merge_own(record);
        }
        let Some(previous) = self.members.merge(record, out) else { return };
        // A node that has just started learns all records by sync. They are not changes, so it does not push them.
        if kind != Kind::Sync || previous != State::Unknown {
            self.members.enqueue(record.node);
        }
        if !record.suspect
            && let Some(monitor) = self.monitors.get_mut(&record.node)
        {
            monitor.back_off(now.boot_ns);
        }
    }

    fn merge_own(&mut self, record: &Record) {
        let own = self.members.own();
        let is_foreign = (record.boot, record.version) == (own.boot, own.version) && record.details != own.details;
        if is_foreign || (record.boot, record.version) > (own.boot, own.version) {
            // A copy of the data directory has run. Only the stores can tell which of the two may stay.
            self.members.raise_boot(record.boot.saturating_add(1));
        } else if record.rank() > own.rank() {
            self.counters.suspicions_refuted += 1;
            self.members.announce(own.details.clone());
        }
    }

    /// Sends this node's records in the digest's range to `peer` if their hash differs.
    fn compare(&mut self, digest: Digest, peer: &Record, out: &mut Output) {
        let known = || self.members.known(digest.first, digest.last);
        if known().fold(0, |hash, record| hash ^ record.hash()) == digest.hash {
            return;
        }
        let mut records = known().cloned().collect::<Vec<_>>().into_iter().peekable();
        self.counters.digest_mismatches += 1;
        while records.peek().is_some() {
            let mut datagram = self.datagram(Kind::Sync, peer.node);
            let mut free_bytes = datagram.free_bytes();
            while let Some(record) = records.next_if(|record| record.encoded_bytes() <= free_bytes) {
                free_bytes -= record.encoded_bytes();
                datagram.records.push(record);
            }
            self.send(peer.details.address.clone(), &datagram, out);
        }
    }
}
