//! Refuses to start on a copy of a data directory whose original is running.
//!
//! The check runs before the node gossips or opens a store, so the cluster and its clients never hear of the copy.

use super::seeds::probe_hello;
use super::{Port, SharedMap};
use crate::config::Config;
use crate::error::Exclusion;
use crate::tls::Tls;
use ringkv_wire::address::Address;
use ringkv_wire::hello::HandshakeStatus;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// The time within which a connection to the node's own address arrives at its port.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(300);

/// Asks the node's address in `map` whether another process runs as this node. Takes at most a few seconds.
///
/// # Errors
/// [`Exclusion::Copy`] if one answers. Without an answer, a copy cannot be told from a directory that was moved.
pub async fn refuse_copy(config: &Config, map: &SharedMap, port: Port<'_>) -> Result<(), Exclusion> {
    let own = map.membership();
    let Some(address) = map.get().node(own.node).map(|node| node.address.clone()) else { return Ok(()) };
    // This node accepts no connection yet, so a hello to itself would only time out.
    if address == config.advertise && leads_to(&address, port).await {
        return Ok(());
    }
    match Tls::dialer(port.tls).dial(&address, probe_hello()).await {
        Ok((_, reply))
            if (reply.status, reply.cluster, reply.from.node) == (HandshakeStatus::Accepted, own.cluster, own.node) =>
        {
            Err(Exclusion::Copy { node: own.node, address })
        }
        _ => Ok(()),
    }
}

/// Returns whether connections to `address` arrive at `port`. A cloned machine may advertise the original's address.
async fn leads_to(address: &Address, port: Port<'_>) -> bool {
    if port.listener.local_addr().is_ok_and(|local| local.to_string() == address.to_string()) {
        return true;
    }
    let arrival = async {
        let _silent = TcpStream::connect(address.to_string()).await?;
        // A peer may be first in the queue. It dials again, as after any failure of a node that is starting.
        TcpListener::from_std(port.listener.try_clone()?)?.accept().await
    };
    matches!(timeout(ARRIVAL_TIMEOUT, arrival).await, Ok(Ok(_)))
}
