//! Tests of the checker for transactions on lists.

use lincheck::Dependency::{ReadWrite, RealTime, WriteRead, WriteWrite};
use lincheck::{Anomaly, Finding, Outcome, Step, Transaction, check_lists};
use std::io::Write;
use std::process::{Command, Stdio};

/// Parses steps like `a+1 b=12`, where each digit of a read is one value.
fn transaction(call: u64, ret: u64, outcome: Outcome, steps: &str) -> Transaction {
    let steps = steps.split(' ').map(|step| {
        let key = step[..1].to_owned();
        let list = Vec::from_iter(step[2..].bytes().map(|it| u64::from(it - b'0')));
        if &step[1..2] == "+" { Step::Append { key, value: list[0] } } else { Step::Read { key, list } }
    });
    Transaction { client: 1, steps: steps.collect(), call, ret: Some(ret), outcome }
}

/// Returns successful transactions that are all concurrent.
fn concurrent(all: &[&str]) -> Vec<Transaction> {
    all.iter().map(|steps| transaction(0, 100, Outcome::Ok, steps)).collect()
}

fn anomalies(history: &[Transaction]) -> Vec<Anomaly> {
    let findings = check_lists(history).findings.into_iter();
    findings
        .filter_map(|it| if let Finding::Transactions { anomaly, .. } = it { Some(anomaly) } else { None })
        .collect()
}

#[track_caller]
fn assert_cycle(history: &[Transaction], expected: &[lincheck::Dependency]) {
    let [Anomaly::Cycle(found)] = &anomalies(history)[..] else { panic!("{:?}", anomalies(history)) };
    assert!((0..found.len()).any(|at| [&found[at..], &found[..at]].concat() == expected), "{found:?}");
}

#[test]
fn serializable_histories_pass() {
    assert_eq!(anomalies(&[]), []);
    assert_eq!(anomalies(&concurrent(&["a= a+1 a=1 a+2 b+1", "a=12 b=1 b+2", "a+3", "a= b="])), []);
    let unknown = transaction(0, 1, Outcome::Unknown, "a+1 b+1 c=9");
    let reads = |first, second| [transaction(5, 6, Outcome::Ok, first), transaction(7, 8, Outcome::Ok, second)];
    assert_eq!(
        anomalies(&[std::slice::from_ref(&unknown), &reads("a=", "b=1")[..]].concat()),
        [],
        "it may commit late"
    );
    assert_eq!(anomalies(&[&[unknown], &reads("a=", "b=")[..]].concat()), [], "it may never commit");
    assert_eq!(anomalies(&[transaction(0, 5, Outcome::Ok, "a+1"), transaction(5, 6, Outcome::Ok, "a=")]), []);
}

#[test]
fn anomalies_of_one_list_are_named() {
    let a = || "a".to_owned();
    for (history, expected) in [
        (&["a+1", "a+2", "a=12", "a=2"][..], Anomaly::IncompatibleOrder(a())),
        (&["a+1", "a=11"], Anomaly::Duplicate(a(), 1)),
        (&["a+1", "a+1"], Anomaly::Duplicate(a(), 1)),
        (&["a=7"], Anomaly::UnknownValue(a(), 7)),
        (&["a+1 a+2", "a=1"], Anomaly::IntermediateRead(a())),
        (&["a+1 a+2", "a=21"], Anomaly::IntermediateRead(a())),
        (&["a+1 a="], Anomaly::OwnAppends(a())),
        (&["a=1 a+1"], Anomaly::OwnAppends(a())),
    ] {
        assert_eq!(anomalies(&concurrent(history)), [expected], "{history:?}");
    }
    let after = |outcome, read| anomalies(&[transaction(0, 1, outcome, "a+1"), transaction(2, 3, Outcome::Ok, read)]);
    assert_eq!(after(Outcome::Failed, "a=1"), [Anomaly::AbortedRead(a(), 1)]);
    assert_eq!(after(Outcome::Ok, "a="), [Anomaly::LostAppend(a(), 1)]);
}

#[test]
fn cycles_are_named_by_their_dependencies() {
    let a = || "a".to_owned();
    let b = || "b".to_owned();
    assert_cycle(&concurrent(&["a+1 b+1", "a+2 b+2", "a=12", "b=21"]), &[WriteWrite(a()), WriteWrite(b())]);
    assert_cycle(&concurrent(&["a+1 b=1", "b+1 a=1"]), &[WriteRead(a()), WriteRead(b())]);
    // A torn read, write skew, and a lost update that no read shows.
    assert_cycle(&concurrent(&["a+1 b+1", "a=1 b="]), &[WriteRead(a()), ReadWrite(b())]);
    assert_cycle(&concurrent(&["a= b+1", "b= a+1"]), &[ReadWrite(a()), ReadWrite(b())]);
    assert_cycle(&concurrent(&["a= a+1", "a= a+2"]), &[ReadWrite(a()), ReadWrite(a())]);
    let half = [(0, Outcome::Unknown, "a+1 b+1"), (2, Outcome::Ok, "a=1"), (4, Outcome::Ok, "b=")];
    let half = half.map(|(call, outcome, steps)| transaction(call, call + 1, outcome, steps));
    assert_cycle(&half, &[WriteRead(a()), RealTime, ReadWrite(b())]);
}

#[test]
fn stale_read_in_a_long_history_gives_a_short_cycle() {
    let round = |n: u64| {
        let key = format!("k{}", n / 10);
        let steps =
            vec![Step::Append { key: key.clone(), value: n }, Step::Read { key, list: (n / 10 * 10..=n).collect() }];
        Transaction { client: 1, steps, call: 2 * n, ret: Some(2 * n + 1), outcome: Outcome::Ok }
    };
    let mut history = Vec::from_iter((0..50_000).map(round));
    assert_eq!(anomalies(&history), []);
    history[40_000].steps.push(Step::Read { key: "k7".into(), list: vec![70] });
    assert_cycle(&history, &[ReadWrite("k7".into()), RealTime]);
}

#[test]
fn command_checks_transactions_beside_operations() {
    let run = |arguments: &[&str], list: &str| {
        let lines = [
            r#"{"client":1,"key":"k","op":"get","call":1,"return":2,"outcome":"ok"}"#,
            r#"{"client":1,"steps":[{"op":"append","key":"a","value":1}],"call":1,"return":2,"outcome":"ok"}"#,
            r#"{"client":2,"steps":[{"op":"read","key":"a","list":LIST}],"call":3,"return":4,"outcome":"ok"}"#,
        ];
        let mut command = Command::new(env!("CARGO_BIN_EXE_lincheck"));
        let mut child = command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(lines.join("\n").replace("LIST", list).as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    };
    assert!(matches!(run(&["-"], "[1]"), (0, text) if text.contains("3 operations on 2 keys")));
    assert!(matches!(run(&["-"], "[]"), (1, text) if text.contains("append of 1 is lost")));
    assert!(matches!(run(&["--canary", "-"], "[1]"), (0, text) if text.contains("StaleList: rejected")));
    assert_eq!(run(&["-"], "7").0, 2);
}
