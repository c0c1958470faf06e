//! The modes and the owners of the files that the programs write.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use ringkv_testbed::{skip, walk};

use crate::harness::{Cluster, Output};

/// The user and the group of a service.
const SERVICE: u32 = 65_534;

/// Gives `path` and its content to the service. Returns false, and reports the test as skipped, if that is not allowed.
pub fn give_to_service(path: &Path) -> bool {
    // The service itself could also do that.
    let is_root = rustix::process::geteuid().is_root();
    let is_given = is_root && walk(path).iter().all(|path| lchown(path, Some(SERVICE), Some(SERVICE)).is_ok());
    if !is_given {
        skip("needs root");
    }
    is_given
}

/// Returns the entries of `dir` that do not belong to the service.
pub fn foreign_to_service(dir: &Path) -> Vec<PathBuf> {
    let is_foreign = |it: fs::Metadata| (it.uid(), it.gid()) != (SERVICE, SERVICE);
    Vec::from_iter(walk(dir).into_iter().filter(|path| path.symlink_metadata().is_ok_and(is_foreign)))
}

/// Returns the entries below `dir` whose mode is not 0600 or 0700.
fn not_private(dir: &Path) -> Vec<String> {
    let describe = |path: &PathBuf| {
        let mode = path.metadata().unwrap().mode() & 0o777;
        (mode != if path.is_dir() { 0o700 } else { 0o600 }).then(|| format!("{mode:o} {}", path.display()))
    };
    Vec::from_iter(walk(dir)[1..].iter().filter_map(describe))
}

fn new_dir(cluster: &Cluster, name: &str) -> PathBuf {
    let dir = cluster.dir().join(name);
    fs::create_dir(&dir).unwrap();
    fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
    dir
}

/// Runs in `dir` the commands that write files, and creates some of these files beforehand.
fn write_all_kinds_of_files(cluster: &Cluster, dir: &Path, umask: &str) {
    fs::write(dir.join("old"), "readable").unwrap();
    fs::set_permissions(dir.join("old"), Permissions::from_mode(0o666)).unwrap();
    symlink("linked", dir.join("dangling")).unwrap();
    for line in [
        "export new",
        "export old",
        "export dangling",
        "backup create .",
        "backup create a/new/location",
        "tls generate certificates --credential-out credential",
        "context set shop ringkv://db1",
    ] {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("umask {umask}; exec \"$0\" {line}"), env!("CARGO_BIN_EXE_kvctl")]);
        command
            .env("RINGKV_SEEDS", cluster.seeds())
            .env("XDG_CONFIG_HOME", dir.join("config"))
            .env_remove("RINGKV_URL");
        let output = Output::of(command.current_dir(dir));
        assert_eq!(output.code, 0, "{line}: {output:?}");
    }
    fs::remove_file(dir.join("dangling")).unwrap();
}

#[test]
fn files_are_private_whatever_the_umask_and_the_old_file() {
    let cluster = Cluster::founded(1, "--shards 1");
    cluster.ok("put key secret");
    for umask in ["0", "277"] {
        let dir = new_dir(&cluster, umask);
        write_all_kinds_of_files(&cluster, &dir, umask);
        assert_eq!(not_private(&dir), [""; 0]);
    }
}

#[test]
fn root_leaves_its_files_to_the_owner_of_the_directory() {
    let cluster = Cluster::founded(1, "--shards 1");
    cluster.ok("put key secret");
    // The service cannot even reach its directory.
    fs::set_permissions(cluster.dir(), Permissions::from_mode(0o700)).unwrap();
    let dir = new_dir(&cluster, "service");
    if !give_to_service(&dir) {
        return;
    }
    write_all_kinds_of_files(&cluster, &dir, "22");
    cluster.ok(&format!("backup create {}", dir.display()));
    cluster.ok(&format!("backup prune {} --keep 1", dir.display()));
    assert_eq!(foreign_to_service(&dir), [] as [&Path; 0]);

    let pipe = dir.join("pipe");
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, 0o600.into()).unwrap();
    let reader = fs::File::options().read(true).write(true).open(&pipe).unwrap();
    cluster.ok(&format!("export {}", pipe.display()));
    assert!(BufReader::new(reader).lines().next().unwrap().unwrap().contains("secret"));

    // A file that root has given away stays with its user. One that a user has planted in a shared directory does not.
    for (mode, owner) in [(0o755, SERVICE), (0o1777, 0)] {
        let file = new_dir(&cluster, &format!("{mode:o}")).join("export");
        fs::set_permissions(file.parent().unwrap(), Permissions::from_mode(mode)).unwrap();
        fs::write(&file, "").unwrap();
        give_to_service(&file);
        cluster.ok(&format!("export {}", file.display()));
        assert_eq!(file.metadata().unwrap().uid(), owner);
    }
}

