//! The rules that depend on whose a connection is: its login, its share of the worker, and the end of its token.

use super::{CloseReason, Conn};
use crate::budget::Pressure;
use crate::cluster::failure::REVOKED;
use crate::limits::{READ_BYTES, SLICE};
use crate::resp::write;
use ringkv_core::share::{Tenant, network_of};
use std::net::IpAddr;
use std::time::Duration;

/// The number of commands after which a client without a login is disconnected. Each gets an error that may be 40 times
/// as long as the command. Empty lines count too.
pub(super) const LOCKED_COMMANDS_MAX: usize = 128;
/// The input that a client without a login may hold while memory is short. It is enough for any login.
const LOCKED_INPUT_BYTES_MAX: usize = 4 << 10;
/// The input that needs no time slice, so that a login does not wait for the floods of other clients without one.
pub(super) const LIGHT_INPUT_BYTES: usize = 1 << 10;
/// The number of commands before a login that need no time slice. With more, a client could avoid it by reconnecting.
pub(super) const LIGHT_COMMANDS: usize = 4;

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
        self.slice = self.shared.slices.of(self.outbox.tenant());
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

    /// Returns the size of the next read. A login is thus light input, whatever the client has pipelined behind it.
    pub(super) fn read_bytes_max(&self) -> usize {
        if self.state.auth.is_locked() { LIGHT_INPUT_BYTES } else { READ_BYTES }
    }

    /// Returns whether the input must wait for the tenant's next time slice.
    pub(super) fn needs_slice(&self) -> bool {
        let has_worked = self.busy >= SLICE || self.locked_commands >= LIGHT_COMMANDS;
        let is_light = self.requests.waiting_bytes() <= LIGHT_INPUT_BYTES && !has_worked;
        !is_light && self.slice.is_used_up() && self.can_dispatch()
    }

    /// Waits for the tenant's next time slice.
    pub(super) async fn wait_for_slice(&mut self) {
        self.busy = Duration::ZERO;
        self.outbox.charge_input(self.input_bytes());
        self.slice.wait().await;
    }
}
