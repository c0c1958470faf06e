//! End-to-end tests of the `kvbench` command line.

use std::process::Command;

#[test]
fn invalid_arguments_exit_with_2_and_an_explanation() {
    for (args, expected) in [
        (vec!["--timeout-ms", "200"], "cannot connect to 127.0.0.1:2 (from RINGKV_SEEDS)"),
        (vec!["--seeds", "127.0.0.1:1", "--batch", "0"], "batch must be at least 1"),
        (vec!["--seeds", "127.0.0.1:1", "--tasks", "0"], "tasks must be at least 1"),
        (vec!["--seeds", "127.0.0.1:1", "--clients", "0"], "at least 1"),
        (vec!["--seeds", "127.0.0.1:1", "--value-bytes", "99999999"], "value-bytes is 99999999"),
        (vec!["--seeds", "127.0.0.1:1", "--distribution", "zipfian", "--theta", "0"], "theta"),
        (vec!["--seeds", "127.0.0.1:1", "--seconds", "0"], "seconds"),
        (vec!["--seeds", "127.0.0.1:1", "--distribution", "hotspot", "--hot-keys", "2"], "hot-keys"),
        (vec!["--seeds", "127.0.0.1:1", "--rate", "0"], "rates must be at least 1"),
        (vec!["--seeds", "127.0.0.1:1", "--timeout-ms", "200"], "cannot connect to 127.0.0.1:1 (from --seeds)"),
        (vec!["--target", "redis://127.0.0.1:1", "--timeout-ms", "200"], "connecting to Redis"),
        (vec!["--target", "redis://127.0.0.1:1", "ycsb-e"], "ycsb-e on this target: Redis cannot scan in key order"),
        (vec!["--target", "redis://127.0.0.1:1", "ycsb-f"], "Redis has no versions"),
        (vec!["--target", "null", "load", "increment"], "`increment` combines only with"),
        (vec!["--target", "null", "lock", "verify"], "`lock` with no other phase"),
        (vec!["--target", "carrier-pigeon://loft"], "unknown target carrier-pigeon://loft"),
        (vec!["--target", "null", "--tasks", "2", "--threads", "3"], "2 tasks for 3 threads"),
        (vec!["--target", "null", "-w", "2"], "cannot be used with"),
        (vec!["audit-check", "--history", "/dev/null"], "has no calls"),
        (vec!["--target", "null", "--pin", "99999"], "CPU 99999 does not exist"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
        let output = command.env("RINGKV_SEEDS", "127.0.0.1:2").args(&args).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {printed}");
        assert!(printed.contains(expected), "{args:?}: {printed}");
    }
}

#[test]
fn short_help_fits_one_screen_and_names_existing_options() {
    let print = |args: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_kvbench")).args(args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let short = print(&["-h"]);
    let long = print(&["--help"]);
    assert!((10..24).contains(&short.lines().count()) && short.lines().all(|line| line.len() <= 80), "{short}");
    for option in short.split_whitespace().filter(|word| word.starts_with("--")) {
        assert!(long.split_whitespace().any(|word| word == option), "{option}");
    }
    assert!(print(&["suite", "-h"]).contains("--groups"));
}

fn run_kvbench(args: &[&str]) -> (Option<i32>, String, serde_json::Value) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["--target", "null", "--keys", "1000", "--json", "run.json"]).args(args).current_dir(dir.path());
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let json = std::fs::read(dir.path().join("run.json"));
    let json = json.unwrap_or_else(|_| panic!("{args:?}: no report: {}", String::from_utf8_lossy(&output.stderr)));
    (output.status.code(), printed, serde_json::from_slice(&json).unwrap())
}

#[test]
#[ignore = "run by .ci/slow"]
fn every_phase_kind_succeeds_on_the_null_target() {
    let kinds = [
        "load", "get", "put", "delete", "mixed", "cas", "scan", "ycsb-a", "ycsb-b", "ycsb-c", "ycsb-d", "ycsb-f",
        "verify",
    ];
    for kind in ["ycsb-e", "increment", "lock"] {
        let (code, printed, json) = run_kvbench(&[kind, "--ops", "300", "--batch", "16"]);
        assert_eq!((code, &json["phases"][0]["calls"]), (Some(0), &300.into()), "{kind}: {printed}");
    }
    let settings =
        [vec![], vec!["--batch", "16"], vec!["--threads", "2"], vec!["--rate", "1m"], vec!["--history", "h"]];
    for setting in settings {
        let args: Vec<&str> = kinds.into_iter().chain(["--ops", "3000"]).chain(setting).collect();
        let (code, printed, json) = run_kvbench(&args);
        assert_eq!(code, Some(0), "{args:?}: {printed}");
        let phases = json["phases"].as_array().unwrap();
        assert_eq!(phases.iter().map(|phase| phase["phase"].as_str().unwrap()).collect::<Vec<_>>(), kinds);
        for phase in phases {
            let min = if phase["phase"] == "mixed" { 1 } else { 1_000 };
            assert!(phase["keys"].as_u64().unwrap() >= min, "{args:?}: {phase}");
        }
    }
}

