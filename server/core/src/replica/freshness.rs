//! The freshness proof of a follower: an upper bound on the age of its state, from ReadIndex (Raft dissertation §6.4).
//!
//! At time t0 on its boot clock, the follower asks the leader for a read index. The leader answers with its commit
//! index at some time after t0. Once the follower has applied that index, its state holds every write that was
//! committed before t0. A heartbeat cannot replace this exchange: it may have been delayed for any time, and its commit
//! index is capped for each follower.
//!
//! The proof compares only readings of the follower's own clock. It assumes, like the leader lease, that this clock
//! runs at no less than 80% of the true rate.

use std::collections::VecDeque;

const MS: u64 = 1_000_000;
/// Time after which an unanswered request no longer prevents the next one.
const RETRY_NS: u64 = 25 * MS;
/// Time after which an unanswered request counts as lost.
const LOST_NS: u64 = 10_000 * MS;
/// Age at which a proof is renewed even for a large bound, so that replies report a useful staleness.
const RENEW_NS_MAX: u64 = 500 * MS;
/// Maximum number of requests that wait for their reply or for their index.
const REQUESTS_MAX: usize = 16;

/// Evidence that the replica's state was current at a time no earlier than `asked_ns`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proof {
    /// The boot time at which the replica asked for the read index.
    pub asked_ns: u64,
    /// The log time that the leader reported, in ms.
    pub log_time_ms: u64,
}

impl Proof {
    /// Returns the greatest true age, in ns, that the state can have had at the boot time `at_ns`.
    pub fn staleness_ns(self, at_ns: u64) -> u64 {
        let age_ns = at_ns.saturating_sub(self.asked_ns);
        age_ns.saturating_add(age_ns.div_ceil(4))
    }

    /// Estimates the leader's log time at the boot time `now_ns`, in ms. It is never below the reported log time.
    pub fn log_time_ms_at(self, now_ns: u64) -> u64 {
        self.log_time_ms.saturating_add(now_ns.saturating_sub(self.asked_ns) / MS)
    }
}

#[derive(Debug)]
struct Request {
    id: u64,
    asked_ns: u64,
    /// The read index and the leader's log time, once the reply has arrived.
    reply: Option<(u64, u64)>,
}

/// One replica's newest proof, and its requests for a newer one. All times are on the boot clock.
#[derive(Debug, Default)]
pub struct Freshness {
    proof: Option<Proof>,
    /// Oldest first.
    requests: VecDeque<Request>,
}

impl Freshness {
    /// Returns the newest proof that holds for a replica that has applied its log up to `applied`.
    pub fn proof(&mut self, applied: u64) -> Option<Proof> {
        let completed = self.requests.iter().enumerate().rev().find_map(|(at, request)| {
            let (_, log_time_ms) = request.reply.filter(|&(index, _)| index <= applied)?;
            Some((at, Proof { asked_ns: request.asked_ns, log_time_ms }))
        });
        if let Some((at, proof)) = completed {
            self.requests.drain(..=at);
            self.confirm(proof);
        }
        self.proof
    }

    /// Records a proof that needed no request, as when a leader holds its lease.
    pub fn confirm(&mut self, proof: Proof) {
        if self.proof.is_none_or(|known| known.asked_ns <= proof.asked_ns) {
            self.proof = Some(proof);
        }
    }

    /// Returns whether the replica should send a request now, in order to get a proof from `since_ns` or later.
    pub fn should_ask(&self, now_ns: u64, since_ns: u64) -> bool {
        let is_covered = |last: &Request| match last.reply {
            Some(_) => last.asked_ns >= since_ns,
            None => now_ns < last.asked_ns.saturating_add(RETRY_NS),
        };
        self.proof.is_none_or(|proof| proof.asked_ns < since_ns) && !self.requests.back().is_some_and(is_covered)
    }

    /// Records a request with the random `id`. The caller sends it no earlier than `now_ns`.
    pub fn on_asked(&mut self, now_ns: u64, id: u64) {
        if self.requests.len() == REQUESTS_MAX {
            // Keep the oldest answered request, so that a follower that lags steadily still completes some. Keep an
            // unanswered one for a while too, or no reply over a slow link would find its request.
            let oldest = &self.requests[0];
            let keeps_oldest = oldest.reply.is_some() || now_ns < oldest.asked_ns + LOST_NS;
            self.requests.remove(usize::from(keeps_oldest));
        }
        self.requests.push_back(Request { id, asked_ns: now_ns, reply: None });
    }

    /// Records the leader's reply. Returns `false` if no request waits for it.
    pub fn on_reply(&mut self, id: u64, index: u64, log_time_ms: u64) -> bool {
        let request = self.requests.iter_mut().find(|request| request.id == id && request.reply.is_none());
        request.map(|request| request.reply = Some((index, log_time_ms))).is_some()
    }
}

/// Returns the time from which a proof must be, so that reads with `bound_ns` do not start to wait soon: half of the
/// bound before `now_ns`.
pub fn renewal_ns(now_ns: u64, bound_ns: u64) -> u64 {
    now_ns.saturating_sub((bound_ns / 2).min(RENEW_NS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_dates_from_the_request_and_needs_its_index() {
        let mut freshness = Freshness::default();
        freshness.on_asked(100 * MS, 7);
        assert!(!freshness.on_reply(8, 1, 0), "a reply with another ID proves nothing");
        assert_eq!(freshness.proof(50), None);
        assert!(freshness.on_reply(7, 10, 9_000) && !freshness.on_reply(7, 1, 0));
        assert_eq!(freshness.proof(9), None);
        let proof = freshness.proof(10).expect("the index is applied");
        assert_eq!([50, 100, 180].map(|ms| proof.staleness_ns(ms * MS) / MS), [0, 0, 100]);
        assert_eq!((proof.log_time_ms_at(180 * MS), proof.staleness_ns(u64::MAX)), (9_080, u64::MAX));
    }

    #[test]
    fn follower_asks_at_half_of_the_bound_and_repeats_a_lost_request() {
        let mut freshness = Freshness::default();
        let asks = |freshness: &Freshness, ms| freshness.should_ask(ms * MS, renewal_ns(ms * MS, 200 * MS));
        freshness.confirm(Proof { asked_ns: 1_000 * MS, log_time_ms: 0 });
        assert_eq!([1_100, 1_101].map(|ms| asks(&freshness, ms)), [false, true]);
        freshness.on_asked(1_101 * MS, 1);
        assert_eq!([1_125, 1_126].map(|ms| asks(&freshness, ms)), [false, true]);
        freshness.on_asked(1_126 * MS, 2);
        assert!(freshness.on_reply(1, 5, 0), "a slow reply still counts");
        assert_eq!(freshness.proof(5).map(|proof| proof.asked_ns), Some(1_101 * MS));
        assert_eq!(renewal_ns(9_000 * MS, u64::MAX), 8_500 * MS);
    }

    #[test]
    fn lagging_follower_keeps_few_requests_and_still_gets_proofs() {
        let mut freshness = Freshness::default();
        for n in 1..1_000 {
            freshness.on_asked(n * MS, n);
            freshness.on_reply(n, n, 0);
            freshness.proof(n.saturating_sub(100));
            assert!(freshness.requests.len() <= REQUESTS_MAX);
        }
        assert!(freshness.proof(900).is_some_and(|proof| (700 * MS..=900 * MS).contains(&proof.asked_ns)));
    }
}
