//! Serves queries, after the replication layer has confirmed them like any other read.

mod lock;
mod pin;
pub(crate) mod scan;
mod validate;
pub(crate) mod watch;

use crate::store::consensus::requests::lookup::{PendingRead, ReadTarget};
use crate::store::handlers::QueryHandler;
use crate::store::shard_state::Slot;
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::msg::query::QueryKind;

/// The queries that a store has confirmed and not answered.
#[derive(Default)]
pub(crate) struct Queries {
    scans: scan::Scans,
    pub(crate) watches: watch::Watches,
}

impl QueryHandler<'_> {
    /// Serves the query in `read`. `header` is the header of a successful reply.
    pub(super) fn serve_query(&mut self, slot: Slot, read: PendingRead, header: StatusHeader) {
        let ReadTarget::Query(query) = read.target.clone() else { return };
        if let Err(status) = self.shards[slot].check_keyspace(&self.env.map, read.epoch, query.keyspace) {
            return self.replies().reject_with(read.reply_to, StatusHeader { status, ..header });
        }
        match query.kind {
            QueryKind::Scan => self.serve_scan(slot, read, header, query),
            QueryKind::Watch => self.serve_watch(slot, read, header, query),
            QueryKind::Pin => self.serve_confirmed_step(slot, read.reply_to, query),
            QueryKind::Validate => self.serve_validation(slot, (read.reply_to, read.epoch), header, query),
            QueryKind::Transaction => unreachable!("a transaction is not confirmed like a read"),
            QueryKind::PinnedScan => self.serve_pinned_scan(read, query),
            QueryKind::Turn => {
                let reply_to = read.reply_to;
                if let Err(status) = self.serve_turn(slot, read, query) {
                    self.replies().reject_with(reply_to, StatusHeader { status, ..header });
                }
            }
            QueryKind::Lock => {
                if let Err(status) = self.queue_waiter(slot, &read, query) {
                    self.replies().reject_with(read.reply_to, StatusHeader { status, ..header });
                }
            }
        }
    }
}
