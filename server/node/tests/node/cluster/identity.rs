//! Tests that a store tells a retry from the write of a client's copy, also after a restart.

use super::nodes::{Cluster, ClusterSpec};
use super::raw::{RawClient, decode_write};
use ringkv_testbed::eventually;
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::StoreId;
use ringkv_wire::status::Status;

/// Sends a write until the store has decided on it, and returns its status.
fn decide(raw_client: &mut RawClient, body: &[u8]) -> Status {
    eventually(|| {
        let reply = raw_client.request_to(StoreId::new(1, 0), Kind::Write, body).map_err(|error| error.to_string())?;
        decode_write(reply).map(|(_, results)| results[0].status).ok_or("the store has refused the request".to_owned())
    })
}

#[test]
fn other_bytes_under_a_used_sequence_number_are_refused() {
    let mut cluster = Cluster::start(ClusterSpec { nodes: 1, replicas: 1, shards: 1, ..ClusterSpec::default() });
    let mut raw_client = RawClient::new(&cluster);
    let original = raw_client.write_body(b"key", b"1");
    let mut copy = original.clone();
    *copy.last_mut().unwrap() = b'2';
    assert_eq!(decide(&mut raw_client, &original), Status::Ok);
    assert_eq!(decide(&mut raw_client, &copy), Status::IdentityConflict);
    cluster.kill(1);
    cluster.boot(1);
    // After the minute for which the outcome is kept, the store refuses both for their expiry.
    assert!(matches!(decide(&mut raw_client, &copy), Status::IdentityConflict | Status::ExpiryWindow));
    assert!(matches!(decide(&mut raw_client, &original), Status::Ok | Status::ExpiryWindow));
    assert_eq!(raw_client.get(b"key", None).as_deref(), Some(&b"1"[..]));
}
