//! Admission of TLS handshakes: one at a time, and the newest first.
//!
//! Without it, an overloaded thread would advance all handshakes in turn, until all of them are too late for their
//! clients, whose retries keep up the overload. The newest client has the most time left, and stops retrying once it is
//! connected. A handshake holds nothing after its start, so a stalled one does not delay the others.

use std::cell::RefCell;
use std::convert::Infallible;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;

/// The handshakes that wait for their start. The listener's limit bounds their number.
#[derive(Default)]
pub struct Pacer {
    waiting: RefCell<Vec<oneshot::Sender<()>>>,
    arrival: Notify,
}

impl Pacer {
    /// Waits until the caller may start its handshake. Cancel-safe.
    pub async fn turn(&self) {
        let (start, started) = oneshot::channel();
        self.waiting.borrow_mut().retain(|start| !start.is_closed());
        self.waiting.borrow_mut().push(start);
        self.arrival.notify_one();
        // The sender is dropped only together with the pacer.
        let _ = started.await;
    }

    /// Starts the waiting handshakes. Between two of them, the runtime serves all that is ready, such as gossip and the
    /// later steps of earlier handshakes.
    pub async fn run(&self) -> Infallible {
        loop {
            let newest = self.waiting.borrow_mut().pop();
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

    #[tokio::test]
    async fn newest_handshake_starts_first_and_abandoned_ones_are_forgotten() {
        let (pacer, order) = (&Pacer::default(), &RefCell::new(Vec::new()));
        (0..100).for_each(|_| assert!(pacer.turn().now_or_never().is_none()));
        assert_eq!(pacer.waiting.borrow().len(), 1);
        let handshakes = (1..=3).map(|number| pacer.turn().map(move |()| order.borrow_mut().push(number)));
        tokio::select! {
            biased;
            _ = join_all(handshakes) => {}
            never = pacer.run() => match never {},
        }
        assert_eq!(*order.borrow(), [3, 2, 1]);
    }
}
