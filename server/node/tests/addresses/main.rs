//! Tests of names, advertised addresses, port forwarding and address changes, with real processes and the real client.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

mod sandbox;

use ringkv::blocking::Client;
use sandbox::{Node, Sandbox, TIMEOUT, forward, listening_ports};
use std::time::Duration;

const KEYS: usize = 40;

fn connect(seed: &str) -> Client {
    Client::connect(ringkv::Client::builder().seeds([seed]).connect_timeout(TIMEOUT).call_timeout(TIMEOUT)).unwrap()
}

fn put_all(client: &Client, prefix: &str) {
    for n in 0..KEYS {
        client.put(format!("{prefix}{n}"), n.to_string()).unwrap();
    }
}

fn assert_all_present(client: &Client, prefix: &str) {
    for n in 0..KEYS {
        assert_eq!(client.get(format!("{prefix}{n}")).unwrap().as_deref(), Some(n.to_string().as_bytes()));
    }
}

/// Returns the address of each node in the client's map.
fn addresses(client: &Client) -> Vec<String> {
    client.map().unwrap().nodes.iter().map(|node| node.address.to_string()).collect()
}

/// Starts node `id` on `listen`. `cluster` has the member list or the seeds.
fn start_node(sandbox: &Sandbox, id: usize, listen: &str, cluster: &str) -> Node {
    let args =
        format!("--node-id {id} --data-dir data --listen {listen} --cores 1 --pin none --shard-bits 3 {cluster}");
    sandbox.start(&format!("n{id}"), &args)
}

/// Returns the flags for a member list in which each node has 2 stores.
fn member_flags(members: &[&str]) -> String {
    let flags: Vec<String> = (1..).zip(members).map(|(id, address)| format!("--member {id}@{address}/2")).collect();
    format!("--cluster 000102030405060708090a0b0c0d0e0f {}", flags.join(" "))
}

fn start_cluster(sandbox: &Sandbox, listen: [&str; 3], members: [&str; 3]) -> Vec<Node> {
    (1..).zip(listen).map(|(id, listen)| start_node(sandbox, id, listen, &member_flags(&members))).collect()
}

#[test]
fn no_arguments_run_a_single_node() {
    sandbox::run(|sandbox| {
        let node = sandbox.start("single", "");
        let client = connect("127.0.0.1:7400");
        put_all(&client, "k");
        node.wait_for_log(&format!("data in {}", node.dir.canonicalize().unwrap().join("ringkv-data").display()));
    });
}

#[test]
fn wildcard_listener_with_four_stores_serves_through_one_forwarded_port() {
    sandbox::run(|sandbox| {
        let args = "--listen 0.0.0.0:7400 --insecure --stores 4 --cores 1 --pin none";
        sandbox.start("single", args).wait_for_log("pass --advertise");
        for (advertise, is_forwarded) in [("127.0.0.5:7400", false), ("127.0.0.9:17400", true)] {
            if is_forwarded {
                forward(advertise, "127.0.0.1:7400");
            }
            let _node = sandbox.start("single", &format!("{args} --advertise {advertise}"));
            let client = connect(advertise);
            assert_eq!(addresses(&client), [advertise]);
            put_all(&client, advertise);
            assert_all_present(&client, "127.0.0.5:7400");
            assert_eq!(listening_ports(), 1 + usize::from(is_forwarded));
        }
    });
}

#[test]
fn cluster_works_with_one_forwarded_port_per_node() {
    sandbox::run(|sandbox| {
        let inside = ["127.0.0.1:7400", "127.0.0.2:7400", "127.0.0.3:7400"];
        (1..).zip(inside).for_each(|(id, inside)| forward(&format!("127.0.0.9:1740{id}"), inside));
        sandbox.set_hosts("127.0.0.9 gateway");
        let _nodes = start_cluster(sandbox, inside, ["gateway:17401", "gateway:17402", "gateway:17403"]);
        let client = connect("gateway:17402");
        put_all(&client, "k");
        assert_all_present(&client, "k");
    });
}

#[test]
fn clients_use_the_client_address() {
    sandbox::run(|sandbox| {
        // The name for other nodes does not resolve, as is usual outside a private network.
        let _node = sandbox.start("single", "--stores 2 --advertise private:7400 --advertise-client 127.0.0.9:17400");
        forward("127.0.0.9:17400", "127.0.0.1:7400");
        put_all(&connect("127.0.0.9:17400"), "k");
    });
}

#[test]
fn running_client_finds_moved_nodes_when_the_seed_name_follows() {
    sandbox::run(|sandbox| {
        let old = ["127.0.0.1:7400", "127.0.0.2:7400", "127.0.0.3:7400"];
        let new = ["127.0.0.11:7400", "127.0.0.12:7400", "127.0.0.13:7400"];
        sandbox.set_hosts("127.0.0.1 seed");
        let nodes = start_cluster(sandbox, old, old);
        let client = connect("seed:7400");
        put_all(&client, "before");
        drop(nodes);
        let _nodes = start_cluster(sandbox, new, new);
        sandbox.set_hosts("127.0.0.12 seed");
        assert_all_present(&client, "before");
        put_all(&client, "after");
        assert_eq!(addresses(&client), new);
        assert_eq!(client.map().unwrap().epoch, 1);
    });
}

#[test]
fn named_nodes_restart_with_swapped_ip_addresses() {
    sandbox::run(|sandbox| {
        let names = ["db1:7400", "db2:7400", "db3:7400"];
        sandbox.set_hosts("127.0.0.1 db1\n127.0.0.2 db2\n127.0.0.3 db3");
        let nodes = start_cluster(sandbox, ["127.0.0.1:7400", "127.0.0.2:7400", "127.0.0.3:7400"], names);
        let client = connect("db1:7400");
        put_all(&client, "before");
        drop(nodes);
        let nodes = start_cluster(sandbox, ["127.0.0.2:7400", "127.0.0.3:7400", "127.0.0.1:7400"], names);
        // Until the records change, every name leads to another node.
        nodes.iter().for_each(|node| node.wait_for_log("WrongStore"));
        sandbox.set_hosts("127.0.0.2 db1\n127.0.0.3 db2\n127.0.0.1 db3");
        assert_all_present(&client, "before");
        put_all(&client, "after");
    });
}

#[test]
fn names_that_do_not_resolve_at_boot_are_retried() {
    sandbox::run(|sandbox| {
        let listed = start_node(sandbox, 1, "127.0.0.1:7400", &member_flags(&["db1:7400", "db2:7400"]));
        let seeded = start_node(sandbox, 2, "127.0.0.2:7400", "--seeds db1:7400");
        let patient = std::thread::spawn(|| connect("db2:7400"));
        listed.wait_for_log("cannot connect to db2:7400: cannot resolve the name");
        seeded.wait_for_log("cannot connect to db1:7400: cannot resolve the name");
        let hasty = ringkv::Client::builder().seeds(["db2:7400"]).connect_timeout(Duration::from_secs(2));
        let error = Client::connect(hasty).unwrap_err().to_string();
        assert!(error.contains("db2:7400: cannot resolve the name"), "{error}");
        sandbox.set_hosts("127.0.0.1 db1\n127.0.0.2 db2");
        put_all(&patient.join().unwrap(), "k");
    });
}
