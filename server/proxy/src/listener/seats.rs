//! The connection limit of a proxy that requires `AUTH`. See `docs/design/load.md`.
//!
//! The proxy learns whose a connection is only from its login. It therefore accepts every connection, and makes room by
//! closing one that has not logged in. The limit itself applies at the login.

use crate::lock;
use ringkv_core::share::{Slot, Slots, network_of};
use ringkv_wire::access::TokenHash;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// The connections beyond the limit that may wait for their login.
pub const LOGINS_RESERVED: usize = 32;

/// All connections of the process. Each item tells its connection to close.
#[derive(Default)]
struct Tables {
    strangers: Slots<IpAddr, Arc<Notify>>,
    users: Slots<TokenHash, Arc<Notify>>,
}

/// Divides a number of connections among the tokens.
pub struct Seats {
    limit: usize,
    tables: Mutex<Tables>,
}

/// The place of one connection. Dropping it frees the place.
pub struct Seat {
    seats: Arc<Seats>,
    stranger: Slot<IpAddr>,
    user: Mutex<Option<Slot<TokenHash>>>,
    displaced: Arc<Notify>,
}

impl Seats {
    /// Creates room for `limit` connections that have logged in.
    pub fn new(limit: usize) -> Arc<Seats> {
        Arc::new(Seats { limit, tables: Mutex::default() })
    }

    /// Adds a new connection. If there is no room, it displaces the oldest one without a login of the source that has
    /// the most.
    pub fn take(self: &Arc<Seats>, from: IpAddr) -> Arc<Seat> {
        let mut tables = lock(&self.tables);
        let displaced = Arc::new(Notify::new());
        if tables.strangers.count() + tables.users.count() >= self.limit.saturating_add(LOGINS_RESERVED)
            && let Some((slot, _)) = tables.strangers.next_to_go()
        {
            tables.strangers.remove(slot).inspect(|other| other.notify_one());
        }
        let stranger = tables.strangers.insert(network_of(from), |_| displaced.clone());
        Arc::new(Seat { seats: self.clone(), stranger, user: Mutex::new(None), displaced })
    }
}

impl Seat {
    /// Counts the connection for `token`. At the limit, it displaces one of the token that has the most. Returns false
    /// if that would not be fairer; the connection then keeps its earlier place.
    pub fn log_in(&self, token: TokenHash) -> bool {
        let mut tables = lock(&self.seats.tables);
        let mut user = lock(&self.user);
        user.take().and_then(|slot| tables.users.remove(slot));
        if tables.users.count() >= self.seats.limit {
            let Some(other) = tables.users.displace_for(token) else { return false };
            other.notify_one();
        }
        tables.strangers.remove(self.stranger);
        *user = Some(tables.users.insert(token, |_| self.displaced.clone()));
        true
    }

    /// Waits until the connection must make room for another.
    pub async fn displaced(&self) {
        self.displaced.notified().await;
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut tables = lock(&self.seats.tables);
        tables.strangers.remove(self.stranger);
        lock(&self.user).and_then(|slot| tables.users.remove(slot));
    }
}
