//! Runs fio on the table files to measure the disk's raw random-read performance.

use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;

/// The read rate and p99 latency that fio measured.
pub struct FioResult {
    pub reads_per_s: f64,
    pub p99_us: f64,
}

/// Runs random 4 KiB direct reads on `files` at queue depth `depth` for `seconds`.
pub fn random_reads(files: &[PathBuf], depth: usize, seconds: u64) -> Result<FioResult, String> {
    // fio separates file names with colons, so escape those within a name.
    let names = files.iter().map(|file| file.display().to_string().replace(':', "\\:")).collect::<Vec<_>>().join(":");
    let output = Command::new("fio")
        .args(["--name=reads", "--rw=randread", "--bs=4k", "--direct=1", "--ioengine=io_uring", "--readonly"])
        .args(["--time_based", "--randrepeat=0", "--norandommap", "--output-format=json"])
        .args([format!("--filename={names}"), format!("--iodepth={depth}"), format!("--runtime={seconds}")])
        .output();
    let output = match output {
        Ok(output) if output.status.success() => output,
        Ok(output) => return Err(format!("fio failed: {}", String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) => return Err(format!("cannot run fio ({error}); on Debian: apt-get install fio")),
    };
    let json: Value =
        serde_json::from_slice(&output.stdout).map_err(|error| format!("cannot parse fio's JSON output: {error}"))?;
    let read = &json["jobs"][0]["read"];
    let p99_ns = read["clat_ns"]["percentile"]["99.000000"].as_f64().unwrap_or_default();
    match read["iops"].as_f64() {
        Some(reads_per_s) if reads_per_s > 0.0 => Ok(FioResult { reads_per_s, p99_us: p99_ns / 1000.0 }),
        _ => Err("fio reported no read rate".to_owned()),
    }
}
