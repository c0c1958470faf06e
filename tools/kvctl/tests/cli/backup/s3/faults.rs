//! Backups and restores while S3 fails, lacks a feature, or is set up wrongly.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ringkv::KeyRange;
use ringkv_testbed::{Port, Process, Signal, TIMEOUT, wait_until};

use super::Minio;
use super::gateway::{EXPLANATION, Fault, Gateway};
use crate::backup::location::Location;
use crate::backup::{PROGRESS, check_counters, fill_counters};
use crate::harness::{Cluster, Output};

const OUTAGE: Duration = Duration::from_secs(60);

/// A cluster of one node, and its location on MinIO.
struct Site {
    minio: Minio,
    location: Location,
    cluster: Cluster,
}

impl Site {
    fn start() -> Option<Site> {
        let minio = Minio::start()?;
        Some(Site { location: Location::on(&minio), minio, cluster: Cluster::founded(1, "--shards 1") })
    }

    fn command(&self, cluster: &Cluster, line: &str, gateway: &Gateway) -> Command {
        let mut command = self.location.command(cluster, line);
        command.env("AWS_ENDPOINT", gateway.endpoint());
        command
    }

    #[track_caller]
    fn exits(&self, line: &str, gateway: &Gateway, code: i32) -> Output {
        let output = Output::of(&mut self.command(&self.cluster, line, gateway));
        assert_eq!(output.code, code, "{output:?}");
        output
    }

    /// Starts a command, and returns once its outage has begun: with request `number` for a layer's second segment.
    fn start_outage(&self, cluster: &Cluster, line: &str, fault: Fault, number: usize) -> (Process, Gateway) {
        let began = Arc::new(OnceLock::new());
        let observed = began.clone();
        let mut seen = 0;
        let gateway = Gateway::start(&self.minio, move |head| {
            seen += usize::from(head.contains("/00000001 "));
            (seen >= number && began.get_or_init(Instant::now).elapsed() < OUTAGE).then_some(fault)
        });
        let process = Process::spawn(self.command(cluster, line, &gateway), cluster.path("kvctl.log")).unwrap();
        wait_until("the outage has begun", || observed.get().is_some());
        (process, gateway)
    }
}

fn survive(fault: Fault) {
    let Some(site) = Site::start() else { return };
    let old = &site.cluster;
    // The shard has 6 segments, so the outage interrupts its scan.
    old.client().put_many((0..=95u8).map(|key| (vec![key], vec![key; 256 << 10]))).wait().unwrap();
    fill_counters(old, "likes", 100);
    let rows = |cluster: &Cluster| {
        Vec::from_iter(cluster.client().scan(KeyRange::all()).map(|row| row.map(|it| [it.key, it.value]).unwrap()))
    };
    let expected = rows(old);
    let finish = |mut process: Process| {
        let code = process.exit_status(OUTAGE + TIMEOUT).and_then(|status| status.code());
        assert!(code == Some(0) && process.log().contains("retrying"), "{fault:?}: {}", process.log());
    };
    let (backup, _gateway) = site.start_outage(old, "create --require-snapshot --jobs 1", fault, 1);
    old.client().put(vec![95], "after the snapshot").wait().unwrap();
    finish(backup);

    // The verification reads the segment first. At the second read, the restore holds its lock and has written keys.
    let new = Cluster::founded(1, "");
    let (restore, _gateway) = site.start_outage(&new, "restore", fault, 2);
    assert!(new.ok("keyspace list").contains(PROGRESS));
    finish(restore);
    assert!(rows(&new) == expected, "{fault:?}");
    check_counters(&new, "likes", 100);

    // A process that dies from the signal has run no handler, and so has waited for nothing.
    for (line, number) in [("restore --keyspace default --as copy", 2), ("create --full", 1)] {
        let (mut process, _gateway) = site.start_outage(old, line, fault, number);
        process.signal(Signal::INT);
        assert_eq!(process.exit_status(TIMEOUT).unwrap().signal(), Some(Signal::INT.as_raw()), "{}", process.log());
    }
}

#[test]
#[ignore = "run by .ci/long backups"]
fn backup_and_restore_survive_an_outage_of_60_s_and_end_on_ctrl_c() {
    let errors = [Fault::Reply(503, "SlowDown"), Fault::Reply(400, "RequestTimeout")];
    std::thread::scope(|scope| {
        for fault in [Fault::Refuse(OUTAGE), Fault::Hang, Fault::CutShort].into_iter().chain(errors) {
            scope.spawn(move || survive(fault));
        }
    });
}

#[test]
#[ignore = "run by .ci/long backups"]
fn each_kind_of_request_is_repeated_and_a_slow_one_gets_more_time() {
    let Some(site) = Site::start() else { return };
    for fault in [Fault::Reply(400, "RequestTimeout"), Fault::CutShort] {
        // The start of a head has the method, and tells a listing from a read.
        let mut kinds = BTreeSet::new();
        let first_of_each_kind = move |head: &str| kinds.insert(head.get(..12)?.to_owned()).then_some(fault);
        let output = site.exits("create", &Gateway::start(&site.minio, first_of_each_kind), 0);
        assert!(output.stderr.contains("cannot list"), "{output:?}");
    }
    let slow =
        Gateway::start(&site.minio, |head| head.contains("/owner ").then_some(Fault::Delay(Duration::from_secs(3))));
    let output = Output::of(site.command(&site.cluster, "list", &slow).env("AWS_TIMEOUT", "2s"));
    assert!(output.code == 0 && output.stderr.contains("timed out"), "{output:?}");
}

