//! Runs `kvbench` on the eventual keyspaces of two nodes.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

/// A `kvnode` process that is killed on drop.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

struct Cluster {
    nodes: [Option<Node>; 2],
    seeds: [String; 2],
    dir: tempfile::TempDir,
}

fn command(tool: &str) -> Command {
    Command::new(Path::new(env!("CARGO_BIN_EXE_kvbench")).with_file_name(tool))
}

impl Cluster {
    fn start() -> Cluster {
        // No other test uses these hosts, and outgoing connections use 127.0.0.1, so the ports stay free.
        let address = |host| TcpListener::bind((host, 0)).unwrap().local_addr().unwrap().to_string();
        let (seeds, dir) = (["127.77.1.1", "127.77.1.2"].map(address), tempfile::tempdir().unwrap());
        let nodes = [0, 1].map(|at| {
            let mut kvnode = command("kvnode");
            kvnode.arg("--data-dir").arg(dir.path().join(at.to_string()));
            kvnode.args(["--listen", &seeds[at], "--seeds", &seeds.join(","), "--exit-on-stdin-close"]);
            kvnode.args("--stores 1 --cores 1 --pin none --spin-us 0 --io-backend epoll".split(' '));
            let process = kvnode.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
            Some(Node(process.expect("cannot start kvnode; run `cargo build -p kvnode -p kvctl` first")))
        });
        let cluster = Cluster { nodes, seeds, dir };
        cluster.run("kvctl cluster init --nodes 2 --replicas 2 --shards 1 --timeout-ms 60000", 0);
        cluster
    }

    /// Runs `line`, requires the exit `code`, and returns the output.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
        let (tool, args) = line.split_once(' ').unwrap();
        let mut command = command(tool);
        command.args(args.split(' ')).env("RINGKV_SEEDS", &self.seeds[0]).current_dir(self.dir.path());
        let output = command.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {text}");
        text
    }

    /// Waits until both nodes know the keyspace. A client fails at once if the first map that it gets lacks it.
    fn wait_for_keyspace(&self, name: &str) {
        let start = Instant::now();
        for seed in &self.seeds {
            while ringkv::blocking::Client::connect(ringkv::Client::builder().seeds([seed]).keyspace(name)).is_err() {
                assert!(start.elapsed() < Duration::from_secs(60), "{seed} does not know {name}");
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }

    /// Runs a benchmark that must have no errors, and returns its report.
    #[track_caller]
    fn bench(&self, args: &str) -> Value {
        self.run(&format!("kvbench {args} --keys 20 --ops 40 --tasks 4 --timeout-ms 60000 --json run.json"), 0);
        serde_json::from_slice(&std::fs::read(self.dir.path().join("run.json")).unwrap()).unwrap()
    }
}

#[test]
fn eventual_keyspaces_of_every_type_run_the_phases_that_fit() {
    let mut cluster = Cluster::start();
    for name in ["siblings", "lww", "set", "counter"] {
        let create = format!("create {name} --mode eventual --resolve {name} --replicas 2 --shards 1");
        cluster.run(&format!("kvctl keyspace {create} --timeout-ms 60000"), 0);
        cluster.wait_for_keyspace(name);
        let report = cluster.bench(&format!("--keyspace {name} load get put ycsb-a ycsb-f verify --batch 4 -r 2 -w 2"));
        assert_eq!(report["conditions"]["resolve"], name, "{report}");
    }
    cluster.bench("--keyspace counter increment verify --prefix k");
    for name in ["siblings", "lww", "set"] {
        cluster.bench(&format!("--keyspace {name} delete --distribution hotspot --hot-keys 0.05 --hot-calls 0.999999"));
        let text = cluster.run(&format!("kvbench --keyspace {name} verify --keys 20 --timeout-ms 60000"), 1);
        assert!(text.contains("operations on 1 keys failed"), "one key must be absent: {text}");
    }
    flags_that_do_not_fit_are_refused(&cluster);
    cluster.nodes[1] = None;
    let report = cluster.bench("--keyspace lww load --batch 20 -w 2");
    assert_eq!(report["phases"][0]["underreplicated"], 20, "{report}");
}

fn flags_that_do_not_fit_are_refused(cluster: &Cluster) {
    for (args, expected) in [
        ("-r 1", "keyspace default is strong"),
        ("--strict", "keyspace default is strong"),
        ("--keyspace lww -w 0", "-w must be between 1 and 2"),
        ("--keyspace lww -r 3", "-r must be between 1 and 2"),
        ("--keyspace lww --read-level linearizable", "--read-level does not apply"),
        ("--keyspace lww --history history.jsonl", "would not be linearizable"),
        ("--keyspace lww --value-bytes 1048577", "the maximum in the eventual keyspace lww is 1048576"),
        ("--keyspace lww load cas", "no conditional writes"),
        ("--keyspace set ycsb-e", "no scans"),
        ("--keyspace lww increment", "--resolve counter"),
        ("--keyspace counter mixed --deletes-percent 1", "cannot be deleted"),
        ("--keyspace counter --value-bytes 8", "no value size"),
    ] {
        let text = cluster.run(&format!("kvbench {args} --timeout-ms 60000"), 2);
        assert!(text.contains(expected), "{args}: {text}");
    }
}
