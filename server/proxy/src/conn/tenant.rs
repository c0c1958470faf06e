//! The rules that depend on whose a connection is: its login, its share of the worker, and the end of its token.

use super::{CloseReason, Conn};
use crate::budget::Pressure;
use crate::cluster::failure::REVOKED;
use crate::resp::write;
use ringkv_core::share::{Tenant, network_of};
use std::net::IpAddr;
use std::time::Duration;

/// The number of commands after which a client without a login is disconnected. Each gets an error that may be 40 times
/// as long as the command.
pub(super) const LOCKED_COMMANDS_MAX: usize = 128;
/// The input that a client without a login may hold while memory is short. It is enough for any login.
const LOCKED_INPUT_BYTES_MAX: usize = 4 << 10;

/// Returns the tenant of the clients at `address` that need no token.
fn tenant_of(address: IpAddr) -> Tenant {
    let network = match network_of(address) {
        IpAddr::V4(address) => u64::from(address.to_bits()),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
    };
    // The network of `::1` is 0, which is the ID of `Tenant::UNKNOWN`.
    Tenant::from_id(!network)
}

impl Conn {
    /// Charges the connection to its present identity. A logout changes nothing, or it would free the token's share.
    pub(super) fn update_tenant(&mut self) {
        if self.state.auth.is_locked() {
            return;
        }
        self.locked_commands = 0;
        self.outbox.set_tenant(match &self.state.auth.backend {
            Some(backend) => backend.tenant,
            None => self.outbox.peer.get().map_or(Tenant::UNKNOWN, tenant_of),
        });
    }

    /// Returns whether the client has not logged in, and holds more input than it may.
    pub(super) fn exceeds_locked_input(&self) -> bool {
        let holds_scarce_memory = || {
            !self.has_input
                && self.requests.held_bytes() > LOCKED_INPUT_BYTES_MAX
                && self.outbox.pressure() > Pressure::Low
        };
        self.state.auth.is_locked() && (self.has_large_partial_command() || holds_scarce_memory())
    }

    /// Fails if the cluster no longer accepts the client's token.
    pub(super) fn check_token(&mut self) -> Result<(), CloseReason> {
        if !self.state.auth.backend.as_ref().is_some_and(|backend| backend.revocation.has_happened()) {
            return Ok(());
        }
        // The error queues behind the pending commands, so a client never takes it for the reply to one that has run.
        self.outbox.push_reply(&write::error_reply(REVOKED));
        self.write_replies()?;
        Err(CloseReason::Revoked)
    }

    /// Waits for the connection's next time slice.
    ///
    /// The yield holds the permit, so the worker serves its sockets between any two slices of a tenant, however many
    /// connections that has.
    pub(super) async fn wait_for_slice(&mut self) {
        self.busy = Duration::ZERO;
        let _permit = self.shared.slices.acquire(self.outbox.tenant(), 1).await;
        tokio::task::yield_now().await;
    }
}
