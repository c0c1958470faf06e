//! Tests on unusual machines: many or isolated CPUs, a kernel that is short of resources, btrfs and large sectors.

use super::harness::{IO_BACKENDS, Node, NodeEnv};
use ringkv_testbed::{LoopDisk, can_run, http_get, or_skip, skip, wait_until};
use std::process::Command;

fn start(env: &NodeEnv, wrapper: &str, args: &[&str]) -> Node {
    spawn(env, wrapper, args).wait_ready(env)
}

/// Spawns a node with small WAL segments. `wrapper` is a command line that executes its last arguments in place.
fn spawn(env: &NodeEnv, wrapper: &str, args: &[&str]) -> Node {
    let file = env.data_dir().with_file_name("node.toml");
    std::fs::write(&file, "[store]\nsegment_mib = 4\n").unwrap();
    let args = [args, &["--config", file.to_str().unwrap()]].concat();
    Node::spawn_in_shell(env, &format!(r#"exec {wrapper} "$0" "$@""#), &args)
}

fn assert_no_store_failed(node: Node) {
    let log = node.terminate();
    assert!(!log.contains("ERROR") && !log.contains("uses epoll"), "{log}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn node_with_64_cores_uses_io_uring_within_the_default_locked_memory() {
    let Some(()) = or_skip("io_uring", kvnode::boot::probe::probe_uring()) else { return };
    // Root may lock any amount of memory, unless it gives up that capability.
    let unprivileged = if rustix::process::geteuid().is_root() { "setpriv --bounding-set -ipc_lock" } else { "" };
    let wrapper = format!("prlimit --memlock={} {unprivileged}", 8 << 20);
    let env = NodeEnv::new(64);
    // With this backend, the node exits if one core cannot have io_uring.
    let mut node = spawn(&env, &wrapper, &["--cores", "64", "--io-backend", "glommio"]);
    let mut wait_while_running = |what, is_done: &dyn Fn(&Node) -> bool| {
        wait_until(what, || node.check_running().map(|()| is_done(&node)).unwrap());
    };
    wait_while_running("the limit applies", &|node| node.log().contains("locked memory 8192 KiB"));
    // From then on, the node answers only once it has started its last core.
    wait_while_running("all cores run", &|_| http_get(env.address(), "/livez").is_ok());
}

/// A process does not inherit a CPU of `isolcpus` in its affinity mask, but may pin a thread to it.
#[test]
fn listed_cpu_outside_the_inherited_affinity_mask_is_used() {
    let [inherited, isolated, ..] = kvnode::sys::affinity::allowed_cpus()[..] else { return skip("needs 2 CPUs") };
    let args = ["--pin", "auto", "--cores", &format!("{isolated},")];
    let env = NodeEnv::new(1);
    let node = start(&env, &format!("taskset -c {inherited}"), &args);
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let mut statuses = threads.flat_map(|thread| std::fs::read_to_string(thread.unwrap().path().join("status")));
    let core = statuses.find(|status| status.starts_with("Name:\tcore-0\n")).unwrap();
    assert!(core.contains(&format!("Cpus_allowed_list:\t{isolated}\n")), "{core}");
    Node::spawn(&NodeEnv::new(1), &["--pin", "1023"]).assert_exits(2, "CPU 1023");
}

#[test]
fn transient_errors_of_system_calls_fail_no_store() {
    if !can_run("strace", Command::new("strace").args(["-o", "/dev/null", "true"])) {
        return;
    }
    let calls = "pwrite64,fdatasync,fsync,fallocate,io_uring_enter";
    for io_backend in IO_BACKENDS {
        let env = NodeEnv::new(1);
        let strace = format!("strace -Dfqqo/dev/null --inject={calls}:error=EAGAIN:when=1+2");
        let node = start(&env, &strace, &["--io-backend", io_backend]);
        let client = env.client();
        for n in 0..4 {
            client.put(vec![n], "value").wait().unwrap();
        }
        assert!(!node.log().contains("Resource temporarily unavailable"), "{}", node.log());
        assert_no_store_failed(node);
    }
}

#[test]
fn node_reads_and_deletes_on_a_btrfs_that_another_program_has_filled() {
    for io_backend in IO_BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let Some(disk) = LoopDisk::mount(dir.path(), "mkfs.btrfs -q", 192, 512) else { return };
        let env = NodeEnv::new(1);
        env.place_data_in(disk.path());
        let node = start(&env, "", &["--io-backend", io_backend]);
        let client = env.client();
        for n in 0..4 {
            client.put(vec![n], "value").wait().unwrap();
        }
        disk.fill();
        for n in 0..4 {
            assert!(client.get(vec![n]).wait().unwrap().is_some());
            client.delete(vec![n]).wait().unwrap();
        }
        assert!(!node.log().contains("stopped serving"), "{}", node.log());
    }
}

#[test]
fn node_restarts_on_a_disk_with_sectors_of_32_kib_and_blocks_of_64_kib() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = LoopDisk::mount(dir.path(), "mkfs.xfs -q -b size=64k -s size=32k", 512, 32 << 10) else { return };
    let env = NodeEnv::new(1);
    env.place_data_in(disk.path());
    for (run, io_backend) in IO_BACKENDS.into_iter().enumerate() {
        let node = start(&env, "", &["--io-backend", io_backend]);
        let client = env.client();
        assert_eq!(client.get("key").wait().unwrap().is_some(), run > 0);
        client.put("key", "value").wait().unwrap();
        assert_no_store_failed(node);
    }
}
