//! Enforces the dependency rules of `ARCHITECTURE.md`, in Rust paths and in Cargo manifests.
//!
//! [`CRATES`] lists the allowed dependencies between workspace crates. [`IMPORT_BANS`] confines I/O, clocks, runtimes
//! and access to Raft to specific directories.

use crate::modules::{reachable_files, test_ranges};
use crate::paths::paths;
use crate::tree::File;
use crate::{Finding, Tree};

/// For each product crate: its directory, its name in code, its allowed dependencies, and the additional ones for
/// tests.
const CRATES: [(&str, &str, &[&str], &[&str]); 17] = [
    ("wire", "ringkv_wire", &[], &[]),
    ("client/net", "ringkv_net", &["ringkv_wire"], &[]),
    ("client/python", "ringkv_python", &["ringkv"], &[]),
    ("client/files", "ringkv_files", &[], &[]),
    ("storage", "ringkv_storage", &["ringkv_wire"], &[]),
    ("storage/db", "ringkv_db", &["ringkv_wire", "ringkv_storage"], &[]),
    ("server/core", "ringkv_core", &["ringkv_wire"], &[]),
    ("server/shard", "ringkv_shard", &["ringkv_wire", "ringkv_storage", "ringkv_core"], &["ringkv_session"]),
    ("server/process", "ringkv_process", &["ringkv_wire"], &[]),
    ("server/pki", "ringkv_pki", &["ringkv_wire", "ringkv_net", "ringkv_files"], &[]),
    (
        "server/node",
        "kvnode",
        &[
            "ringkv_wire",
            "ringkv_net",
            "ringkv_storage",
            "ringkv_core",
            "ringkv_shard",
            "ringkv_process",
            "ringkv_pki",
            "ringkv_files",
        ],
        &["ringkv", "ringkv_session", "lincheck"],
    ),
    ("client/admin", "ringkv_admin", &["ringkv_wire", "ringkv_net"], &[]),
    ("client/session", "ringkv_session", &["ringkv_wire"], &[]),
    ("client", "ringkv", &["ringkv_wire", "ringkv_net", "ringkv_session"], &["ringkv_testing"]),
    (
        "server/testing",
        "ringkv_testing",
        &["ringkv_wire", "ringkv_admin", "ringkv_pki", "ringkv", "kvnode"],
        &["ringkv_net"],
    ),
    (
        "client/backup",
        "ringkv_backup",
        &["ringkv_wire", "ringkv_session", "ringkv_admin", "ringkv", "ringkv_files"],
        &[],
    ),
    (
        "server/proxy",
        "kvproxy",
        &["ringkv_wire", "ringkv_net", "ringkv_core", "ringkv_process", "ringkv_pki", "ringkv_session", "ringkv"],
        &["ringkv_testing", "ringkv_testbed"],
    ),
];
/// The tools and benchmarks that no product may import.
const DEVELOPER_CRATES: [&str; 2] = ["kvsim", "kvbench"];

/// A ban on naming certain Rust paths outside tests.
struct ImportBan {
    /// Directories in which the ban applies. The empty string means the whole repository.
    folders: &'static [&'static str],
    /// Exempt file path prefixes. The prefix `a/b` covers both `a/b.rs` and the directory `a/b`.
    except: &'static [&'static str],
    /// The banned Rust paths. Items inside them are banned too.
    banned: &'static [&'static str],
    reason: &'static str,
}

impl ImportBan {
    fn applies_to(&self, path: &str) -> bool {
        let is_exempt = self.except.iter().any(|prefix| path.starts_with(prefix));
        !is_exempt && self.folders.iter().any(|folder| is_in(path, folder))
    }
}

const SANS_IO_CRATES: &[&str] = &["wire", "storage", "server/core", "server/shard", "client/session"];
const IO_DIRS: &[&str] = &["storage/src/disk", "storage/db"];

