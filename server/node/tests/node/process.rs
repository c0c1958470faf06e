//! Tests of the `kvnode` process: startup, rejected settings, exit codes and shutdown.

mod admission;
mod environment;
mod harness;
mod logging;
mod machine;
mod packaging;
mod starvation;
mod upgrades;

use harness::{IO_BACKENDS, Node, NodeEnv, handshake};
use kvnode::data_dir::{Identity, read_identity, write_identity};
use ringkv_testbed::wait_until;
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus};
use ringkv_wire::ids::StoreId;
use std::net::TcpStream;
use std::time::Duration;

#[test]
fn logs_startup_summary_and_exits_cleanly_on_sigterm() {
    let env = NodeEnv::new(2);
    let log = Node::start(&env, &[]).terminate();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("io_uring")).collect();
    assert_eq!(lines.len(), 1, "{log}");
    for word in ["; I/O backend epoll", "O_DIRECT", "locked memory", "2 stores", "pinned"] {
        assert!(lines[0].contains(word), "{word}: {}", lines[0]);
    }
}

#[test]
fn exits_when_stdin_closes() {
    for io_backend in IO_BACKENDS {
        let env = NodeEnv::new(1);
        let mut node = Node::start(&env, &["--exit-on-stdin-close", "--io-backend", io_backend]);
        node.close_stdin();
        let (code, log) = node.wait();
        assert_eq!(code, 0, "{log}");
    }
}

#[test]
fn restarts_with_a_different_core_count() {
    let env = NodeEnv::new(2);
    // Each backend must open a data directory that the other one wrote.
    for (cores, io_backend) in [
        ("2", IO_BACKENDS[0]),
        ("1", IO_BACKENDS[1]),
        ("4", IO_BACKENDS[1]),
        ("2", IO_BACKENDS[0]),
        ("1", IO_BACKENDS[0]),
    ] {
        let node = Node::start(&env, &["--cores", cores, "--io-backend", io_backend]);
        for store in 0..2 {
            let (_socket, reply) = handshake(env.address(), StoreId::new(1, store)).unwrap();
            assert_eq!(
                (reply.status, reply.from),
                (HandshakeStatus::Accepted, StoreId::new(1, store)),
                "{cores} cores"
            );
        }
        node.terminate();
    }
    let identity = std::fs::read_to_string(env.data_dir().join("identity")).unwrap();
    assert!(identity.contains("initialized = true"), "{identity}");
}

#[test]
fn one_port_reaches_every_store() {
    for io_backend in IO_BACKENDS {
        let env = NodeEnv::new(2);
        let node = Node::start(&env, &["--cores", "1", "--io-backend", io_backend]);
        for store in [0, 1] {
            let (_socket, reply) = handshake(env.address(), StoreId::new(1, store)).unwrap();
            assert_eq!((reply.status, reply.from), (HandshakeStatus::Accepted, StoreId::new(1, store)));
        }
        let (_socket, reply) = handshake(env.address(), StoreId::new(0, ANY_STORE)).unwrap();
        assert_eq!(reply.status, HandshakeStatus::Accepted);
        let (_socket, reply) = handshake(env.address(), StoreId::new(1, 9)).unwrap();
        assert_eq!(reply.status, HandshakeStatus::WrongStore);
        node.terminate();
    }
}

#[test]
fn one_port_skips_a_store_that_cannot_open() {
    for io_backend in IO_BACKENDS {
        let env = NodeEnv::new(2);
        let args = ["--cores", "2", "--io-backend", io_backend];
        Node::start(&env, &args).terminate();
        // An I/O error, unlike corruption, keeps the store closed.
        std::fs::remove_dir_all(env.data_dir().join("store-0001/log")).unwrap();
        std::fs::write(env.data_dir().join("store-0001/log"), "not a directory").unwrap();
        let node = Node::spawn(&env, &args);
        node.wait_for_log("store n1/1 cannot open");
        for _ in 0..4 {
            let (_socket, reply) = handshake(env.address(), StoreId::new(0, ANY_STORE)).unwrap();
            assert_eq!(reply.from, StoreId::new(1, 0));
        }
    }
}

#[test]
fn waiting_node_rejects_clients_stops_on_request_and_never_founds_by_itself() {
    let env = NodeEnv::new(1);
    let args = ["--exit-on-stdin-close", "--seeds", &env.address().to_string()];
    let node = Node::spawn(&env, &args);
    node.wait_for_log("has no cluster yet; to found a new cluster, start all its nodes and run `kvctl cluster init`");
    assert_eq!(handshake(env.address(), StoreId::new(0, ANY_STORE)).unwrap().1.status, HandshakeStatus::NoCluster);
    node.terminate();
    let mut node = Node::spawn(&env, &args);
    node.close_stdin();
    assert_eq!(node.wait().0, 0);
    Node::spawn(&env, &[]).assert_exits(3, "pass --seeds or --tls again");
    assert!(!env.data_dir().join("store-0000").exists());
}

