//! The lease that allows one rolling restart at a time.
//!
//! The stores of the meta group grant it. A run acquires it if a majority of them agrees and none refuses, and keeps it
//! while a majority renews it in time. It involves no leader and no log, because restarts keep moving the leader.
//!
//! # Invariants
//!
//! - A majority is one of all stores of the meta group, including the silent ones.
//! - The run's lease ends no later than the grants of that majority, as far as the clocks run at the same rate.
//! - A renewal never revives an expired lease. The run must acquire it again, and then take a new survey.
//! - A run does not release the lease while one of its commands may still stop a node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use ringkv_net::admin::call_store;
use ringkv_wire::msg::admin::Command;
use tokio::time::{Instant, sleep_until};

use crate::{Admin, AdminError, ShardId, StoreId};

/// The shortest TTL. A run that was killed delays the next one by this time, in which its last command may still act.
const TTL_MIN: Duration = Duration::from_secs(30);
/// The number of renewals within one TTL.
const RENEWALS_PER_TTL: u32 = 6;

/// A store's reaction to a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Vote {
    Granted,
    Refused,
    Silent,
}

/// Whether this run holds the lease, and if not, why.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// This run has the lease.
    Exclusive,
    /// Another run has it.
    Excluded,
    /// Too few stores have answered.
    Unconfirmed,
    /// This run has not asked.
    Unclaimed,
}

/// One run's claim on the lease.
pub(super) struct Lease {
    /// False while the run cannot begin, so that it does not block a run that would remove the cause.
    pub(super) is_wanted: bool,
    /// True from the start of a command until its nodes are seen to stop. Only the lease then keeps other runs away.
    pub(super) covers_command: bool,
    is_refused: bool,
    holder: u64,
    ttl: Duration,
    /// No other run has the lease before this time.
    end: Instant,
    next_renewal: Instant,
}

impl Lease {
    pub(super) fn new(admin: &Admin) -> Lease {
        // Each renewal may wait for a silent store.
        let ttl = admin.store_timeout.min(Duration::from_secs(600)) * RENEWALS_PER_TTL;
        let now = Instant::now();
        Lease {
            is_wanted: true,
            covers_command: false,
            is_refused: false,
            holder: ringkv_net::unique_id(),
            ttl: ttl.max(TTL_MIN),
            end: now,
            next_renewal: now,
        }
    }

    /// Acquires or releases the lease, as far as [`Lease::is_wanted`] asks for that.
    pub(super) async fn update(&mut self, admin: &Admin) {
        match (self.is_wanted, self.is_held()) {
            (true, false) => self.is_refused = !self.acquire(admin).await,
            (false, true) => self.release(admin).await,
            _ => {}
        }
    }

    /// Returns the standing that has lasted since the last [`Lease::update`].
    pub(super) fn standing(&self) -> Standing {
        if self.is_held() {
            Standing::Exclusive
        } else if !self.is_wanted {
            Standing::Unclaimed
        } else if self.is_refused {
            Standing::Excluded
        } else {
            Standing::Unconfirmed
        }
    }

    fn is_held(&self) -> bool {
        Instant::now() < self.end
    }

    /// Tries once to take the lease. Returns false if another run has it. Without a majority, no run gets it.
    async fn acquire(&mut self, admin: &Admin) -> bool {
        assert!(self.is_wanted, "a run that cannot begin must not block others");
        let start = Instant::now();
        let mut votes = Vec::new();
        // All runs ask in the same order, so one of two simultaneous runs wins.
        for store in stores(admin) {
            votes.push(self.ask(admin, store, self.ttl).await);
            if votes.contains(&Vote::Refused) {
                break;
            }
        }
        let is_refused = votes.contains(&Vote::Refused);
        // One refusal outweighs a majority, whose stores may have restarted and forgotten the holder.
        if !is_refused {
            assert_eq!(votes.len(), stores(admin).len(), "a majority must be one of all stores");
            self.count(&votes, start);
        }
        // The grants of a failed attempt would keep all other runs out until they expire.
        if !self.is_held() && votes.contains(&Vote::Granted) {
            self.release(admin).await;
        }
        !is_refused
    }

    /// Runs `work` to its end, and renews the lease meanwhile.
    pub(super) async fn keep_during<T>(&mut self, admin: &Admin, work: impl Future<Output = T>) -> T {
        // A series of short works would cancel each renewal.
        if self.is_held() && self.next_renewal <= Instant::now() {
            self.renew(admin).await;
        }
        let renewals = async {
            while self.is_held() {
                sleep_until(self.next_renewal).await;
                self.renew(admin).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            output = work => output,
            never = renewals => never,
        }
    }

    /// Frees the lease at the stores that answer. It expires at the others.
    async fn release(&mut self, admin: &Admin) {
        // The run gives up its claim first, because a store can grant the lease again before its reply arrives.
        self.end = Instant::now();
        self.ask_all(admin, Duration::ZERO).await;
    }

    async fn renew(&mut self, admin: &Admin) {
        let start = Instant::now();
        let votes = self.ask_all(admin, self.ttl).await;
        // After an expiry, another run may have stopped a node that the caller's survey does not show.
        if self.is_held() {
            self.count(&votes, start);
        }
    }

    /// Extends the lease if most of the `votes`, which were requested at `start`, have granted it.
    fn count(&mut self, votes: &[Vote], start: Instant) {
        self.next_renewal = Instant::now() + self.ttl / RENEWALS_PER_TTL;
        let granted = votes.iter().filter(|&&vote| vote == Vote::Granted).count();
        if 2 * granted > votes.len() {
            // Each store counts from the arrival of the request, so its grant ends later.
            self.end = start + self.ttl;
        }
    }

    async fn ask_all(&self, admin: &Admin, ttl: Duration) -> Vec<Vote> {
        join_all(stores(admin).into_iter().map(|store| self.ask(admin, store, ttl))).await
    }

    async fn ask(&self, admin: &Admin, store: StoreId, ttl: Duration) -> Vote {
        let command = Command::LeaseRestart { holder: self.holder, ttl_ms: ttl.as_millis() as u64 };
        let dialer = admin.dialer_to(&admin.map, store.node);
        let vote = admin.ask_store(&admin.map, store, |to| async move {
            match call_store(&dialer, to, admin.map.cluster, store, command).await {
                Ok(()) => Ok(Vote::Granted),
                Err(AdminError::Refused(_)) => Ok(Vote::Refused),
                Err(error) => Err(error),
            }
        });
        vote.await.unwrap_or(Vote::Silent)
    }
}

fn stores(admin: &Admin) -> BTreeSet<StoreId> {
    admin.map.shard(ShardId::META).into_iter().flat_map(|meta| meta.stores()).collect()
}
