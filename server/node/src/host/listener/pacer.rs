//! Admission of TLS handshakes: one at a time, and the newest first.
//!
//! Without it, an overloaded thread would advance all handshakes in turn, until all of them are too late for their
//! clients, whose retries keep up the overload. The newest client has the most time left, and stops retrying once it is
//! connected. A handshake holds nothing after its start, so a stalled one does not delay the others.
//!
//! Nodes and clients alternate. Clients retry more often, so they would always be newer, although no shard can serve
//! them until the nodes are connected.

use ringkv_storage::util::lock;
use std::sync::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;

/// The handshakes that wait for their start on one thread. The listener's limit bounds their number.
#[derive(Default)]
pub struct Pacer {
    /// Those of clients, and those of nodes.
    waiting: [Mutex<Vec<oneshot::Sender<()>>>; 2],
    arrival: Notify,
}

impl Pacer {
    fn waiting(&self, is_node: bool) -> MutexGuard<'_, Vec<oneshot::Sender<()>>> {
        lock(&self.waiting[usize::from(is_node)])
    }

    /// Waits until the caller may start its handshake. Cancel-safe.
    pub async fn admit(&self, is_node: bool) {
        let (start, started) = oneshot::channel();
        self.waiting(is_node).retain(|start| !start.is_closed());
        self.waiting(is_node).push(start);
        self.arrival.notify_one();
        // The sender is dropped only together with the pacer.
        let _ = started.await;
    }

    /// Starts the waiting handshakes. Between two of them, the runtime serves all that is ready, such as gossip and the
    /// later steps of earlier handshakes.
    pub async fn run(&self) -> ! {
        let mut prefers_node = false;
        loop {
            prefers_node = !prefers_node;
            let newest = [prefers_node, !prefers_node].into_iter().find_map(|is_node| self.waiting(is_node).pop());
            match newest.map(|start| start.send(())) {
                Some(Ok(())) => yield_now().await,
                Some(Err(())) => {}
                None => self.arrival.notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use std::cell::RefCell;

    #[tokio::test]
    async fn newest_node_and_newest_client_alternate_and_abandoned_handshakes_are_forgotten() {
        let pacer = &Pacer::default();
        let order = &RefCell::new(Vec::new());
        (0..100).for_each(|_| assert!(pacer.admit(false).now_or_never().is_none()));
        assert_eq!(pacer.waiting(false).len(), 1);
        let handshakes = (1..=6).map(|number| pacer.admit(number <= 2).map(move |()| order.borrow_mut().push(number)));
        tokio::select! {
            biased;
            _ = join_all(handshakes) => {}
            never = pacer.run() => match never {},
        }
        assert_eq!(*order.borrow(), [2, 6, 1, 5, 4, 3]);
    }
}
