//! Tests of names, advertised addresses, port forwarding and address changes, with real processes and the real client.

mod sandbox;

use crate::cluster::nodes::{assert_keys, put_keys};
use ringkv::blocking::Client;
use ringkv::internal::ClientExt;
use ringkv_testbed::{Process, TIMEOUT, admin_call, wait_for};
use ringkv_wire::msg::admin::{Command, InitOptions};
use sandbox::{Sandbox, forward, listening_ports};
use std::time::Duration;

fn connect(seed: &str) -> Client {
    ringkv::Client::builder().seeds([seed]).connect_timeout(TIMEOUT).call_timeout(TIMEOUT).connect_blocking().unwrap()
}

/// Waits until the map that a new client gets from `seed` has exactly the `expected` addresses.
fn wait_for_addresses(seed: &str, expected: &[&str]) {
    let addresses =
        || Vec::from_iter(connect(seed).map().wait().unwrap().nodes.iter().map(|node| node.address.to_string()));
    wait_for(addresses, |found| found == expected);
}

/// Starts the node `n{id}` with 2 stores on `listen`. It advertises `advertise`.
fn start_node(sandbox: &Sandbox, id: usize, listen: &str, advertise: &str, seeds: &str) -> Process {
    let place = format!("--listen {listen} --advertise {advertise} --seeds {seeds}");
    sandbox.start(&format!("n{id}"), &format!("--name n{id} --stores 2 --cores 1 --pin none {place}"))
}

fn start_nodes(sandbox: &Sandbox, listen: [&str; 3], advertise: [&str; 3], seeds: &str) -> Vec<Process> {
    (0..3).map(|at| start_node(sandbox, at + 1, listen[at], advertise[at], seeds)).collect()
}

/// Founds a cluster of `nodes` nodes through `seed`.
fn init(seed: &str, nodes: u32) {
    let command = Command::Init(InitOptions { nodes: Some(nodes), shards: Some(8), ..InitOptions::default() });
    admin_call(&[seed.parse().unwrap()], 1, command).unwrap();
}

#[test]
fn no_arguments_run_a_single_node() {
    sandbox::run(|sandbox| {
        let node = sandbox.start("single", "");
        let client = connect("127.0.0.1:7400");
        put_keys(&client, "k");
        node.wait_for_log(&format!(
            "data in {}",
            sandbox.0.canonicalize().unwrap().join("single/ringkv-data").display()
        ));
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
            wait_for_addresses(advertise, &[advertise]);
            let client = connect(advertise);
            put_keys(&client, advertise);
            assert_keys(&client, "127.0.0.5:7400");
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
        let outside = ["gateway:17401", "gateway:17402", "gateway:17403"];
        let _nodes = start_nodes(sandbox, inside, outside, &outside.join(","));
        init("gateway:17403", 3);
        let client = connect("gateway:17402");
        put_keys(&client, "k");
        assert_keys(&client, "k");
    });
}

#[test]
fn clients_use_the_client_address() {
    sandbox::run(|sandbox| {
        // The name for other nodes does not resolve, as is usual outside a private network.
        let _node = sandbox.start("single", "--stores 2 --advertise private:7400 --advertise-client 127.0.0.9:17400");
        forward("127.0.0.9:17400", "127.0.0.1:7400");
        put_keys(&connect("127.0.0.9:17400"), "k");
    });
}

#[test]
fn clients_use_the_forwarded_ports_that_they_were_given_as_seeds() {
    sandbox::run(|sandbox| {
        let inside = ["127.0.0.1:7400", "127.0.0.2:7400", "127.0.0.3:7400"];
        let outside = ["127.0.0.9:17401", "127.0.0.9:17402", "127.0.0.9:17403"];
        // Only the nodes resolve their names, because they have a copy of /etc/hosts.
        let _nodes = [1, 2, 3].map(|id| {
            forward(outside[id - 1], inside[id - 1]);
            let place = format!("--listen {} --advertise db{id}:7400 --seeds db1:7400", inside[id - 1]);
            let args = format!("--stores 2 --cores 1 --pin none {place}");
            sandbox.start_with_hosts(&format!("n{id}"), "127.0.0.1 db1\n127.0.0.2 db2\n127.0.0.3 db3", &args)
        });
        init(outside[0], 3);
        let builder = ringkv::Client::builder().seeds(outside).connect_timeout(TIMEOUT).call_timeout(TIMEOUT);
        let client = builder.connect_blocking().unwrap();
        put_keys(&client, "k");
        client.create_keyspace("more").wait().unwrap();
    });
}

