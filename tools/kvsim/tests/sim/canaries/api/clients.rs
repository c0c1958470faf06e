//! Flaws that break guarantees to clients: exactly-once writes and complete data.

use bytes::Bytes;
use kvsim::world::flaw::{Flaw, StoreContext};
use ringkv_shard::host::Host;
use ringkv_wire::entry::Operations;
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::msg::client::WriteRequest;
use ringkv_wire::msg::snapshot::{SnapshotBody, SnapshotMessage};
use std::cell::Cell;

/// Rewrites the client ID in each retried write, so that the store cannot deduplicate it.
pub struct TreatsRetryAsNew {
    next_client_id: Cell<u64>,
}

impl TreatsRetryAsNew {
    /// Seeds the fake client IDs from the start time and node ID, so that store lifetimes do not share them.
    pub fn new(ctx: &StoreContext) -> TreatsRetryAsNew {
        TreatsRetryAsNew { next_client_id: Cell::new(ctx.host.now().boot_ns << 8 | u64::from(ctx.config.id.node.0)) }
    }
}

impl Flaw for TreatsRetryAsNew {
    fn on_request(&self, request: &mut Message) {
        if request.kind != Kind::Write {
            return;
        }
        let mut body = Vec::new();
        for write in WriteRequest::decode_all(request.body.clone()).expect("the client must send a valid write") {
            let mut ops = Operations::decode(write.body).expect("the client must send valid operations");
            if write.header.attempt > 0 {
                self.next_client_id.set(self.next_client_id.get() + 1);
                ops.client.0[..8].copy_from_slice(&self.next_client_id.get().to_le_bytes());
            }
            WriteRequest::encode(&write.header, &ops, &mut body);
        }
        request.body = Bytes::from(body);
    }
}

/// Omits the oldest table from each snapshot offer.
pub struct OmitsSnapshotTable;

impl Flaw for OmitsSnapshotTable {
    fn on_snapshot_send(&self, message: &mut SnapshotMessage) {
        if let SnapshotBody::Offer { tables, .. } = &mut message.body {
            tables.pop();
        }
    }
}
