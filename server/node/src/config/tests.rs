use super::*;
use clap::Parser;

fn load(args: &str) -> Result<Config, ConfigError> {
    Config::load(Flags::try_parse_from(std::iter::once("kvnode").chain(args.split_whitespace())).unwrap())
}

fn load_error(args: &str) -> String {
    load(args).unwrap_err().to_string()
}

const BASE: &str = "--data-dir /nowhere --listen 127.0.0.1:7000 --node-id 1";
const ID: &str = "000102030405060708090a0b0c0d0e0f";

#[test]
fn minimal_config_uses_defaults() {
    let config = load(BASE).unwrap();
    assert_eq!(config.node, NodeId(1));
    assert_eq!((config.pin, config.io_backend, config.spin), (Pin::Auto, IoBackendChoice::Auto, Duration::ZERO));
    assert_eq!(config.keyspaces[0].name, "default");
    assert_eq!(config.pools[0].replicas, 3);
    assert!(config.members.is_empty() && config.cluster.is_none());
}

#[test]
fn no_arguments_give_a_single_node_on_loopback() {
    let config = load("").unwrap();
    assert_eq!((config.node, config.listen.to_string()), (NodeId(1), "127.0.0.1:7400".to_owned()));
    assert_eq!(config.data_dir, PathBuf::from("ringkv-data"));
}

#[test]
fn wildcard_listen_needs_no_advertise_with_a_member_list() {
    load(&format!("--data-dir d --node-id 1 --listen 0.0.0.0:7000 --insecure --cluster {ID} --member 1@db1:1"))
        .unwrap();
}

#[test]
fn members_are_parsed_from_flags() {
    let config = load(&format!(
        "{BASE} --cluster {ID} --member 1@127.0.0.1:7000/2 --member 2@db2:7100,[fd00::2]:17100 --replicas 2 --shard-bits 6"
    ))
    .unwrap();
    assert_eq!(config.members.len(), 2);
    assert_eq!(config.members[0], Member::new(NodeId(1), "127.0.0.1:7000".parse().unwrap(), 2));
    let second = Member::new(NodeId(2), "db2:7100".parse().unwrap(), 1);
    assert_eq!(config.members[1], Member { client_address: "[fd00::2]:17100".parse().ok(), ..second });
    assert_eq!(config.cluster.unwrap().to_string(), ID);
    assert_eq!((config.pools[0].replicas, config.pools[0].shard_bits), (2, Some(6)));
}

#[test]
fn flags_override_config_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    let text = format!(
        r#"
        node = 2
        data_dir = "/nowhere"
        listen = "127.0.0.1:7100"
        stores = 2
        cores = "0,2-3"
        pin = "none"
        spin_us = 5
        io_backend = "epoll"
        cluster = "{ID}"
        [[member]]
        id = 1
        address = "127.0.0.1:7000"
        rack = "a"
        [[member]]
        id = 2
        address = "127.0.0.1:7100"
        client_address = "outside:9002"
        stores = 2
        [[pool]]
        id = 3
        replicas = 2
        shard_bits = 5
        [[keyspace]]
        id = 4
        name = "users"
        pool = 3
        routing = "prefix:/"
        [memory]
        cache_mib = 8
        [tables]
        compression = "zstd"
        "#
    );
    std::fs::write(&path, text).unwrap();
    let config = load(&format!("--config {} --spin-us 7 --cores 4", path.display())).unwrap();
    assert_eq!((config.node, config.stores, config.spin), (NodeId(2), Some(2), Duration::from_micros(7)));
    assert_eq!(
        (config.cores, config.pin, config.io_backend),
        (Some(Cores::Count(4)), Pin::None, IoBackendChoice::Epoll)
    );
    assert_eq!(config.members[1].client_address, "outside:9002".parse().ok());
    assert_eq!(config.store_limits.cache_bytes, 8 << 20);
    assert_eq!(config.store_limits.compression, ringkv_storage::sst::block::compression::Compression::Zstd);
    assert_eq!(config.keyspaces[0].routing, ringkv_wire::ring::hash::Routing::Prefix(b'/'));
    let config = load(&format!("--config {}", path.display())).unwrap();
    assert_eq!(config.cores, Some(Cores::Cpus(vec![0, 2, 3])));
}

