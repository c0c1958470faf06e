//! A backup location in a directory or on MinIO.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::harness::Cluster;

/// A backup location, with the folder in which its files appear.
pub struct Location {
    pub url: String,
    pub dir: PathBuf,
    pub environment: Vec<(&'static str, String)>,
}

impl Location {
    /// Returns a folder in `parent` that does not exist yet.
    pub fn under(parent: &Path) -> Location {
        let dir = parent.join("new");
        Location { url: dir.display().to_string(), dir, environment: Vec::new() }
    }

    /// Runs a command that must exit with `code`.
    #[track_caller]
    pub fn exits(&self, cluster: &Cluster, line: &str, code: i32) -> Value {
        parse(self.command(cluster, line).output().unwrap(), code)
    }

    /// Takes the snapshot of a backup, and returns the command that writes it.
    pub fn begin(&self, cluster: &Cluster, flags: &str) -> String {
        format!(
            "create --backup {}",
            self.json(cluster, &format!("create --begin-only {flags}"))["id"].as_str().unwrap()
        )
    }

    pub fn command(&self, cluster: &Cluster, line: &str) -> Command {
        let mut command = cluster.command(&format!("backup {line} {} --json", self.url));
        command.envs(self.environment.clone()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    #[track_caller]
    pub fn json(&self, cluster: &Cluster, line: &str) -> Value {
        self.exits(cluster, line, 0)
    }
}

#[track_caller]
pub fn parse(output: Output, code: i32) -> Value {
    assert_eq!(output.status.code(), Some(code), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}
