//! Backups on a MinIO server with one bucket.

mod faults;
mod gateway;

use ringkv_testbed::{Port, Process, can_run, wait_until};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;

use super::consistency::kills_and_splits;
use super::failover::{Size, back_up_and_restore};
use super::location::Location;
use crate::harness::Cluster;

pub const ACCESS_KEY: &str = "access-4f1b2c";
pub const SECRET_KEY: &str = "secret-9d7e60a3";

/// Dropping the server kills it.
pub struct Minio {
    process: Process,
    port: Port,
    dir: tempfile::TempDir,
}

impl Minio {
    /// Starts the program `minio` from the `PATH`. Returns `None`, and says so, if there is none.
    pub fn start() -> Option<Minio> {
        if !can_run("minio", Command::new("minio").arg("--version")) {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let port = Port::reserve().unwrap();
        let mut command = Command::new("minio");
        command.args(["server", "--quiet", "--address", &port.address().to_string()]).arg(dir.path().join("data"));
        command.env("MINIO_ROOT_USER", ACCESS_KEY).env("MINIO_ROOT_PASSWORD", SECRET_KEY).env("HOME", dir.path());
        command.env("MINIO_BROWSER", "off").env("MINIO_UPDATE", "off");
        let mut minio = Minio { process: Process::spawn(command, dir.path().join("minio.log")).unwrap(), port, dir };
        wait_until("MinIO has started", || {
            minio.process.check_running().unwrap();
            let is_formatted = minio.dir.path().join("data/.minio.sys/format.json").exists();
            is_formatted && TcpStream::connect(minio.port.address()).is_ok()
        });
        // A folder on MinIO's only drive is a bucket.
        std::fs::create_dir(minio.bucket_dir()).unwrap();
        Some(minio)
    }

    /// Returns the folder of the bucket `bucket`, which has an entry for each object.
    pub fn bucket_dir(&self) -> PathBuf {
        self.dir.path().join("data/bucket")
    }

    pub fn environment(&self) -> Vec<(&'static str, String)> {
        let endpoint = format!("http://{}", self.port.address());
        let keys = [("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)];
        let server = [("AWS_ENDPOINT", &*endpoint), ("AWS_ALLOW_HTTP", "true"), ("NO_PROXY", "*")];
        keys.into_iter().chain(server).map(|(name, value)| (name, value.to_owned())).collect()
    }
}

impl Location {
    pub fn on(minio: &Minio) -> Location {
        let url = "s3://bucket/a/b".to_owned();
        let dir = minio.bucket_dir().join("a/b");
        let location = Location { url, dir, environment: minio.environment() };
        let no_cluster = Cluster::new(1, 1);
        wait_until("MinIO serves", || location.command(&no_cluster, "list").output().unwrap().status.success());
        location
    }
}

fn from_s3(size: Size) {
    let Some(minio) = Minio::start() else { return };
    let location = Location::on(&minio);
    let no_cluster = Cluster::new(1, 1);
    for wrong in ["AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"] {
        for value in ["hunter2", "hunter2\n"] {
            let output = location.command(&no_cluster, "list").env(wrong, value).output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            let shows_secret = [ACCESS_KEY, SECRET_KEY, "hunter2"].iter().any(|secret| text.contains(secret));
            assert!(output.status.code() == Some(2) && text.contains("AWS_") && !shows_secret, "{wrong}: {text}");
        }
    }
    back_up_and_restore(size, &location);
}

#[test]
#[ignore = "run by .ci/slow"]
fn one_node_restores_from_s3() {
    let Some(minio) = Minio::start() else { return };
    let location = Location::on(&minio);
    let old = Cluster::founded(1, "");
    old.ok("put greeting hello");
    let backup = location.json(&old, "create");
    let new = Cluster::founded(1, "");
    assert_eq!(location.json(&new, "restore")["id"], backup["id"]);
    assert_eq!(new.client().get("greeting").wait().unwrap().unwrap().value, "hello");
}

#[test]
#[ignore = "run by .ci/slow"]
fn three_nodes_restore_into_five_from_s3() {
    from_s3(Size::SMALL);
}

#[test]
#[ignore = "run by .ci/long backups"]
fn million_keys_restore_from_s3() {
    from_s3(Size::LARGE);
}

#[test]
#[ignore = "run by .ci/long backups"]
fn backups_to_s3_survive_kills_and_splits() {
    Minio::start().inspect(|minio| kills_and_splits(&Location::on(minio)));
}
