//! Serves queries, after the replication layer has confirmed them like any other read.

pub(super) mod scan;
pub(super) mod watch;

use crate::host::Host;
use crate::store::Store;
use crate::store::lookup::{PendingRead, ReadTarget};
use crate::store::net::ReplyTo;
use crate::store::slot::Slot;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::msg::client::{STATUS_HEADER_BYTES, StatusHeader};
use ringkv_wire::msg::query::QueryKind;
use ringkv_wire::status::Status;

impl<H: Host> Store<H> {
    /// Serves the query in `read`. `header` is the header of a successful reply.
    pub(super) fn serve_query(&mut self, slot: Slot, read: PendingRead, header: StatusHeader) {
        let ReadTarget::Query(query) = read.target.clone() else { return };
        if let Err(status) = self.shards[slot].check_keyspace(&self.map, read.epoch, query.keyspace) {
            return self.reject_with(read.reply_to, StatusHeader { status, ..header });
        }
        match query.kind {
            QueryKind::Scan => self.serve_scan(slot, read, header, query),
            QueryKind::Watch => self.serve_watch(slot, read, header, query),
        }
    }

    /// Replies to a query, or rejects it as busy if there is no memory for the reply.
    pub(super) fn send_query_reply(&mut self, reply_to: ReplyTo, mut header: StatusHeader, payload: &[u8]) {
        let bytes = STATUS_HEADER_BYTES + payload.len();
        if self.net.conns.is_backlogged(&self.host, reply_to.conn) || bytes > self.net.conns.max_reply_bytes() {
            return self.reject_with(reply_to, StatusHeader { status: Status::Busy, ..header });
        }
        self.meter.count_reply(reply_to);
        header.store_us = reply_to.elapsed_us(self.host.now());
        if let Some(out) = self.net.conns.reply_buffer(reply_to.conn) {
            frame::encode_with(Kind::QueryReply, reply_to.id, out, |out| {
                header.encode(0, out);
                out.extend_from_slice(payload);
            });
            self.net.conns.count_reply_bytes(bytes);
        }
    }
}
