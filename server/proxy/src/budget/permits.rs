//! A semaphore that its tenants share by the rules of the nodes.
//!
//! A lone tenant may take the whole limit. One that holds little is still admitted then ([`Shares::admits`]), and the
//! tenants that must wait alternate ([`FairQueue`]).

use crate::lock;
use ringkv_core::share::{FairQueue, Shares, Tenant};
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

/// The permits for one resource. Together they stay below twice the limit plus two permits.
pub struct Permits {
    limit: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    held: Shares,
    /// Only tenants that `held` does not admit have waiters.
    waiting: FairQueue<Waiter>,
    /// The number of waiters above which those that have given up are removed.
    purge_above: usize,
}

struct Waiter {
    tenant: Tenant,
    amount: usize,
    grant: oneshot::Sender<Permit>,
}

/// An amount of a resource. Dropping the permit releases it.
pub struct Permit {
    permits: Arc<Permits>,
    tenant: Tenant,
    amount: usize,
}

impl Permits {
    /// Creates the permits for a resource with a `limit` of at least 1, in the resource's own unit.
    pub fn new(limit: usize) -> Arc<Permits> {
        Arc::new(Permits { limit, state: Mutex::default() })
    }

    /// Waits until `tenant` may take `amount`. Dropping the future gives up its place.
    pub async fn acquire(self: &Arc<Permits>, tenant: Tenant, amount: usize) -> Permit {
        loop {
            let granted = {
                let mut state = lock(&self.state);
                if state.held.admits(tenant, self.limit) {
                    state.held.add(tenant, amount);
                    return Permit { permits: self.clone(), tenant, amount };
                }
                let (grant, granted) = oneshot::channel();
                state.enqueue(Waiter { tenant, amount, grant });
                granted
            };
            if let Ok(permit) = granted.await {
                return permit;
            }
        }
    }
}

impl State {
    fn enqueue(&mut self, waiter: Waiter) {
        if self.waiting.costs().total() > self.purge_above {
            let mut all = std::mem::take(&mut self.waiting);
            for kept in std::iter::from_fn(|| all.pop()).filter(|next| !next.grant.is_closed()) {
                self.waiting.push(kept.tenant, 1, kept);
            }
            self.purge_above = 2 * self.waiting.costs().total();
        }
        self.waiting.push(waiter.tenant, 1, waiter);
    }

    /// Releases `permit`, and returns the waiters that are charged in its place.
    fn release(&mut self, permit: &Permit) -> Vec<Waiter> {
        self.held.remove(permit.tenant, permit.amount);
        let mut admitted = Vec::new();
        while let Some(waiter) = self.waiting.pop_among(|tenant| self.held.admits(tenant, permit.permits.limit)) {
            if !waiter.grant.is_closed() {
                self.held.add(waiter.tenant, waiter.amount);
                admitted.push(waiter);
            }
        }
        admitted
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let admitted = lock(&self.permits.state).release(self);
        // The lock must be free here: if a waiter has just given up, its permit is dropped in turn.
        for Waiter { tenant, amount, grant } in admitted {
            drop(grant.send(Permit { permits: self.permits.clone(), tenant, amount }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn tenant_waits_for_one_share_of_another_and_not_for_its_backlog() {
        let permits = Permits::new(1);
        let acquire = |id| Box::pin(permits.acquire(Tenant::from_id(id), 1));
        let first = acquire(1).now_or_never().unwrap();
        let mut backlog = [1; 50].map(acquire);
        assert!(backlog.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        let _beyond_limit = acquire(2).now_or_never().unwrap();
        let mut light = acquire(3);
        assert!(light.as_mut().now_or_never().is_none());
        drop(first);
        drop(backlog[0].as_mut().now_or_never().unwrap());
        assert!(light.now_or_never().is_some());
        drop(backlog);
        assert_eq!(lock(&permits.state).held.total(), 1);
    }

    #[test]
    fn waiters_that_give_up_do_not_accumulate() {
        let permits = Permits::new(1);
        let results = [(); 100].map(|()| permits.acquire(Tenant::CLUSTER, 1).now_or_never());
        assert_eq!(results.iter().flatten().count(), 1);
        assert_eq!(lock(&permits.state).waiting.costs().total(), 1);
    }
}
