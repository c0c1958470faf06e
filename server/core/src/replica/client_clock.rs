//! A client's clock as a witness of the time that a store has missed. See `docs/design/requests.md`.
//!
//! A hypervisor stops all clocks of a paused guest, so the store wakes with a lease or a freshness proof that looks
//! young. The client's clock has gone on. The client therefore sends readings of its clock ahead of its reads, and the
//! store measures the age of its evidence by both clocks.
//!
//! A reading was taken before it arrived, so each *anchor* bounds the client's time at the arrival from below. Any
//! anchor from before the evidence thus bounds the age of that evidence. A delay in the network only raises the bound.
//!
//! The readings count from the start of the connection, so they also tell how long a request has waited unread.

use ringkv_wire::limits::CLOCK_READING_NS;

/// The least time between two anchors, ns.
const ANCHOR_INTERVAL_NS: u64 = 16_000_000;

/// A reading of the client's clock, and the store's boot time at its arrival.
#[derive(Clone, Copy, Debug)]
struct Anchor {
    client_ns: u64,
    store_ns: u64,
}

/// The readings that one connection has delivered.
#[derive(Debug)]
pub struct ClientClock {
    latest_ns: u64,
    /// The store's boot time by which the client had taken that reading.
    taken_by_ns: u64,
    /// Oldest first. Their distances grow with their age, so a day of readings leaves about 40.
    anchors: Vec<Anchor>,
}

impl ClientClock {
    /// Creates the clock of a connection whose handshake has arrived by the store's boot time `opened_ns`.
    pub fn new(opened_ns: u64) -> ClientClock {
        ClientClock { latest_ns: 0, taken_by_ns: opened_ns, anchors: Vec::new() }
    }

    /// Records the reading `client_ns`, which has arrived by the store's boot time `store_ns`.
    pub fn on_reading(&mut self, client_ns: u64, store_ns: u64) {
        let elapsed_ns = (client_ns.saturating_sub(self.latest_ns) / 4).saturating_mul(5);
        self.taken_by_ns = self.taken_by_ns.saturating_add(elapsed_ns).min(store_ns);
        self.latest_ns = client_ns;
        if self.anchors.last().is_some_and(|last| store_ns < last.store_ns + ANCHOR_INTERVAL_NS) {
            return;
        }
        self.anchors.push(Anchor { client_ns, store_ns });
        let is_dense = |three: &[Anchor]| three[2].store_ns - three[0].store_ns <= store_ns - three[2].store_ns;
        if let Some(at) = self.anchors.windows(3).position(is_dense) {
            self.anchors.remove(at + 1);
        }
    }

    /// Returns the least time for which the requests after the latest reading have waited at `now_ns`, unless the
    /// client's clock has stood still.
    pub fn waited_ns(&self, now_ns: u64) -> u64 {
        if self.anchors.is_empty() { 0 } else { now_ns.saturating_sub(self.taken_by_ns + 2 * CLOCK_READING_NS) }
    }

    /// Returns the latest boot time at which the call behind a read may have begun, had the store's clock not stood
    /// still after `since_ns`. The read has arrived by `now_ns`, and the result is never below that.
    ///
    /// Returns `u64::MAX` if the connection has no reading from before `since_ns`.
    #[inline]
    pub fn unpaused_ns(&self, since_ns: u64, now_ns: u64) -> u64 {
        // The evidence is newer than the read, so no pause can have outdated it.
        if since_ns >= now_ns {
            return now_ns;
        }
        let Some(anchor) = self.anchors.iter().rfind(|anchor| anchor.store_ns <= since_ns) else { return u64::MAX };
        let since_anchor_ns = self.latest_ns.saturating_sub(anchor.client_ns).saturating_add(CLOCK_READING_NS);
        // Like the lease, this assumes that the client's clock runs at no less than 80% of the store's rate.
        let before_evidence_ns = (since_ns - anchor.store_ns) / 5 * 4;
        let age_ns = since_anchor_ns.saturating_sub(before_evidence_ns);
        since_ns.saturating_add(age_ns).max(now_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn busy_client_vouches_for_young_and_old_evidence_with_few_anchors() {
        let mut clock = ClientClock::new(0);
        assert_eq!([9, 10].map(|since_ns| clock.unpaused_ns(since_ns, 10)), [u64::MAX, 10]);
        let now_ns = 3_600_000 * MS;
        (0..=now_ns).step_by(10 * MS as usize).for_each(|at_ns| clock.on_reading(at_ns + 7_000 * MS, at_ns));
        assert!(clock.anchors.len() <= 40, "{}", clock.anchors.len());
        for age_ns in [30, 60, 1_000, 60_000, 3_600_000].map(|ms| ms * MS) {
            let excess_ns = clock.unpaused_ns(now_ns - age_ns, now_ns) - now_ns;
            assert!(excess_ns <= age_ns / 4 + CLOCK_READING_NS, "{excess_ns} at an age of {age_ns}");
        }
    }

    #[test]
    fn wait_of_a_request_is_known_from_the_first_reading_on() {
        let mut clock = ClientClock::new(1_000 * MS);
        assert_eq!(clock.waited_ns(5_000 * MS), 0);
        clock.on_reading(400 * MS, 5_000 * MS);
        assert_eq!(clock.waited_ns(5_000 * MS), 3_498 * MS);
        clock.on_reading(4_400 * MS, 5_400 * MS);
        assert_eq!(clock.waited_ns(5_400 * MS), 0);
    }

    proptest! {
        #[test]
        fn no_pause_hides_age_from_a_client_that_runs(
            // The wait for each reading, its delay, and whether the store is paused during the wait.
            steps in prop::collection::vec((1..3_000u64, 0..500u64, any::<bool>()), 1..60),
            client_percent in 80..=125u64,
        ) {
            let mut clock = ClientClock::new(0);
            let mut true_ns = 1_000 * MS;
            let mut store_ns = 0;
            let mut evidence = Vec::new();
            for (wait_ms, delay_ms, is_paused) in steps {
                evidence.push((store_ns + 1, true_ns + 1));
                true_ns += wait_ms * MS;
                store_ns += if is_paused { 2 } else { wait_ms * MS };
                let sent_ns = true_ns - delay_ms * MS;
                clock.on_reading(sent_ns / 100 * client_percent, store_ns);
                for &(since_ns, true_since_ns) in &evidence {
                    let age_ns = clock.unpaused_ns(since_ns, store_ns) - since_ns;
                    prop_assert!(age_ns >= sent_ns.saturating_sub(true_since_ns) / 5 * 4);
                }
            }
        }
    }
}