#[test]
fn root_does_not_write_through_the_links_of_another_user() {
    let cluster = Cluster::founded(1, "--shards 1");
    cluster.ok("put key secret");
    let dir = new_dir(&cluster, "service");
    if !give_to_service(&dir) {
        return;
    }
    let system = new_dir(&cluster, "system");
    fs::write(system.join("passwd"), "intact").unwrap();
    for (name, target) in [("file", "passwd"), ("dangling", "new"), ("data", ""), ("folder", "")] {
        symlink(system.join(target), dir.join(name)).unwrap();
        lchown(dir.join(name), Some(SERVICE), None).unwrap();
    }
    for line in ["export file", "export dangling", "export folder/new", "backup create .", "tls generate folder"] {
        let output = Output::of(cluster.command(line).current_dir(&dir));
        assert_eq!(walk(&system).len(), 2, "{line}");
        assert_eq!(fs::read_to_string(system.join("passwd")).unwrap(), "intact", "{line}");
        assert!(
            output.code == 2 && ["symbolic link", "denied"].iter().any(|it| output.stderr.contains(it)),
            "{line}: {output:?}"
        );
    }
}

#[test]
fn root_runs_and_recovers_a_node_as_the_owner_of_its_files() {
    let mut cluster = Cluster::founded(1, "--shards 1");
    cluster.put_keys();
    cluster.kill(1);
    let data_dir = cluster.data_dir(1).to_owned();
    if !give_to_service(&data_dir) {
        return;
    }
    cluster.start(1);
    cluster.wait("compact", 0, |_| true);
    cluster.kill(1);
    assert_eq!(foreign_to_service(&data_dir), [] as [&Path; 0]);

    let fork = format!("recover fork {}", data_dir.display());
    cluster.ok(&fork);
    assert_eq!(foreign_to_service(&data_dir), [] as [&Path; 0]);
    cluster.start(1);
    cluster.wait("status", 0, |_| true);
    cluster.check_keys();
    cluster.kill(1);

    // The recovery writes to this name.
    let passwd = cluster.dir().join("passwd");
    fs::write(&passwd, "intact").unwrap();
    symlink(&passwd, data_dir.join("identity.new")).unwrap();
    cluster.fails(&fork, 2, &["Permission denied"]);
    assert_eq!(fs::read_to_string(&passwd).unwrap(), "intact");
}

#[test]
fn names_that_another_user_has_taken_in_a_shared_folder_get_no_data() {
    let cluster = Cluster::founded(1, "--shards 1");
    let shared = new_dir(&cluster, "shared");
    fs::set_permissions(&shared, Permissions::from_mode(0o1777)).unwrap();
    let [folder, pipe] = ["folder", "pipe"].map(|name| shared.join(name));
    fs::create_dir(&folder).unwrap();
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    if !give_to_service(&folder) {
        return;
    }
    lchown(&pipe, Some(SERVICE), Some(SERVICE)).unwrap();
    // Without a reader, a command that opens the pipe would hang instead of failing the test.
    let _reader = fs::File::options().read(true).write(true).open(&pipe).unwrap();
    for (command, path) in [("export", pipe), ("export", folder.join("keys")), ("backup create", folder.clone())] {
        let output = cluster.run(&format!("{command} {}", path.display()));
        assert!(output.code != 0 && output.stderr.contains("shared directory"), "{command}: {output:?}");
    }
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
}