const IMPORT_BANS: [ImportBan; 9] = [
    ImportBan {
        folders: &[""],
        except: &["server/node/src/host/glommio"],
        banned: &["glommio"],
        reason: "only server/node/src/host/glommio may use glommio",
    },
    // The examples are applications, so they may use a runtime.
    ImportBan {
        folders: SANS_IO_CRATES,
        except: &["storage/db/examples"],
        banned: &["tokio"],
        reason: "this crate must not depend on an async runtime",
    },
    ImportBan {
        folders: &["wire", "server/core", "client/session", "server/shard"],
        except: &[],
        banned: &[
            "std::fs",
            "std::thread",
            "std::process",
            "std::net::TcpStream",
            "std::net::TcpListener",
            "std::net::UdpSocket",
        ],
        reason: "this crate must not perform I/O or start threads or processes",
    },
    ImportBan {
        folders: &["storage"],
        except: IO_DIRS,
        banned: &["std::fs", "std::thread", "std::net", "io_uring", "rustix", "libc"],
        reason: "the storage engine must perform all I/O through the `Disk` trait",
    },
    ImportBan {
        folders: &["storage"],
        // The files in `util` map anonymous memory only. The journal of the embedded database is a mapped file.
        except: &[
            "storage/src/disk",
            "storage/src/util/pages.rs",
            "storage/src/util/page_pool.rs",
            "storage/db/src/journal",
        ],
        banned: &["memmap2"],
        reason: "only the disk backends and the journal may map files",
    },
    ImportBan {
        folders: SANS_IO_CRATES,
        except: IO_DIRS,
        banned: &["std::time::Instant", "std::time::SystemTime", "rand::rng", "rand::random", "rand::thread_rng"],
        reason: "pass time and randomness as arguments, to keep this code deterministic",
    },
    ImportBan {
        folders: &["client/admin/src"],
        except: &[
            "client/admin/src/admin",
            "client/admin/src/builder",
            "client/admin/src/doctor.rs",
            "client/admin/src/lib",
            "client/admin/src/restart/lease",
            "client/admin/src/restart/run",
            "client/admin/src/survey",
            "client/admin/src/wait",
        ],
        banned: &["tokio", "ringkv_net", "std::time::Instant", "std::time::SystemTime"],
        reason: "the rules of health, can-stop and the doctor must be pure functions of a survey",
    },
    ImportBan {
        folders: &["client", "server/proxy", "tools", "benches"],
        except: &[],
        banned: &["io_uring"],
        reason: "only storage and the node may use io_uring",
    },
    ImportBan {
        folders: &["server/shard/src"],
        except: &[
            "server/shard/src/store/consensus/",
            "server/shard/src/store/consensus.rs",
            "server/shard/src/observer.rs",
        ],
        // The short forms occur after `use ringkv_core::raft;`.
        banned: &["ringkv_core::raft::Raft", "ringkv_core::raft::Input", "raft::Raft", "raft::Input"],
        reason: "only store/consensus and observer.rs may use Raft directly; call a function of store/consensus",
    },
];

pub fn check(tree: &Tree) -> Vec<Finding> {
    let reachable = reachable_files(tree);
    let mut findings = Vec::new();
    for file in tree.rust_files() {
        let test = reachable.get(&file.path).copied().unwrap_or(false);
        check_file(file, test, &mut findings);
    }
    for file in tree.files.iter().filter(|file| file.path.ends_with("Cargo.toml")) {
        check_manifest(file, &mut findings);
    }
    findings
}

