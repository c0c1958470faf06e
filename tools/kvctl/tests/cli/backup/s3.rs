//! A MinIO server with one bucket.

mod faults;
mod gateway;

use ringkv_testbed::{Port, Process, can_run, wait_until};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;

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
