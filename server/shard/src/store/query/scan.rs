//! Serves one page of a scan.

use crate::host::Host;
use crate::store::Store;
use crate::store::lookup::PendingRead;
use crate::store::slot::Slot;
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::msg::query::Query;
use ringkv_wire::status::Status;

impl<H: Host> Store<H> {
    pub(super) fn serve_scan(&mut self, _slot: Slot, read: PendingRead, header: StatusHeader, _query: Query) {
        self.reject_with(read.reply_to, StatusHeader { status: Status::Malformed, ..header });
    }
}