fn check_file(file: &File, test_file: bool, findings: &mut Vec<Finding>) {
    let tests = test_ranges(file);
    // Cargo builds examples with the dev-dependencies.
    let is_example = file.path.contains("/examples/");
    let bans: Vec<&ImportBan> = IMPORT_BANS.iter().filter(|ban| ban.applies_to(&file.path)).collect();
    for path_ref in paths(&file.code) {
        let test = test_file || tests.iter().any(|range| range.contains(&path_ref.offset));
        let first = path_ref.path.split(':').next().unwrap_or_default();
        let mut report = |message| {
            // The path may refer to a local module of the same name. This search is too slow to run for every path.
            if !file.code.contains(&format!("mod {first}")) {
                findings.push(Finding::new(file, path_ref.offset, message));
            }
        };
        if !may_import(&file.path, first, test || is_example) {
            report(format!("`{first}` must not be imported here; see ARCHITECTURE.md"));
        }
        for ban in bans.iter().filter(|_| !test) {
            if let Some(path) = ban.banned.iter().find(|path| path_ref.is_under(path)) {
                report(format!("`{path}`: {}", ban.reason));
            }
        }
    }
}

/// Checks the dependencies in a Cargo manifest against [`CRATES`], and that only `server/node` depends on glommio.
fn check_manifest(file: &File, findings: &mut Vec<Finding>) {
    let mut section = "";
    for line in file.text.lines() {
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']');
            continue;
        }
        let test = section.starts_with("dev-dependencies");
        if !test && !section.starts_with("dependencies") && !section.starts_with("target.") {
            continue;
        }
        let name = line.split(['.', ' ', '=']).next().unwrap_or_default().replace('-', "_");
        if !may_import(&file.path, &name, test) {
            let message = format!("this crate must not depend on `{name}`; see ARCHITECTURE.md");
            findings.push(Finding::for_file(&file.path, message));
        }
        if name == "glommio" && !is_in(&file.path, "server/node") {
            findings.push(Finding::for_file(&file.path, "only server/node may depend on glommio"));
        }
    }
}

/// Returns whether the file at `path` may use the crate `name`. Tools and benchmarks may use every crate except
/// `kvnode`, and `ringkv_testing` only in tests.
fn may_import(path: &str, name: &str, test: bool) -> bool {
    let is_restricted = DEVELOPER_CRATES.contains(&name) || CRATES.iter().any(|(_, product, ..)| *product == name);
    if !is_restricted {
        return true;
    }
    // `client/session` is inside `client`, so use the longest matching directory.
    let owner = CRATES.iter().filter(|(folder, ..)| is_in(path, folder)).max_by_key(|(folder, ..)| folder.len());
    match owner {
        Some((_, own, allowed, in_tests)) => {
            *own == name || allowed.contains(&name) || (test && in_tests.contains(&name))
        }
        None => name != "kvnode" && (test || name != "ringkv_testing"),
    }
}