#[test]
fn read_only_data_directory_ends_the_node_for_good_and_names_the_setting_of_systemd() {
    sandbox::run(|sandbox| {
        let setup = "mkdir data && mount -t tmpfs -o ro none data && export INVOCATION_ID=1";
        let mut node = sandbox.start_after("single", setup, "--data-dir data");
        assert_eq!(node.wait_for_exit(), Some(3), "{}", node.log());
        assert!(node.log().contains("ReadWritePaths="), "{}", node.log());
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn all_addresses_change_while_one_seed_name_follows() {
    sandbox::run(|sandbox| {
        let old = ["127.0.0.1:7400", "127.0.0.2:7400", "127.0.0.3:7400"];
        let new = ["127.0.0.11:7400", "127.0.0.12:7400", "127.0.0.13:7400"];
        sandbox.set_hosts("127.0.0.1 seed");
        let nodes = start_nodes(sandbox, old, old, "seed:7400");
        init("seed:7400", 3);
        let client = connect("seed:7400");
        put_keys(&client, "before");
        nodes.iter().for_each(|node| node.wait_for_log("all stores are open"));
        drop(nodes);
        let _nodes = start_nodes(sandbox, new, new, "seed:7400");
        sandbox.set_hosts("127.0.0.12 seed");
        assert_keys(&client, "before");
        put_keys(&client, "after");
        wait_for_addresses("seed:7400", &new);
    });
}

#[test]
fn one_seed_name_may_stand_for_all_nodes() {
    sandbox::run(|sandbox| {
        let all = ["127.0.0.1:7400", "127.0.0.2:7400", "127.0.0.3:7400"];
        sandbox.set_hosts("127.0.0.3 all\n127.0.0.2 all\n127.0.0.1 all");
        let _nodes = start_nodes(sandbox, all, all, "all:7400");
        init("all:7400", 3);
        put_keys(&connect("all:7400"), "k");
    });
}

#[test]
fn loopback_node_with_a_remote_seed_is_told_its_mistake() {
    sandbox::run(|sandbox| {
        // The sandbox has no route to this address, so no packet is sent.
        let node = sandbox.start("n1", "--seeds 192.0.2.1:7400");
        node.wait_for_log("cannot join a cluster: this node advertises the loopback address 127.0.0.1:7400");
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn named_nodes_restart_with_swapped_ip_addresses() {
    sandbox::run(|sandbox| {
        let names = ["db1:7400", "db2:7400", "db3:7400"];
        sandbox.set_hosts("127.0.0.1 db1\n127.0.0.2 db2\n127.0.0.3 db3");
        let nodes = start_nodes(sandbox, ["127.0.0.1:7400", "127.0.0.2:7400", "127.0.0.3:7400"], names, "db1:7400");
        init("db1:7400", 3);
        let client = connect("db1:7400");
        put_keys(&client, "before");
        nodes.iter().for_each(|node| node.wait_for_log("all stores are open"));
        drop(nodes);
        let nodes = start_nodes(sandbox, ["127.0.0.2:7400", "127.0.0.3:7400", "127.0.0.1:7400"], names, "db1:7400");
        // Until the records change, every name leads to another node.
        nodes.iter().for_each(|node| node.wait_for_log("that address leads to another node"));
        sandbox.set_hosts("127.0.0.2 db1\n127.0.0.3 db2\n127.0.0.1 db3");
        assert_keys(&client, "before");
        put_keys(&client, "after");
    });
}

#[test]
fn names_that_do_not_resolve_at_boot_are_retried() {
    sandbox::run(|sandbox| {
        let start = |id| start_node(sandbox, id, &format!("127.0.0.{id}:7400"), &format!("db{id}:7400"), "db1:7400");
        let nodes = [1, 2].map(start);
        let patient = std::thread::spawn(|| connect("db2:7400"));
        nodes.iter().for_each(|node| node.wait_for_log("seed db1:7400 is unreachable (cannot resolve the name"));
        let hasty = ringkv::Client::builder().seeds(["db2:7400"]).connect_timeout(Duration::from_secs(2));
        let error = hasty.connect_blocking().unwrap_err().to_string();
        assert!(error.contains("db2:7400: cannot resolve the name"), "{error}");
        sandbox.set_hosts("127.0.0.1 db1\n127.0.0.2 db2");
        init("db2:7400", 2);
        put_keys(&patient.join().unwrap(), "k");
    });
}