#[test]
fn founder_that_crashed_before_it_recorded_its_id_keeps_its_cluster() {
    let env = NodeEnv::new(1);
    Node::start(&env, &[]).terminate();
    let path = env.data_dir().join("identity");
    let dir = env.data_dir();
    let identity = read_identity(&dir).unwrap().unwrap();
    for entry in std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()) {
        if entry != path && !entry.ends_with("map") {
            std::fs::remove_dir_all(&entry).or_else(|_| std::fs::remove_file(&entry)).unwrap();
        }
    }
    write_identity(&dir, &Identity { membership: None, initialized_stores: 0, boots: 0, ..identity }).unwrap();
    Node::start(&env, &[]).terminate();
    assert_eq!(read_identity(&dir).unwrap(), Some(identity));
}

#[test]
fn two_processes_do_not_share_a_directory() {
    let env = NodeEnv::new(1);
    let node = Node::start(&env, &[]);
    Node::spawn(&env.with_other_port(), &[]).assert_exits(1, "another process");
    node.terminate();
}

#[test]
fn fewer_stores_or_another_format_version_are_rejected() {
    let env = NodeEnv::new(1);
    Node::start(&env, &[]).terminate();
    let node = Node::start(&env, &["--stores", "2"]);
    ringkv_testbed::wait_until("the added store opens", || env.data_dir().join("store-0001/log").exists());
    node.terminate();
    let files = || {
        let files =
            ringkv_testbed::files_under(&env.data_dir()).into_iter().filter(|(path, _)| !path.ends_with("LOCK"));
        Vec::from_iter(files.map(|(path, metadata)| (path, metadata.len(), metadata.modified().unwrap())))
    };
    let before = files();
    Node::spawn(&env, &["--stores", "1"]).assert_exits(3, "stores can only be added; restore --stores 2");
    Node::spawn(&env, &["--stores", "9", "--memory", "256MiB"]).assert_exits(2, "raise --memory");
    Node::spawn_in_shell(&env, "ulimit -n 128", &["--stores", "4"]).assert_exits(2, "`ulimit -n` to 512, or restore");
    let file = env.data_dir().with_file_name("reserve.toml");
    std::fs::write(&file, "[store]\ndisk_reserve_mib = 100000000\n").unwrap();
    Node::spawn(&env, &["--stores", "3", "--config", file.to_str().unwrap()]).assert_exits(2, "add space, or restore");
    assert_eq!(files(), before);
    let identity = env.data_dir().join("identity");
    let text = std::fs::read_to_string(&identity).unwrap();
    for (version, remedy) in
        [("version = 1", "kvmigrate"), ("version = 2", "that wrote it"), ("version = 6", "that wrote it")]
    {
        std::fs::write(&identity, text.replace("version = 5", version)).unwrap();
        Node::spawn(&env, &[]).assert_exits(3, remedy);
    }
}

#[test]
fn bad_settings_and_used_ports_are_rejected() {
    let env = NodeEnv::new(1);
    let (code, log) = Node::spawn(&env, &["--cores", "none"]).wait();
    assert_eq!(code, 2, "{log}");
    for (args, reason) in
        [(["--listen", "0.0.0.0:7000"], "--insecure"), (["--member", "1@db1:7000"], "unexpected argument '--member'")]
    {
        Node::spawn(&env, &args).assert_exits(2, reason);
    }
    let (code, log) = Node::spawn(&env, &["--stores", "0"]).wait();
    assert_eq!((code, env.data_dir().exists()), (2, false), "invalid settings must not create the directory: {log}");
    let taken = std::net::TcpListener::bind(env.address()).unwrap();
    Node::spawn(&env, &[]).assert_exits(1, &taken.local_addr().unwrap().to_string());
    assert!(!env.data_dir().exists(), "a failed first start must not fix the store count");
}

#[test]
fn node_survives_fd_exhaustion() {
    let env = NodeEnv::new(1);
    let node = Node::start_with_fd_limit(&env, 64);
    let idle_conns: Vec<TcpStream> = (0..150).map_while(|_| TcpStream::connect(env.address()).ok()).collect();
    std::thread::sleep(Duration::from_millis(300));
    let before = node.cpu_seconds().unwrap();
    std::thread::sleep(Duration::from_millis(700));
    // A spinning accept loop would use about 0.7 s.
    let used = node.cpu_seconds().unwrap() - before;
    assert!(used < 0.35, "{used} s");
    drop(idle_conns);
    // Pending handshakes time out within 2 s, which frees their descriptors.
    let status = || handshake(env.address(), StoreId::new(1, 0)).map(|(_, reply)| reply.status);
    wait_until("the node accepts a client", || status() == Some(HandshakeStatus::Accepted));
    node.terminate();
}
