//! The node's reports to systemd, for a unit of `Type=notify`; see sd_notify(3).
//!
//! The start is complete once every store has opened or failed. A node that must wait for its cluster reports that
//! earlier, because `kvctl cluster init` may be the operator's next command after `systemctl start`. Neither depends on
//! a quorum: `/readyz` tells whether the node serves. Without the variable `NOTIFY_SOCKET`, nothing is sent.

use sd_notify::NotifyState::{self, ExtendTimeoutUsec, Ready, Status, Stopping, Watchdog};
use std::time::Duration;

/// The time between two extensions of the start timeout.
pub(crate) const EXTEND_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which an extension lasts. systemd ends the start if the main thread hangs for that long.
const EXTENSION_US: u32 = 60_000_000;

/// Sends the stages of a node's life to systemd.
#[derive(Clone, Copy)]
pub(crate) struct Systemd {
    /// False for an embedded node, whose state is not that of its process.
    pub is_enabled: bool,
}

impl Systemd {
    /// Reports that the node answers on its port and waits for its cluster. The future never completes.
    pub async fn waiting(self) -> ! {
        self.send(&[Ready, Status("waiting to found or join a cluster")]);
        std::future::pending().await
    }

    /// Extends the start timeout, because a replay takes as long as the WAL and the disk demand.
    pub fn recovering(self) {
        self.send(&[ExtendTimeoutUsec(EXTENSION_US), Status("the stores are opening their files")]);
    }

    pub fn running(self) {
        self.send(&[Ready, Status("running")]);
    }

    /// Resets the timer of `WatchdogSec=`, if the unit has that setting.
    pub fn alive(self) {
        if sd_notify::watchdog_enabled().is_some() {
            self.send(&[Watchdog]);
        }
    }

    pub fn stopping(self) {
        self.send(&[Stopping, Status("shutting down")]);
    }

    fn send(self, states: &[NotifyState<'_>]) {
        if self.is_enabled
            && let Err(e) = sd_notify::notify(states)
        {
            tracing::warn!("cannot report the node's state to systemd: {e}; check the variable NOTIFY_SOCKET");
        }
    }
}