#[test]
fn errors_name_the_invalid_setting() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, "nods = 2").unwrap();
    let (long, no_sessions) = (dir.path().join("long.toml"), dir.path().join("sessions.toml"));
    std::fs::write(&long, format!("[[keyspace]]\nid = 1\nname = \"{}\"\npool = 1", "n".repeat(256))).unwrap();
    std::fs::write(&no_sessions, "[memory]\nsession_mib = 0").unwrap();
    let member_0 = dir.path().join("member.toml");
    std::fs::write(&member_0, "member = [{ id = 0, address = 'db0:1' }, { id = 1, address = 'db1:1' }]").unwrap();
    for (args, expected) in [
        ("--seeds db1:7000 --listen 127.0.0.1:7000 --node-id 1".to_owned(), "data-dir is missing"),
        ("--seeds db1:7000 --data-dir /nowhere --node-id 1".to_owned(), "listen is missing"),
        ("--member 1@db1:7000 --data-dir /nowhere".to_owned(), "node-id is missing"),
        ("--listen db1:7000".to_owned(), "give a name to --advertise"),
        ("--listen 0.0.0.0:7000 --insecure".to_owned(), "pass --advertise"),
        ("--listen [::]:7000 --insecure --advertise-client db1:7000".to_owned(), "pass --advertise"),
        ("--advertise 0.0.0.0:7000".to_owned(), "cannot advertise 0.0.0.0:7000"),
        ("--advertise-client db1".to_owned(), "advertise-client: invalid address"),
        ("--stores 1025".to_owned(), "1 to 1024 stores"),
        (format!("{BASE} --seeds db1:7000,db2"), "seeds: invalid address \"db2\""),
        (format!("{BASE} --cluster {ID} --member 1@db1:7000,[::]:7000"), "cannot advertise [::]:7000"),
        (format!("{BASE} --cluster {ID} --config {}", member_0.display()), "member's id must be at least 1"),
        ("--data-dir /nowhere --listen 127.0.0.1:0 --node-id 1".to_owned(), "needs a port"),
        ("--data-dir /nowhere --listen 0.0.0.0:7000 --node-id 1".to_owned(), "--insecure"),
        ("--data-dir /nowhere --listen 127.0.0.1:7000 --node-id 0".to_owned(), "at least 1"),
        (format!("{BASE} --member 1@127.0.0.1:7000"), "needs a cluster id"),
        (format!("{BASE} --cluster {ID} --member 2@127.0.0.1:7000"), "not among the members"),
        (format!("{BASE} --cluster {ID} --member 1@127.0.0.1:7000 --member 1@127.0.0.1:8000"), "listed twice"),
        (format!("{BASE} --cluster {ID} --member 1-127.0.0.1:7000"), "ID@HOST:PORT"),
        (format!("{BASE} --cluster {ID} --member 1@127.0.0.1:7000/0"), "1 to 1024 stores"),
        (format!("{BASE} --cluster xyz"), "32 hex"),
        (format!("{BASE} --cores 0"), "1 to 1024"),
        (format!("{BASE} --cores 3-1"), "not a list of distinct CPUs"),
        (format!("{BASE} --pin 1,1"), "not a list of distinct CPUs"),
        (format!("{BASE} --io-backend kqueue"), "must be auto, glommio or epoll"),
        (format!("{BASE} --replicas 0"), "replicas"),
        (format!("{BASE} --config {}", long.display()), "at most 255 bytes"),
        (format!("{BASE} --config {}", no_sessions.display()), "session_mib"),
        (format!("{BASE} --config {}", path.display()), "nods"),
        (format!("{BASE} --config /nowhere/at/all"), "/nowhere/at/all"),
    ] {
        let message = load_error(&args);
        assert!(message.contains(expected), "{args}: {message}");
    }
}

#[test]
fn example_config_is_valid() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/example.toml");
    for (node, listen) in [(1, 7400), (2, 7500), (3, 7600)] {
        let args = format!("--config {path} --node-id {node} --listen 127.0.0.1:{listen} --data-dir data/{node}");
        let config = load(&args).unwrap();
        let own = config.members.iter().find(|m| m.id == config.node).unwrap();
        assert_eq!((own.address.socket_addr(), own.stores), (Some(config.listen), 2));
    }
}

#[test]
fn gossip_settings_are_read_and_checked() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let with = |keys: &str| {
        std::fs::write(file.path(), format!("[gossip]\n{keys}")).unwrap();
        load(&format!("--config {}", file.path().display())).map(|config| config.gossip).map_err(|e| e.to_string())
    };
    assert_eq!(with("fanout = 5"), Ok(gossip::Settings { interval_ms: 500, fanout: 5 }));
    assert!(with("interval_ms = 0").unwrap_err().contains("50 to 10000"));
    assert!(with("fanout = 0").unwrap_err().contains("1 to 16"));
}
