use super::*;
use clap::Parser;

fn load(args: &str) -> Result<Config, ConfigError> {
    Config::load(Flags::try_parse_from(std::iter::once("kvnode").chain(args.split_whitespace())).unwrap())
}

/// Like [`load`], with a configuration file that holds `text`.
fn load_file(text: &str, args: &str) -> Result<Config, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    load(&format!("--config {} {args}", file.path().display())).map_err(|error| error.to_string())
}

#[test]
fn no_arguments_give_a_single_node_on_loopback() {
    let config = load("").unwrap();
    assert_eq!([config.listen.to_string(), config.advertise.to_string(), config.name], ["127.0.0.1:7400"; 3]);
    assert_eq!((config.data_dir, config.weight, config.seeds), (PathBuf::from("ringkv-data"), 100, Vec::new()));
    assert_eq!((config.pin, config.io_backend, config.spin), (Pin::Auto, IoBackendChoice::Auto, Duration::ZERO));
}

#[test]
fn seeds_are_sorted_and_keep_the_other_defaults() {
    let config = load("--seeds db2:1,db1:1 --seeds db2:1").unwrap();
    assert_eq!(config.seeds, ["db1:1".parse().unwrap(), "db2:1".parse().unwrap()]);
    assert_eq!((config.listen.port(), config.data_dir), (7400, PathBuf::from("ringkv-data")));
}

#[test]
fn local_address_is_loopback_for_a_wildcard() {
    for (listen, local) in [("0.0.0.0:1", "127.0.0.1:1"), ("[::]:1", "[::1]:1"), ("10.0.0.1:1", "10.0.0.1:1")] {
        let config = load(&format!("--listen {listen} --insecure --advertise db1:2")).unwrap();
        assert_eq!((config.local_address().to_string(), config.name), (local.to_owned(), "db1:2".to_owned()));
    }
}

#[test]
fn flags_override_config_file() {
    let text = r#"
        name = "two"
        rack = "a"
        weight = 50
        seeds = ["db1:7000"]
        advertise_client = "outside:9002"
        stores = 2
        cores = "0,2-3"
        pin = "none"
        spin_us = 5
        io_backend = "epoll"
        memory = "1.5GiB"
        [store]
        memtable_mib = 8
        [tables]
        compression = "zstd"
        "#;
    let config = load_file(text, "--spin-us 7 --cores 4 --rack b").unwrap();
    assert_eq!((config.name.as_str(), config.rack.as_str(), config.weight), ("two", "b", 50));
    assert_eq!((config.stores, config.spin, config.seeds.len()), (Some(2), Duration::from_micros(7), 1));
    assert_eq!(
        (config.cores, config.pin, config.io_backend),
        (Some(Cores::Count(4)), Pin::None, IoBackendChoice::Epoll)
    );
    assert_eq!(config.advertise_client, "outside:9002".parse().ok());
    assert_eq!((config.memory_bytes, config.store.memtable_bytes), (Some(1536 << 20), Some(8 << 20)));
    assert_eq!(config.store.compression, Some(Compression::Zstd));
    let config = load_file(text, "").unwrap();
    assert_eq!(config.cores, Some(Cores::Cpus(vec![0, 2, 3])));
}

#[test]
fn errors_name_the_invalid_flag() {
    for (args, expected) in [
        ("--listen db1:7000", "give a name to --advertise"),
        ("--listen 0.0.0.0:7000 --insecure", "pass --advertise"),
        ("--listen [::]:7000 --insecure --advertise-client db1:7000", "pass --advertise"),
        ("--advertise 0.0.0.0:7000", "cannot connect to 0.0.0.0:7000"),
        ("--advertise-client [::]:7000", "cannot connect to [::]:7000"),
        ("--advertise-client db1", "advertise-client: invalid address"),
        ("--stores 1025", "1 to 1024 stores"),
        ("--stores 0", "1 to 1024 stores"),
        ("--seeds db1:7000,db2", "seeds: invalid address \"db2\""),
        ("--listen 127.0.0.1:0", "needs a port"),
        ("--listen 0.0.0.0:7000", "--insecure"),
        ("--name=", "1 to 255 bytes"),
        (&format!("--rack {}", "r".repeat(256)), "1 to 255 bytes"),
        ("--memory lots", "a size such as 512MiB"),
        ("--cores 0", "1 to 1024"),
        ("--cores 3-1", "not a list of distinct CPUs"),
        ("--pin 1,1", "not a list of distinct CPUs"),
        ("--io-backend kqueue", "must be auto, glommio or epoll"),
        ("--config /nowhere/at/all", "/nowhere/at/all"),
    ] {
        let message = load(args).unwrap_err().to_string();
        assert!(message.contains(expected), "{args}: {message}");
    }
}

#[test]
fn errors_name_the_invalid_key() {
    for (text, expected) in [
        ("nods = 2", "nods"),
        ("[memory]\ncache_mib = 8", "line 1 (`[memory]`): invalid type"),
        ("[store]\nsegment_mib = 3", "store.segment_mib must be 4 to 1024"),
        ("[[member]]\nid = 1", "unknown field `member`, expected one of `data_dir`"),
    ] {
        let message = load_file(text, "").unwrap_err();
        assert!(message.contains(expected), "{text}: {message}");
    }
}

#[test]
fn example_config_is_valid() {
    let config = load(concat!("--config ", env!("CARGO_MANIFEST_DIR"), "/example.toml")).unwrap();
    assert!(config.seeds.len() == 3 && config.seeds.contains(&config.advertise), "{config:?}");
}

#[test]
fn gossip_settings_are_read_and_checked() {
    let with = |keys: &str| load_file(&format!("[gossip]\n{keys}"), "").map(|config| config.gossip);
    assert_eq!(with("fanout = 5"), Ok(gossip::Settings { interval_ms: 500, fanout: 5 }));
    assert!(with("interval_ms = 0").unwrap_err().contains("50 to 10000"));
    assert!(with("fanout = 0").unwrap_err().contains("1 to 16"));
}
