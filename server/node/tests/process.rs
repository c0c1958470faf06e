//! Tests of the `kvnode` process: startup, rejected settings, exit codes and shutdown.

mod node;

use node::{CLUSTER, IO_BACKENDS, Node, NodeEnv, handshake};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus};
use ringkv_wire::ids::StoreId;
use std::net::TcpStream;
use std::time::Duration;

#[test]
fn logs_startup_summary_and_exits_cleanly_on_sigterm() {
    let env = NodeEnv::new(2);
    let node = Node::start(&env, &[]);
    let (code, log) = node.terminate();
    assert_eq!(code, 0, "{log}");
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
        let (code, log) = node.terminate();
        assert_eq!(code, 0, "{log}");
    }
    let identity = std::fs::read_to_string(env.data_dir().join("identity")).unwrap();
    assert!(identity.contains("made = true"), "{identity}");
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
        let (code, log) = node.terminate();
        assert_eq!(code, 0, "{log}");
    }
}

#[test]
fn one_port_skips_exited_stores() {
    for io_backend in IO_BACKENDS {
        let env = NodeEnv::new(2);
        let args = ["--cores", "2", "--io-backend", io_backend];
        Node::start(&env, &args).terminate();
        std::fs::remove_dir_all(env.data_dir().join("store-0001/log")).unwrap();
        let node = Node::spawn(&env, &args);
        while !node.log().contains("store 1 exited") || handshake(env.address(), StoreId::new(1, 0)).is_none() {
            std::thread::sleep(Duration::from_millis(20));
        }
        for _ in 0..4 {
            let (_socket, reply) = handshake(env.address(), StoreId::new(0, ANY_STORE)).unwrap();
            assert_eq!(reply.from, StoreId::new(1, 0));
        }
    }
}

#[test]
fn a_node_learns_the_members_from_a_seed() {
    let (first, second) = (NodeEnv::new(1), NodeEnv::new(1));
    let members = [format!("1@{}", first.address()), format!("2@{}", second.address())];
    let mut args = vec!["--node-id", "1", "--cluster", CLUSTER, "--replicas", "2"];
    members.iter().for_each(|member| args.extend(["--member", member]));
    let one = Node::spawn_as(&first, &args);
    let seed = first.address().to_string();
    let two = Node::spawn_as(&second, &["--node-id", "2", "--seeds", &seed]);
    let mut reply = None;
    for _ in 0..400 {
        reply = handshake(second.address(), StoreId::new(2, 0)).map(|(_, hello)| hello);
        if reply.is_some() {
            break;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let reply = reply.unwrap();
    assert_eq!((reply.from, reply.cluster.to_string()), (StoreId::new(2, 0), CLUSTER.to_owned()));
    // A node that is not a member fails to start.
    let third = NodeEnv::new(1);
    let (code, log) = Node::spawn_as(&third, &["--node-id", "3", "--seeds", &seed]).wait();
    assert_eq!(code, 2, "{log}");
    assert!(log.contains("not among"), "{log}");
    assert_eq!(two.terminate().0, 0);
    assert_eq!(one.terminate().0, 0);
}

#[test]
fn two_processes_do_not_share_a_directory() {
    let env = NodeEnv::new(1);
    let node = Node::start(&env, &[]);
    let (code, log) = Node::spawn(&env.with_other_port(), &[]).wait();
    assert_eq!(code, 3, "{log}");
    assert!(log.contains("another process"), "{log}");
    node.terminate();
}

#[test]
fn foreign_or_newer_directory_is_rejected() {
    let env = NodeEnv::new(1);
    Node::start(&env, &[]).terminate();
    let other = ["--cluster", "ffffffffffffffffffffffffffffffff", "--member"];
    let member = format!("1@{}", env.address());
    let (code, log) = Node::spawn_standalone(&env, &[other[0], other[1], other[2], &member]).wait();
    assert_eq!(code, 3, "{log}");
    assert!(log.contains(CLUSTER) && log.contains("belongs to"), "{log}");
    let (code, log) = Node::spawn(&env, &["--shard-bits", "5"]).wait();
    assert_eq!(code, 3, "{log}");
    assert!(log.contains("pool 1 shard_bits was 4 and is now 5"), "{log}");
    let identity = env.data_dir().join("identity");
    let text = std::fs::read_to_string(&identity).unwrap().replace("version = 2", "version = 3");
    std::fs::write(&identity, text).unwrap();
    let (code, log) = Node::spawn(&env, &[]).wait();
    assert_eq!(code, 3, "{log}");
    assert!(log.contains("newer"), "{log}");
}

#[test]
fn bad_settings_and_used_ports_are_rejected() {
    let env = NodeEnv::new(1);
    let (code, log) = Node::spawn(&env, &["--cores", "none"]).wait();
    assert_eq!(code, 2, "{log}");
    let (code, log) = Node::spawn_standalone(&env, &["--listen", "0.0.0.0:7000"]).wait();
    assert_eq!(code, 2, "{log}");
    assert!(log.contains("--insecure"), "{log}");
    let (code, log) = Node::spawn(&env, &["--advertise", "elsewhere:7000"]).wait();
    assert_eq!(code, 2, "{log}");
    assert!(log.contains("advertise is elsewhere:7000, but the member list has"), "{log}");
    let (code, log) = Node::spawn_standalone(&env, &["--stores", "0"]).wait();
    assert_eq!((code, env.data_dir().exists()), (2, false), "invalid settings must not create the directory: {log}");
    let taken = std::net::TcpListener::bind(env.address()).unwrap();
    let (code, log) = Node::spawn(&env, &[]).wait();
    assert_eq!(code, 1, "{log}");
    assert!(log.contains(&taken.local_addr().unwrap().to_string()), "{log}");
}

#[test]
fn node_survives_fd_exhaustion() {
    let env = NodeEnv::new(1);
    let node = Node::start_with_fd_limit(&env, 64);
    let idle_conns: Vec<TcpStream> = (0..150).map_while(|_| TcpStream::connect(env.address()).ok()).collect();
    std::thread::sleep(Duration::from_millis(300));
    let before = node.cpu_ticks();
    std::thread::sleep(Duration::from_millis(700));
    // At 100 ticks per second, a spinning accept loop would use about 70.
    let used = node.cpu_ticks() - before;
    assert!(used < 35, "{used} ticks");
    drop(idle_conns);
    // Pending handshakes time out within 2 s, which frees their descriptors.
    let mut accepted = false;
    for _ in 0..100 {
        match handshake(env.address(), StoreId::new(1, 0)) {
            Some((_, reply)) if reply.status == HandshakeStatus::Accepted => {
                accepted = true;
                break;
            }
            _ => std::thread::sleep(Duration::from_millis(100)),
        }
    }
    assert!(accepted);
    let (code, log) = node.terminate();
    assert_eq!(code, 0, "{log}");
}
