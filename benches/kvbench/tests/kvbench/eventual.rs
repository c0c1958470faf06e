//! Runs `kvbench` on the eventual keyspaces of two nodes.

use std::process::Command;

use ringkv_testbed::{eventually, fresh_program};
use serde_json::Value;

const KVBENCH: &str = env!("CARGO_BIN_EXE_kvbench");

struct Cluster(ringkv_testbed::Cluster);

impl Cluster {
    fn start() -> Cluster {
        let kvnode = fresh_program("kvnode", KVBENCH);
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster(ringkv_testbed::Cluster::new(kvnode, dir, 2).unwrap());
        cluster.0.set_flag("--io-backend", "epoll");
        cluster.0.start_all().unwrap();
        cluster.run("kvctl cluster init --nodes 2 --replicas 2 --shards 1 --timeout-ms 60000", 0);
        cluster
    }

    /// Runs `line`, requires the exit `code`, and returns the output.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
        let (tool, args) = line.split_once(' ').unwrap();
        let mut command = Command::new(fresh_program(tool, KVBENCH));
        let seed = self.0.node(1).address.to_string();
        command.args(args.split(' ')).env("RINGKV_URL", format!("ringkv://{seed}/default")).current_dir(self.0.dir());
        let output = command.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {text}");
        text
    }

    /// Waits until both nodes know the keyspace. A client fails at once if the first map that it gets lacks it.
    fn wait_for_keyspace(&self, name: &str) {
        for seed in self.0.addresses() {
            let builder = ringkv::Client::builder().seeds([seed.to_string()]).keyspace(name);
            eventually(|| builder.clone().connect_blocking());
        }
    }

    /// Runs a benchmark that must have no errors, and returns its report.
    #[track_caller]
    fn bench(&self, args: &str) -> Value {
        self.run(&format!("kvbench {args} --keys 20 --ops 40 --tasks 4 --timeout-ms 60000 --json run.json"), 0);
        serde_json::from_slice(&std::fs::read(self.0.dir().join("run.json")).unwrap()).unwrap()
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
        assert_eq!(report["conditions"]["mode"], "eventual", "{report}");
        assert_eq!(report["conditions"]["shards"], 1, "{report}");
    }
    cluster.bench("--keyspace counter increment verify --prefix k");
    for name in ["siblings", "lww", "set"] {
        cluster.bench(&format!("--keyspace {name} delete --distribution hotspot --hot-keys 0.05 --hot-calls 0.999999"));
        let text = cluster.run(&format!("kvbench --keyspace {name} verify --keys 20 --timeout-ms 60000"), 1);
        assert!(text.contains("operations on 1 keys failed"), "one key must be absent: {text}");
        assert!(text.contains("run the phase `load` first"), "{text}");
    }
    only_a_flag_selects_the_keyspace_of_an_application(&cluster);
    tasks_of_several_threads_share_a_client(&cluster);
    suite_measures_a_running_cluster(&cluster);
    flags_that_do_not_fit_are_refused(&cluster);
    cluster.0.kill(2);
    let report = cluster.bench("--keyspace lww load --batch 20 -w 2");
    assert_eq!(report["phases"][0]["underreplicated"], 20, "{report}");
}

fn only_a_flag_selects_the_keyspace_of_an_application(cluster: &Cluster) {
    let keys = |keyspace| cluster.run(&format!("kvctl scan --count --keyspace {keyspace} --timeout-ms 60000"), 0);
    cluster.bench("load");
    assert_eq!(["default", "kvbench"].map(keys), ["0\n", "20\n"]);
    cluster.bench(&format!("load --url ringkv://{}/default", cluster.0.node(1).address));
    assert_eq!(keys("default"), "20\n");
}

fn tasks_of_several_threads_share_a_client(cluster: &Cluster) {
    let text = cluster.run("kvbench verify --shared-client --prefix s --keys 7 --timeout-ms 60000", 1);
    assert!(text.contains("7 reads found no key") && text.contains("verify, client CPU per key"), "{text}");
    let report = cluster.bench("load ycsb-a verify --shared-client --threads 3 --prefix s");
    assert_eq!([0, 1, 2].map(|phase| &report["phases"][phase]["keys"]), [20, 40, 20], "{report}");
    assert_eq!(["clients", "client_threads"].map(|name| &report["conditions"][name]), [1, 3], "{report}");
}

fn suite_measures_a_running_cluster(cluster: &Cluster) {
    let suite = format!("kvbench suite --url ringkv://{} --quick --bin-dir absent", cluster.0.node(1).address);
    let text = cluster.run(&format!("{suite} --groups rates,layout --seconds 0.01"), 0);
    assert!(text.contains("(members: 2, keyspace: kvbench, replicas: ") && !text.contains("Data layout"), "{text}");
    assert_eq!(text.matches("| ringkv: ").count(), 5, "{text}");
    assert!(cluster.run(&format!("{suite} --groups tls"), 2).contains("omit --url"));
}

fn flags_that_do_not_fit_are_refused(cluster: &Cluster) {
    for (args, expected) in [
        ("-r 1", "keyspace kvbench is strong"),
        ("--shared-client --batch 2", "closed loops of single calls"),
        ("--shared-client --keyspace lww", "needs a strong keyspace"),
        ("--strict", "keyspace kvbench is strong"),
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
