//! The work of [overload control](crate::overload) in each poll, while it watches the calls.

use super::Session;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::Now;
use ringkv_wire::protocol::Feature;

/// The least time between two reports of refusals, ns.
const REPORT_INTERVAL_NS: u64 = 500_000_000;
/// The same for each client of a crowd, whose reports would add to the load.
const CROWD_REPORT_INTERVAL_NS: u64 = 10_000_000_000;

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
        self.report_refusals(now);
        self.calls.overload.end_watch_if_due(now.boot_ns);
    }

    /// Tells the store that has kept a request waiting for longest. Its operator would not see the overload otherwise.
    fn report_refusals(&mut self, now: Now) {
        let overload = &mut self.calls.overload;
        if overload.unreported > 0
            && now.boot_ns >= overload.next_report_ns
            && let Some(key) = self.requests.longest_waiting_conn()
            && let Some(conn) = self.conns.table.get_mut(&key).filter(|conn| conn.supports(Feature::RefusalReports))
        {
            self.conns.with_output.extend(conn.out.is_empty().then_some(key));
            frame::encode(Kind::Refusals, std::mem::take(&mut overload.unreported), &[], &mut conn.out);
            let is_crowded = overload.is_crowded(now.boot_ns);
            overload.next_report_ns =
                now.boot_ns + if is_crowded { CROWD_REPORT_INTERVAL_NS } else { REPORT_INTERVAL_NS };
        }
    }
}
