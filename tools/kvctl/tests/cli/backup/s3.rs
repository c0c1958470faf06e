//! A MinIO server with one bucket.

use std::fs::File;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::harness::eventually;

pub const ACCESS_KEY: &str = "access-4f1b2c";
pub const SECRET_KEY: &str = "secret-9d7e60a3";

/// Dropping the server kills it.
pub struct Minio {
    dir: tempfile::TempDir,
    address: String,
    process: Child,
}

impl Minio {
    /// Starts the program `minio` from the `PATH`. Returns `None`, and says so, if there is none.
    pub fn start() -> Option<Minio> {
        let (dir, host) = (tempfile::tempdir().unwrap(), format!("127.78.0.{}", rand::random_range(1..255)));
        let address = TcpListener::bind((&*host, 0)).unwrap().local_addr().unwrap().to_string();
        let mut command = Command::new("minio");
        command.args(["server", "--quiet", "--address", &address]).arg(dir.path().join("data"));
        command.env("MINIO_ROOT_USER", ACCESS_KEY).env("MINIO_ROOT_PASSWORD", SECRET_KEY).env("HOME", dir.path());
        command.env("MINIO_BROWSER", "off").env("MINIO_UPDATE", "off").stdin(Stdio::null()).stdout(Stdio::null());
        let process = match command.spawn() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let notice = "the backup test for S3: minio is not on the PATH";
                eprintln!("skipped: {notice}");
                if let Some(path) = std::env::var_os("RINGKV_SKIPPED") {
                    writeln!(File::options().create(true).append(true).open(path).unwrap(), "{notice}").unwrap();
                }
                return None;
            }
            process => process.unwrap(),
        };
        let minio = Minio { dir, address, process };
        let is_formatted = || minio.dir.path().join("data/.minio.sys/format.json").exists();
        eventually("MinIO has started", || is_formatted() && TcpStream::connect(&minio.address).is_ok());
        // A folder on MinIO's only drive is a bucket.
        std::fs::create_dir(minio.bucket_dir()).unwrap();
        Some(minio)
    }

    /// Returns the folder of the bucket `bucket`, which has an entry for each object.
    pub fn bucket_dir(&self) -> PathBuf {
        self.dir.path().join("data/bucket")
    }

    pub fn environment(&self) -> Vec<(&'static str, String)> {
        let endpoint = format!("http://{}", self.address);
        let keys = [("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)];
        let server = [("AWS_ENDPOINT", &*endpoint), ("AWS_ALLOW_HTTP", "true"), ("NO_PROXY", "*")];
        keys.into_iter().chain(server).map(|(name, value)| (name, value.to_owned())).collect()
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        let _already_exited = self.process.kill();
        let _reaped = self.process.wait();
    }
}