#[test]
fn open_loop_holds_its_rate_and_reports_each_second() {
    let (code, printed, json) =
        run_kvbench(&["get", "--rate", "2k", "--seconds", "2.2", "--warmup", "0", "--per-second"]);
    assert_eq!(code, Some(0), "{printed}");
    let phase = &json["phases"][0];
    assert_eq!(phase["keys"], 4_400, "every scheduled call must be made: {phase}");
    assert_eq!(phase["offered_keys_per_s"], 2_000.0);
    assert!(phase["late_us"]["p50"].is_f64());
    assert!(phase["per_second"].as_array().unwrap().len() >= 2, "{phase}");
    assert!(printed.lines().filter(|line| line.contains("of 2,000 keys/s")).count() >= 2, "{printed}");
}

#[test]
fn unsent_calls_wait_only_until_the_stop_file_ends_the_phase() {
    let line = "get --rate 1k --tasks 1 --think-time-ms 100 --seconds 3600 --warmup 0 --stop-file .";
    let (_, _, json) = run_kvbench(&line.split(' ').collect::<Vec<_>>());
    let phase = &json["phases"][0];
    assert!(phase["unmade"].as_u64() > Some(0), "the only caller must fall behind: {phase}");
    // The histogram rounds up by at most 0.1%.
    let phase_us = phase["seconds"].as_f64().unwrap() * 1e6;
    assert!(phase["latency_us"]["max"].as_f64().unwrap() <= phase_us * 1.001, "{phase}");
}

#[test]
fn knee_search_reports_every_rate_tried() {
    let (code, printed, json) = run_kvbench(&[
        "get",
        "--find-knee",
        "--rate",
        "100",
        "--p99-ms",
        "0.000001",
        "--seconds",
        "0.05",
        "--warmup",
        "0",
    ]);
    assert_eq!(code, Some(0), "{printed}");
    let phase = &json["phases"][0];
    assert_eq!(phase["knee_keys_per_s"], serde_json::Value::Null, "no rate can meet a 1 ns limit");
    assert!(phase["rates"].as_array().unwrap().len() > 3, "the search must try lower rates: {phase}");
    assert!(printed.contains("no rate was sustained"), "{printed}");
}

#[test]
fn output_files_are_written_to_the_given_paths() {
    let dir = tempfile::tempdir().unwrap();
    let kvbench = |args: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_kvbench")).args(args).current_dir(dir.path()).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert_eq!(output.status.code(), Some(0), "{args:?}: {printed}{}", String::from_utf8_lossy(&output.stderr));
        printed
    };
    let short = ["--target", "null", "--keys", "1000", "--seconds", "0.1", "--warmup", "0"];
    let counted = ["--target", "null", "--keys", "1000", "--ops", "1000", "--warmup", "0"];
    let run = [&counted[..], &["get", "put", "get", "--hgrm", "a.hgrm", "--svg", "a.svg", "--json", "a.json"]].concat();
    kvbench(&run);
    let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap_or_else(|_| panic!("no {name}"));
    for name in ["a-get.hgrm", "a-put.hgrm", "a-get-2.hgrm"] {
        assert!(read(name).contains("#[Mean"), "{name}");
    }
    let picture = read("a.svg");
    assert!(picture.starts_with("<svg") && picture.contains("Latency by percentile"));
    assert!(picture.contains("get 2") && !picture.contains("NaN"), "{picture}");
    let search =
        ["get", "--find-knee", "--rate", "500", "--p99-ms", "0.000001", "--svg", "b.svg", "--compare", "a.json"];
    let printed = kvbench(&[&short[..], &search].concat());
    assert!(printed.contains("now / a") && printed.contains("differs: loop"), "{printed}");
    assert!(read("b.svg").contains("Latency by rate: get"));
    assert!(kvbench(&["--compare", "a.json", "--with", "a.json"]).contains("1.00"));
    let missing =
        Command::new(env!("CARGO_BIN_EXE_kvbench")).args(["--compare", "gone.json", "--with", "a.json"]).output();
    let missing = missing.unwrap();
    assert_eq!(missing.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&missing.stderr).contains("reading gone.json"));
}