#[test]
#[ignore = "run by .ci/long backups"]
fn server_may_require_checksums_and_lack_the_bulk_delete() {
    let Some(site) = Site::start() else { return };
    let gateway = Gateway::start(&site.minio, |head| match head.split(' ').next()? {
        "PUT" if !head.contains("\nx-amz-checksum-") => Some(Fault::Reply(400, "InvalidRequest")),
        "POST" => Some(Fault::Reply(501, "NotImplemented")),
        _ => None,
    });
    for line in ["create", "create", "prune --keep 1"] {
        site.exits(line, &gateway, 0);
    }
    assert_eq!(site.exits("list", &gateway, 0).json()["backups"].as_array().unwrap().len(), 1);
    let mut command = site.command(&site.cluster, "create", &gateway);
    let Output { code, stderr, .. } = Output::of(command.env("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required"));
    assert!(code == 2 && stderr.contains(EXPLANATION) && !stderr.contains("ACCESS_KEY"), "{stderr}");
}

#[test]
#[ignore = "run by .ci/long backups"]
fn wrong_setting_is_named_and_not_taken_for_an_outage() {
    let Some(site) = Site::start() else { return };
    for (name, value) in [
        ("AWS_ENDPOINT", &*format!("https://{}", site.minio.port.address())),
        ("AWS_ALLOW_HTTP", "false"),
        ("AWS_ACCESS_KEY_ID", "wrong"),
        ("AWS_SECRET_ACCESS_KEY", "wrong"),
    ] {
        let Output { code, stderr, .. } = Output::of(site.location.command(&site.cluster, "create").env(name, value));
        assert!(code == 2 && stderr.contains(name) && !stderr.contains("retrying"), "{stderr}");
        assert_eq!(stderr.contains("ACCESS_KEY"), name.contains("ACCESS_KEY"), "{stderr}");
    }
}

#[test]
#[ignore = "run by .ci/long backups"]
fn one_wrong_answer_of_a_gateway_costs_no_backup() {
    let Some(site) = Site::start() else { return };
    let ids = [1, 2, 3].map(|number| {
        site.cluster.ok(&format!("put key {number}"));
        site.location.json(&site.cluster, "create --full")["id"].as_str().unwrap().to_owned()
    });
    // The plan reads the manifest first, and the sweep again.
    for fault in [Fault::Page(404), Fault::Reply(404, "NoSuchKey")] {
        for number in [2, 1] {
            let manifest = format!("/{}.manifest ", ids[1]);
            let mut seen = 0;
            let gateway = Gateway::start(&site.minio, move |head| {
                seen += usize::from(head.contains(&manifest));
                (head.contains(&manifest) && seen == number).then_some(fault)
            });
            assert_eq!(site.exits("prune --keep 7", &gateway, 0).json()["freed_bytes"], 0, "{fault:?} {number}");
            site.location.json(&site.cluster, &format!("verify --backup {}", ids[1]));
        }
    }
}

#[test]
#[ignore = "run by .ci/long backups"]
fn each_error_gets_its_advice_or_a_retry() {
    let Some(site) = Site::start() else { return };
    for (fault, code, advice) in [
        (Fault::Reply(403, "InvalidObjectState"), 2, "archive"),
        (Fault::Reply(403, "AllAccessDisabled"), 2, "account"),
        (Fault::Reply(403, "AccessDenied"), 2, "s3:ListBucket"),
        (Fault::Reply(403, "SignatureDoesNotMatch"), 2, "AWS_SECRET_ACCESS_KEY"),
        (Fault::Reply(403, "RequestTimeTooSkewed"), 2, "clock"),
        (Fault::Reply(400, "TokenRefreshRequired"), 2, "AWS_SESSION_TOKEN"),
        (Fault::Reply(400, "KMS.DisabledException"), 2, "KMS key"),
        (Fault::Reply(400, "AuthorizationHeaderMalformed"), 2, "AWS_REGION"),
        (Fault::Reply(301, "PermanentRedirect"), 2, "AWS_REGION"),
        (Fault::Reply(404, "NoSuchBucket"), 2, "bucket's name"),
        (Fault::Page(413), 2, "size limit"),
        (Fault::Reply(400, "XAmzContentSHA256Mismatch"), 0, "retrying"),
        (Fault::Page(404), 0, "retrying"),
    ] {
        let mut fault = Some(fault);
        let gateway = Gateway::start(&site.minio, move |head| fault.take_if(|_| head.starts_with("PUT")));
        let output = site.exits("create", &gateway, code);
        assert!(output.stderr.contains(advice), "{output:?}");
    }
}

#[test]
#[ignore = "run by .ci/long backups"]
fn backup_that_starts_during_an_outage_waits_for_its_end() {
    let Some(site) = Site::start() else { return };
    let port = Port::reserve().unwrap();
    let mut command = site.location.command(&site.cluster, "create");
    command.env("AWS_ENDPOINT", format!("http://{}", port.address()));
    let mut backup = Process::spawn(command, site.cluster.path("kvctl.log")).unwrap();
    backup.wait_for_log("retrying");
    let listener = std::net::TcpListener::bind(port.address()).unwrap();
    ringkv_testbed::forward(listener, site.minio.port.address().to_string(), |_| {});
    assert_eq!(backup.wait_for_exit(), Some(0), "{}", backup.log());
}
