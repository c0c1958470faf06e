//! `kvmigrate` on the directories that `fixtures/make.py` has written with the `kvnode` of commit a57d051.
//!
//! `one` is a node after SIGTERM, and `three` is a cluster after SIGKILL. Both have keys in tables and in the WAL, and
//! logged retries of overwritten puts. In `three`, one node has uncommitted writes instead of the last ones.

#![expect(clippy::unwrap_used, reason = "tests may panic")]

use ringkv_testbed::{Cluster, contents_under, files_under, fresh_program, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use tempfile::TempDir;

const KVMIGRATE: &str = env!("CARGO_BIN_EXE_kvmigrate");
const KEYSPACES: [(u32, &str); 3] = [(1, "default"), (2, "orders"), (3, "users")];

/// One cluster of the archive.
struct Fixture {
    root: TempDir,
    name: &'static str,
}

impl Fixture {
    fn unpack(name: &'static str) -> Fixture {
        let root = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        let mut tar = tar.args(["-xmof", "-", "-C"]).arg(root.path()).arg(name).stdin(Stdio::piped()).spawn().unwrap();
        zstd::stream::copy_decode(&include_bytes!("fixtures/a57d051.tar.zst")[..], tar.stdin.take().unwrap()).unwrap();
        assert!(tar.wait().unwrap().success());
        Fixture { root, name }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(self.name).join(name)
    }

    fn run(&self, dirs: &str) -> Output {
        Command::new(KVMIGRATE)
            .current_dir(self.path(""))
            .args(["--out", "out"])
            .args(dirs.split(' '))
            .output()
            .unwrap()
    }

    /// Returns the rows that the old nodes serve.
    fn expected(&self, keyspace: u32) -> BTreeSet<String> {
        rows(&fs::read_to_string(self.path(&format!("expected-{keyspace}.jsonl"))).unwrap())
    }

    #[track_caller]
    fn assert_migrates(&self, dirs: &str) {
        let output = self.run(dirs);
        assert!(output.status.success(), "{dirs}: {output:?}");
        assert_eq!(self.path("out").metadata().unwrap().permissions().mode() & 0o777, 0o700);
        for (keyspace, _) in KEYSPACES {
            let text = fs::read_to_string(self.path(&format!("out/keyspace-{keyspace}.jsonl"))).unwrap();
            let expected = self.expected(keyspace);
            assert!(rows(&text) == expected, "{dirs}: keyspace {keyspace} has {text:.2000}");
            assert_eq!(text.lines().count(), expected.len());
        }
        fs::remove_dir_all(self.path("out")).unwrap();
    }

    #[track_caller]
    fn assert_refuses(&self, dirs: &str, reason: &str) {
        let names = || fs::read_dir(self.path("")).unwrap().count();
        let before = names();
        let output = self.run(dirs);
        assert!(
            output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains(reason),
            "{output:?}"
        );
        assert_eq!(names(), before, "an incomplete folder remains");
    }
}

/// Returns the JSON lines of `text` in one spelling.
fn rows(text: &str) -> BTreeSet<String> {
    text.lines().map(|line| line.parse::<Value>().unwrap().to_string()).collect()
}

/// Returns the file below `dir` that has `text`, with its content and the offset of that text.
fn find(dir: &Path, text: &[u8]) -> (PathBuf, Vec<u8>, usize) {
    let search = |path: PathBuf| {
        let bytes = fs::read(&path).unwrap();
        let offset = bytes.windows(text.len()).take(1 << 20).position(|window| window == text)?;
        Some((path, bytes, offset))
    };
    files_under(dir).into_keys().find_map(search).unwrap()
}

#[test]
fn single_node_is_migrated_and_stays_unchanged() {
    let fixture = Fixture::unpack("one");
    let before = contents_under(fixture.root.path());
    fixture.assert_migrates("db1");
    assert!(contents_under(fixture.root.path()) == before, "the directory has changed");
}

#[test]
fn every_majority_of_a_cluster_gives_the_same_rows_and_a_minority_is_refused() {
    let fixture = Fixture::unpack("three");
    for dirs in ["db1 db2 db3", "db1 db2", "db2 db3", "db3 db1"] {
        fixture.assert_migrates(dirs);
    }
    fixture.assert_refuses("db2 db2", "no majority");
}

#[test]
fn running_node_and_existing_output_are_refused() {
    let fixture = Fixture::unpack("one");
    let lock = File::open(fixture.path("db1/LOCK")).unwrap();
    lock.lock().unwrap();
    fixture.assert_refuses("db1", "stop all nodes");
    fs::create_dir(fixture.path("out")).unwrap();
    fixture.assert_refuses("db1", "exists");
}

#[test]
fn corruption_is_refused() {
    let fixture = Fixture::unpack("one");
    let store = fixture.path("db1/store-0000");
    for (folder, text) in [("log", &b"overwritten"[..]), ("tables", b"5 in 3")] {
        let (path, bytes, offset) = find(&store.join(folder), text);
        let name = path.file_name().unwrap().to_str().unwrap();
        // A zeroed sector looks like a torn write, until a later batch shows that it was synced.
        for damage in [offset..offset + 1, offset / 512 * 512..(offset / 512 + 1) * 512] {
            let mut damaged = bytes.clone();
            damaged[damage].fill(0);
            fs::write(&path, damaged).unwrap();
            fixture.assert_refuses("db1", name);
        }
        fs::remove_file(&path).unwrap();
        fixture.assert_refuses("db1", "store-0000");
        fs::write(&path, bytes).unwrap();
    }
}

#[test]
#[ignore = "run by .ci/long processes"]
fn new_cluster_imports_the_files() {
    let fixture = Fixture::unpack("three");
    assert!(fixture.run("db1 db2 db3").status.success());
    let mut cluster = Cluster::new(fresh_program("kvnode", KVMIGRATE), tempfile::tempdir().unwrap(), 1).unwrap();
    cluster.set_flag("--seeds", "");
    cluster.start(1).unwrap();
    let seed = cluster.addresses()[0].to_string();
    let kvctl = |line: &str| {
        let mut command = Command::new(fresh_program("kvctl", KVMIGRATE));
        command.current_dir(fixture.path("")).args(line.split(' ')).args(["--seeds", &seed]).output().unwrap()
    };
    wait_until("the node serves", || kvctl("status").status.success());
    for (id, name) in KEYSPACES {
        assert!(kvctl(&format!("keyspace create {name} --if-absent")).status.success());
        assert!(kvctl(&format!("import --keyspace {name} out/keyspace-{id}.jsonl")).status.success());
        let exported = String::from_utf8(kvctl(&format!("export --keyspace {name}")).stdout).unwrap();
        assert!(rows(&exported) == fixture.expected(id), "{name}");
    }
}
