//! Refuses to upgrade a directory from before [`VERSION_MIN`] while its cluster still runs.
//!
//! The check runs before the stores open, so the old program can still use the directory.

use super::Port;
use super::seeds::probe_hello;
use crate::config::Config;
use crate::error::Exclusion;
use crate::tls::Tls;
use futures_util::future::try_join_all;
use ringkv_net::DialError;
use ringkv_wire::address::Address;
use ringkv_wire::codec::WireError;
use ringkv_wire::ids::NodeId;
use ringkv_wire::limits::VERSION_MIN;
use ringkv_wire::ring::topology::ClusterMap;

/// Asks the seeds, and the peers of the node `own` in `map`, for their versions. Takes at most a few seconds.
///
/// # Errors
/// [`Exclusion::OldPeer`] if one of them may keep the cluster below [`VERSION_MIN`].
pub(super) async fn refuse_old_peers(
    config: &Config,
    map: &ClusterMap,
    own: NodeId,
    port: Port<'_>,
) -> Result<(), Exclusion> {
    let dialer = Tls::dialer(port.tls);
    let check = async |address: &Address| {
        let is_old = match dialer.dial(address, probe_hello()).await {
            // Release 0.3 accepts the hello, but it also works with the nodes of 0.2.
            Ok((_, reply)) => reply.versions.0 < VERSION_MIN,
            Err(DialError::Protocol(WireError::UnsupportedVersion { got })) => got < VERSION_MIN,
            Err(error) => error == DialError::NoNodeKey,
        };
        if is_old { Err(Exclusion::OldPeer(address.clone())) } else { Ok(()) }
    };
    let peers = map.nodes.iter().filter(|node| node.id != own).map(|node| &node.address);
    // This node accepts no connection yet, so a hello to itself would only time out.
    let seeds = config.seeds.iter().filter(|&seed| *seed != config.advertise);
    try_join_all(peers.chain(seeds).map(check)).await.map(drop)
}
