//! The work of [overload control](crate::overload) in each poll, while it watches the calls.

use super::Session;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::Now;
use ringkv_wire::protocol::Feature;

/// The least time between two reports of refusals, ns.
const REPORT_INTERVAL_NS: u64 = 500_000_000;

impl Session {
    #[cold]
    pub(super) fn control_overload(&mut self, now: Now) {
        if std::mem::take(&mut self.calls.overload.needs_census) {
            for call in self.calls.all() {
                let joined = self.calls.join_queue(call, false, |keyspace, key| self.shards.store_of(keyspace, key));
                debug_assert!(joined.is_ok(), "only a new call can be refused");
            }
        }
        if std::mem::take(&mut self.calls.overload.needs_shedding) {
            self.needs_purge |= self.calls.shed();
        }
        self.calls.overload.end_watch_if_due(now.boot_ns);
    }

    /// Divides the refusals among the stores that keep requests waiting. Their operator would not see them otherwise.
    #[cold]
    pub(super) fn report_refusals(&mut self, now: Now) {
        let overload = &mut self.calls.overload;
        if now.boot_ns < overload.next_report_ns {
            return;
        }
        // A packet of its own from each client of a crowd would add to the load, so the report joins a request.
        let keys = match overload.is_crowded(now.boot_ns) {
            true => self.conns.with_output.iter().copied().collect(),
            false => self.requests.slowest_conns(now.boot_ns),
        };
        for (at, key) in keys.iter().enumerate() {
            let count = overload.unreported / (keys.len() - at) as u64;
            overload.unreported -= count;
            overload.next_report_ns = now.boot_ns + REPORT_INTERVAL_NS;
            if let Some(conn) = self.conns.table.get_mut(key)
                && count > 0
                && conn.supports(Feature::RefusalReports)
            {
                self.conns.with_output.extend(conn.out.is_empty().then_some(*key));
                frame::encode(Kind::Refusals, count, &[], &mut conn.out);
            }
        }
    }
}
