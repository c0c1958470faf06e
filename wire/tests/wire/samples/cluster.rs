//! The samples of store heartbeats, greetings, and the optional fields of the hello and the map (PROTOCOL.md §2, §6.3,
//! §6.13, §6.14, §6.19, §12.1), written by hand from the tables.

use super::{FROM, SHARD, Sample, access, bytes, encoded, series, unchecksummed};
use ringkv_wire::access::{NodeKey, Rotation, Security};
use ringkv_wire::codec::Reader;
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{ClusterId, KeyspaceId, NodeId, StoreId};
use ringkv_wire::msg::greeting::{Boot, Greeting, History, Rollback};
use ringkv_wire::msg::heartbeat::{Priority, StoreHeartbeat, StoreState};
use ringkv_wire::ring::topology::{ClusterMap, NodeState};

pub fn samples() -> Vec<Sample> {
    // Each flag is set by itself, so that an exchange of two flags is noticed.
    let heartbeats = (0..5).map(|number| heartbeat(number, number % 3));
    let of_release_0_3 = [hello_with_time(), map_with_meta_only_node()];
    heartbeats.chain((0..4).map(greeting)).chain([hello(), map()]).chain(of_release_0_3).collect()
}

/// Returns the golden bytes of `count` flags, of which only the one at `set` is 1.
fn flags(count: usize, set: usize) -> String {
    (0..count).map(|at| if at == set { "01" } else { "00" }).collect()
}

/// Returns a heartbeat with the flag and the priority of this `number`.
fn heartbeat(number: usize, optional_fields: usize) -> Sample {
    let state = StoreState {
        sync_ns: 3,
        delay_ns: 4,
        priority: [Priority::Fit, Priority::Slow, Priority::Evicted, Priority::LowSpace, Priority::Unable][number],
        is_demoted: number == 2,
        is_low_on_space: number == 3,
        retains_log: number == 4,
        unable: vec![SHARD],
        remote: if optional_fields > 1 { vec![SHARD] } else { Vec::new() },
    };
    let is_link_stalled = number == 0;
    let is_behind = number == 1;
    let heartbeat = StoreHeartbeat {
        sent_ns: 1,
        echo_ns: 2,
        wall_ms: 5,
        position: 6,
        is_link_stalled,
        is_behind,
        state,
        commit_ns: (optional_fields > 0).then_some(7),
        machine_ns: (optional_fields > 1).then_some(8),
    };
    let golden = format!(
        "0100000000000000 0200000000000000 0300000000000000 0400000000000000 {number:02} {} 01000000 05000001
         0500000000000000 0600000000000000 {}",
        flags(5, number),
        ["0700000000000000", "0800000000000000 01000000 05000001"][..optional_fields].join(" ")
    );
    unchecksummed("store heartbeat", &golden, encoded(|out| heartbeat.encode(out)), |b| {
        StoreHeartbeat::decode(b).map(|heartbeat| encoded(|out| heartbeat.encode(out)))
    })
}

/// Returns a greeting with the flag of this `number`.
fn greeting(number: usize) -> Sample {
    let history = History { reset_epoch: 6, boots: vec![Boot { id: 8, start: 1 }], position: 7 };
    let greeting = Greeting {
        epoch: 9,
        address: 1,
        receiver_address: 3,
        running_boot: 4,
        accepted_boot: 5,
        is_listed: number == 0,
        is_waiting: number == 1,
        awaits_reset: number == 2,
        seen: vec![(StoreId::new(2, 1), history.clone())],
        history,
        rollback: (number == 3).then(|| Rollback { position: 2, continued: vec![(SHARD, FROM)] }),
    };
    let history = "0600000000000000 0700000000000000 01000000 08000000 0100000000000000";
    let rollback = if number == 3 { "0200000000000000 01000000 05000001 1100000000000000" } else { "" };
    let golden = format!(
        "0900000000000000 01000000 03000000 04000000 05000000 {} {history} 01000000 02000000 0100 {history} {rollback}",
        flags(4, number)
    );
    unchecksummed("greeting", &golden, encoded(|out| greeting.encode(out)), |b| {
        Greeting::decode(b).map(|greeting| encoded(|out| greeting.encode(out)))
    })
}

fn hello() -> Sample {
    let hello = Hello { address: super::map().nodes[0].address.fingerprint(), token: None, ..access::client_hello() };
    unchecksummed("hello with an address", bytes::HELLO_WITH_ADDRESS, hello.encode().to_vec(), |b| {
        Ok(Hello::decode(&Reader::new(b).layout()?)?.encode().to_vec())
    })
}

fn hello_with_time() -> Sample {
    let hello = Hello { versions: (10, 12), time_ms: 0x0102_0304_0506_0708, token: None, ..access::client_hello() };
    unchecksummed("hello with the time", bytes::HELLO_WITH_TIME, hello.encode().to_vec(), |b| {
        Ok(Hello::decode(&Reader::new(b).layout()?)?.encode().to_vec())
    })
}

fn map_with_meta_only_node() -> Sample {
    let mut map = super::map();
    map.version = 12;
    map.nodes[1].meta_only = true;
    map.nodes[1].weight = 0;
    let golden = bytes::MAP.replacen("0b00", "0c00", 1).replace("a200000000000000 02 3200", "a200000000000000 22 0000");
    unchecksummed("map of release 0.3", &golden, encoded(|out| map.encode(out)), |b| {
        ClusterMap::decode(b).map(|map| encoded(|out| map.encode(out)))
    })
}

/// Returns the secured map with its optional fields.
fn map() -> Sample {
    let mut map = access::secured_map();
    map.last_backup_ms = Some(11);
    map.predecessor = Some(ClusterId(series(0x30)));
    map.nodes[0].leaders_evicted = true;
    map.nodes[1].state = NodeState::Evicted;
    map.nodes[1].key = Some(NodeKey([0x33; 32]));
    map.size_limits.bytes = [("p".into(), 1 << 20)].into();
    map.size_limits.full = [KeyspaceId(2)].into();
    let mut security = Security::clone(map.security.as_ref().expect("the map is secured"));
    security.trust.outdated_before = 3;
    security.rotation = Some(Rotation { eviction_epoch: 8 });
    let token = &mut security.tokens[1];
    token.joins_left = Some(2);
    token.origin = Some(NodeId(1));
    token.pinned_revision = 6;
    map.security = Some(security.into());

    let topology = (bytes::MAP.strip_suffix("00").expect("the map is not secured"))
        .replace("0000000010000000 01", "0000000010000000 c1")
        .replace("0201000000000000", "0201000000000000 0b00000000000000 303132333435363738393a3b3c3d3e3f")
        .replace("a100000000000000 01", "a100000000000000 81")
        .replace("a200000000000000 02", "a200000000000000 45")
        .replace("5500000000000000", &format!("5500000000000000 {}", "33".repeat(32)));
    let golden = format!(
        "{topology} {} 0300000000000000 0800000000000000
         ffffffff 00000000 0000000000000000 02000000 01000000 0600000000000000
         01000000 01 70 0000100000000000 01000000 02000000",
        bytes::SECURITY.replacen("01", "02", 1)
    );
    unchecksummed("map with optional fields", &golden, encoded(|out| map.encode(out)), |b| {
        ClusterMap::decode(b).map(|map| encoded(|out| map.encode(out)))
    })
}
