//! Counts the disk reads and writes of servers, and measures the disk's own limit with `fio`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Context;
use rustix::fs::{major, minor};

use crate::suite::machine::Machine;
use crate::suite::process::run_to_end;
use crate::suite::servers::Servers;

/// The resources that some work has used.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub cpu_us: f64,
    pub read_bytes: f64,
    pub written_bytes: f64,
    /// The reads of the whole device, or `None` if the file system has no device of its own.
    pub reads: Option<f64>,
}

impl Usage {
    /// Returns the totals of `servers` since they have started.
    pub fn of(machine: &Machine, servers: &Servers) -> anyhow::Result<Usage> {
        let io_bytes = |field| servers.processes().map(|it| it.io_bytes(field)).sum::<anyhow::Result<u64>>();
        Ok(Usage {
            cpu_us: servers.cpu_seconds()? * 1e6,
            read_bytes: io_bytes("read_bytes")? as f64,
            written_bytes: io_bytes("write_bytes")? as f64,
            reads: device_reads(machine.dir.path()),
        })
    }

    /// Returns the growth since `before`, divided by `keys`.
    pub fn per_key_since(self, before: Usage, keys: u64) -> Usage {
        let per_key = |after: f64, before: f64| (after - before) / keys.max(1) as f64;
        Usage {
            cpu_us: per_key(self.cpu_us, before.cpu_us),
            read_bytes: per_key(self.read_bytes, before.read_bytes),
            written_bytes: per_key(self.written_bytes, before.written_bytes),
            reads: self.reads.zip(before.reads).map(|(after, before)| per_key(after, before)),
        }
    }
}

fn device_reads(dir: &Path) -> Option<f64> {
    let device = fs::metadata(dir).ok()?.dev();
    let counters = fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device))).ok()?;
    counters.split_whitespace().next()?.parse().ok()
}

/// Lets `fio` read random blocks of 4 KiB on the servers' CPU. Returns its reads per second and its CPU µs per read.
pub async fn run_fio(machine: &Machine, file_bytes: u64, seconds: f64) -> anyhow::Result<(f64, f64)> {
    let line = format!(
        "--name=reads --rw=randread --bs=4k --direct=1 --ioengine=io_uring --iodepth=128 --size={file_bytes} \
         --time_based --runtime={}ms --cpus_allowed={} --output-format=json",
        (seconds * 1e3) as u64,
        machine.server_cpu,
    );
    // fio takes a colon for the end of a path.
    let file = format!("--filename={}", machine.dir.path().join("fio").display()).replace(':', "\\:");
    let json = run_to_end(Path::new("fio"), &Vec::from_iter(line.split(' ').chain([file.as_str()]))).await?;
    let report: serde_json::Value = serde_json::from_str(&json).context("cannot read the report of fio")?;
    let number = |path: &str| report["jobs"][0].pointer(path).and_then(serde_json::Value::as_f64);
    let number = |path: &str| number(path).with_context(|| format!("the report of fio lacks {path}"));
    let reads_per_s = number("/read/iops")?;
    Ok((reads_per_s, (number("/usr_cpu")? + number("/sys_cpu")?) * 1e4 / reads_per_s))
}