fn is_in(path: &str, folder: &str) -> bool {
    folder.is_empty() || path.strip_prefix(folder).is_some_and(|rest| rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_findings(path: &str, text: &str) -> usize {
        check(&Tree::from_files(&[(path, text)])).len()
    }

    #[test]
    fn canary_workspace_crate_imports() {
        assert_eq!(count_findings("wire/src/lib.rs", "use ringkv_storage::Wal;"), 1);
        assert_eq!(count_findings("wire/src/lib.rs", "fn f() { ringkv_core::raft::x() }"), 1);
        assert_eq!(count_findings("client/session/src/lib.rs", "use ringkv::Client;"), 1);
        assert_eq!(count_findings("client/src/lib.rs", "use {ringkv_session::S, ringkv_shard::T};"), 1);
        assert_eq!(count_findings("tools/kvctl/src/main.rs", "use kvnode::Config;"), 1);
        assert_eq!(count_findings("server/node/src/main.rs", "use ringkv_db::Db;"), 1);
        assert_eq!(count_findings("storage/src/lib.rs", "use ringkv_wire::ids;"), 0);
        assert_eq!(count_findings("server/node/src/main.rs", "use ringkv::Client;"), 1);
        assert_eq!(count_findings("server/node/src/main.rs", "#[cfg(test)]\nmod tests { use ringkv::Client; }"), 0);
    }

    #[test]
    fn canary_proxy_backup_and_benchmark_imports() {
        assert_eq!(count_findings("server/proxy/src/lib.rs", "use {ringkv::Client, ringkv_process::log};"), 0);
        assert_eq!(count_findings("server/proxy/src/lib.rs", "use {ringkv_shard::store, io_uring::IoUring};"), 2);
        assert_eq!(count_findings("client/backup/src/lib.rs", "use {ringkv::Client, ringkv_admin::Admin};"), 0);
        assert_eq!(count_findings("client/backup/src/lib.rs", "use {ringkv_process::errln, kvproxy::Proxy};"), 2);
        assert_eq!(count_findings("client/src/lib.rs", "use {ringkv_backup::create, kvbench::load};"), 2);
        assert_eq!(count_findings("benches/kvbench/src/main.rs", "use {kvbench::load, ringkv_process::log};"), 0);
    }

    #[test]
    fn canary_test_cluster_outside_tests() {
        let import = "use ringkv_testing::TestCluster;";
        assert_eq!(count_findings("client/src/lib.rs", import), 1);
        assert_eq!(count_findings("tools/kvctl/src/main.rs", import), 1);
        assert_eq!(count_findings("client/examples/cart.rs", import), 0);
        assert_eq!(count_findings("client/Cargo.toml", "[dependencies]\nringkv-testing.workspace = true"), 1);
        assert_eq!(count_findings("client/Cargo.toml", "[dev-dependencies]\nringkv-testing.workspace = true"), 0);
        assert_eq!(count_findings("server/testing/src/lib.rs", "use {kvnode::boot, ringkv_shard::store};"), 1);
    }

    #[test]
    fn canary_runtime_and_io_imports() {
        assert_eq!(count_findings("server/node/src/main.rs", "use glommio::LocalExecutor;"), 1);
        assert_eq!(count_findings("server/node/src/host/glommio/net.rs", "use glommio::LocalExecutor;"), 0);
        assert_eq!(count_findings("server/node/src/host.rs", "pub mod glommio;\nuse glommio::GlommioHost;"), 0);
        assert_eq!(count_findings("server/shard/src/store.rs", "fn f() { tokio::spawn(async {}); }"), 1);
        assert_eq!(count_findings("server/core/src/raft.rs", "use std::{collections::BTreeMap, time::Instant};"), 1);
        assert_eq!(count_findings("storage/src/wal.rs", "use std::fs;"), 1);
        assert_eq!(count_findings("storage/src/disk/posix.rs", "use std::fs;"), 0);
        assert_eq!(count_findings("storage/src/wal.rs", "#[cfg(test)]\nmod tests { use std::fs; }"), 0);
    }

    #[test]
    fn canary_raft_outside_consensus() {
        let in_shard = |path: &str, text: &str| count_findings(&format!("server/shard/{path}"), text);
        let both = "use ringkv_core::raft::{Input, Raft, Role};";
        assert_eq!(in_shard("src/store.rs", both), 2);
        assert_eq!(in_shard("src/store.rs", "use ringkv_core::raft;\nfn f(raft: &raft::Raft) {}"), 1);
        assert_eq!(in_shard("src/store/net/peers.rs", "fn f() { g(ringkv_core::raft::Input::Tick) }"), 1);
        assert_eq!(in_shard("src/store.rs", "use ringkv_core::raft::{RaftCounters, Role};"), 0);
        for path in ["src/store/consensus.rs", "src/store/consensus/read.rs", "src/observer.rs", "tests/store.rs"] {
            assert_eq!(in_shard(path, both), 0, "{path}");
        }
    }

    #[test]
    fn canary_manifests() {
        assert_eq!(count_findings("wire/Cargo.toml", "[dependencies]\nringkv-storage.workspace = true"), 1);
        assert_eq!(count_findings("client/Cargo.toml", "[dev-dependencies]\nringkv-shard = { path = \"x\" }"), 1);
        assert_eq!(
            count_findings("tools/kvsim/Cargo.toml", "[dependencies]\nglommio = \"1\"\nringkv-shard.workspace = true"),
            1
        );
    }
}
