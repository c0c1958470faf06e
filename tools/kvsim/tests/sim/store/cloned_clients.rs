//! Tests clients that share one ID and start from the same sequence number, as in cloned virtual machines.

use crate::harness::{CALL_MS, Harness, Setup};
use bytes::Bytes;
use kvsim::workload::client::Client;
use kvsim::world::clock::MachineClock;
use kvsim::world::host::{HostParts, VirtualHost};
use kvsim::world::rng::{SimRng, Stream};
use ringkv_session::{ClientId, Command, Completion, KeyspaceId, Outcome, SessionConfig};
use ringkv_storage::disk::fault::FaultDisk;
use std::rc::Rc;

const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// Starts a client on a new machine. All such clients have the same ID, clock and random numbers.
fn start_clone(harness: &Harness) -> Client {
    let cluster = &harness.cluster;
    let host = VirtualHost::new(HostParts {
        exec: cluster.exec.clone(),
        net: cluster.net.clone(),
        machine: cluster.net.add_machine(),
        group: cluster.exec.new_group(),
        clock: Rc::new(MachineClock::new(0, 0, 0)),
        disk: FaultDisk::new(0),
        rng: SimRng::new(1, Stream::Client, 1),
    });
    Client::with_config(host, SessionConfig::new(cluster.seeds(), ClientId([7; 16])))
}

fn call(harness: &Harness, client: &Client, command: Command) -> Completion {
    let client = client.clone();
    harness.run(async move { client.call(command, CALL_MS, None).await })
}

#[test]
fn acknowledged_writes_of_cloned_clients_are_stored() {
    let harness = Setup::static_map().start();
    let clones = [(); 3].map(|()| start_clone(&harness));
    let put_and_get = |clone: usize, n: usize| {
        let keyspace = KEYSPACE;
        let key = Bytes::from(format!("clone {clone}, key {n}"));
        let command = Command::Put { keyspace, key: key.clone(), value: key.clone() };
        let put = match call(&harness, &clones[clone], command.clone()) {
            // The conflict has followed an attempt that an election left without a definite reply.
            Completion::Write(Err(error)) if error.outcome() == Outcome::Unknown => {
                call(&harness, &clones[clone], command)
            }
            put => put,
        };
        std::assert_matches!(put, Completion::Write(Ok(_)));
        let found = call(&harness, &clones[clone], Command::Get { keyspace, key: key.clone() });
        assert!(matches!(&found, Completion::Get(Ok(Some(found))) if found.value == key), "{key:?}: {found:?}");
    };
    put_and_get(0, 0);
    // The second clone meets an outcome that the stores have read back from their tables.
    harness.fill(200);
    (0..3).for_each(|node| harness.restart(node, true));
    assert!(harness.put("k0", 10));
    put_and_get(1, 0);
    // The third clone starts below the first open sequence number.
    (1..20).for_each(|n| (0..3).for_each(|clone| put_and_get(clone, n)));
    let changes = clones.each_ref().map(|clone| clone.stats().new_identities);
    assert!(changes[0] == 0 && changes[1] > 0 && changes[2] > 0, "{changes:?}");
    harness.verify();
}
