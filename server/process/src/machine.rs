//! The resources and limits of a node's machine. [`probe`] tests the kernel's features, and [`facts`] collects the
//! inputs of `kvctl doctor`.
//!
//! [`Machine`] is the memory that a process may use: the RAM, and the limits of its cgroup (v1 or v2) and their
//! ancestors. The file formats follow the kernel's `Documentation/admin-guide/cgroup-v2.rst` and
//! `cgroup-v1/memory.rst`.

pub mod facts;
pub mod probe;

use std::path::{Path, PathBuf};

/// The RAM that is assumed if `/proc/meminfo` cannot be read.
const FALLBACK_RAM_BYTES: u64 = 2 << 30;
/// A pool is low if less than 10% of it is available, and less than this many bytes.
const RESERVE_BYTES_MAX: u64 = 2 << 30;

/// The memory of the machine, as this process sees it.
#[derive(Clone, Debug)]
pub struct Machine {
    root: PathBuf,
    /// The process's memory cgroup and its ancestors.
    cgroups: Vec<PathBuf>,
    ram_bytes: u64,
}

impl Machine {
    /// Finds the RAM and the cgroups of this process. A file that cannot be read means that it sets no limit.
    pub fn detect() -> Machine {
        Machine::detect_in(Path::new("/"))
    }

    fn detect_in(root: &Path) -> Machine {
        let ram_bytes = field(&read(root, "proc/meminfo"), "MemTotal:").map_or(FALLBACK_RAM_BYTES, |kib| kib << 10);
        Machine { root: root.to_owned(), cgroups: cgroup_dirs(root).unwrap_or_default(), ram_bytes }
    }

    /// Returns the size of the RAM, in bytes.
    pub fn ram_bytes(&self) -> u64 {
        self.ram_bytes
    }

    /// Returns the least limit of the cgroup and its ancestors, in bytes, or `None` if none is below the RAM.
    pub fn cgroup_limit_bytes(&self) -> Option<u64> {
        // Version 1 also reports the limits of the ancestors that a container cannot see.
        let inherited =
            self.cgroups.first().and_then(|dir| field(&read(dir, "memory.stat"), "hierarchical_memory_limit"));
        let limits = self.cgroups.iter().filter_map(|dir| self.limit_of(dir)).chain(inherited);
        limits.filter(|&limit| limit < self.ram_bytes).min()
    }

    /// Returns the bytes that can still be allocated before the RAM or a cgroup runs low. The result is negative if one
    /// of them is low, and `None` if nothing is known. The page cache counts as available.
    pub fn spare_bytes(&self) -> Option<i64> {
        let spare = |available: i64, size: u64| available - (size / 10).min(RESERVE_BYTES_MAX) as i64;
        let of_cgroup = |dir: &PathBuf| {
            let limit = self.limit_of(dir)?;
            let used = number(dir, "memory.current").or_else(|| number(dir, "memory.usage_in_bytes"))?;
            let stat = read(dir, "memory.stat");
            let pages = |name| field(&stat, &format!("total_{name}")).or_else(|| field(&stat, name)).unwrap_or(0);
            let working_set = used.saturating_sub(pages("inactive_file") + pages("active_file"));
            Some(spare(limit as i64 - working_set as i64, limit))
        };
        let available_kib = field(&read(&self.root, "proc/meminfo"), "MemAvailable:");
        let of_ram = available_kib.map(|kib| spare((kib << 10) as i64, self.ram_bytes));
        self.cgroups.iter().filter_map(of_cgroup).chain(of_ram).min()
    }

    /// Returns the limit of one cgroup if it is below the RAM. The kernel throttles a process at `memory.high`.
    fn limit_of(&self, dir: &Path) -> Option<u64> {
        let limits = ["memory.max", "memory.high", "memory.limit_in_bytes"].into_iter();
        limits.filter_map(|name| number(dir, name)).filter(|&limit| limit < self.ram_bytes).min()
    }
}

fn read(dir: &Path, name: &str) -> String {
    std::fs::read_to_string(dir.join(name)).unwrap_or_default()
}

fn number(dir: &Path, name: &str) -> Option<u64> {
    read(dir, name).trim().parse().ok()
}

/// Returns the number after `name` in a text with one name and one number per line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines()
        .map(str::split_whitespace)
        .find_map(|mut words| (words.next()? == name).then(|| words.next()?.parse().ok())?)
}

/// Returns the directory of the process's memory cgroup, and those of its visible ancestors.
fn cgroup_dirs(root: &Path) -> Option<Vec<PathBuf>> {
    let groups = read(root, "proc/self/cgroup");
    let mounts = read(root, "proc/self/mountinfo");
    let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
    let mut groups = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let v1 = groups.clone().find(|(controllers, _)| has_memory(controllers));
    let (_, path) = v1.or_else(|| groups.find(|(controllers, _)| controllers.is_empty()))?;
    mounts.lines().rev().find_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mount: Vec<_> = mount.split(' ').collect();
        let file_system: Vec<_> = file_system.split(' ').collect();
        let matches = match file_system[..] {
            ["cgroup", _, options] => v1.is_some() && has_memory(options),
            ["cgroup2", ..] => v1.is_none(),
            _ => false,
        };
        // A container's mount shows only the part of the hierarchy below the mount's root.
        let below = Path::new(path).strip_prefix(mount.get(3).filter(|_| matches)?).ok()?;
        let top = root.join(mount.get(4)?.trim_start_matches('/'));
        Some(below.ancestors().map(|ancestor| top.join(ancestor)).collect())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the cgroup limit and the spare memory, in MiB, of a machine with 10,240 MiB of RAM and these files.
    fn detect(files: &[(&str, String)]) -> (Option<u64>, Option<i64>) {
        let root = tempfile::tempdir().unwrap();
        let meminfo = ("proc/meminfo", "MemTotal: 10485760 kB\nMemAvailable: 5242880 kB\n".to_owned());
        for (path, text) in [meminfo].iter().chain(files) {
            std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(path), text).unwrap();
        }
        let machine = Machine::detect_in(root.path());
        (machine.cgroup_limit_bytes().map(|bytes| bytes / MIB), machine.spare_bytes().map(|bytes| bytes >> 20))
    }

    #[test]
    fn without_cgroups_only_the_ram_counts() {
        assert_eq!(detect(&[]), (None, Some(4096)));
        assert_eq!(detect(&[("proc/meminfo", "garbage".into()), ("proc/self/cgroup", ":::".into())]), (None, None));
    }

    #[test]
    fn version_2_takes_the_least_limit_of_all_ancestors() {
        let files = [
            ("proc/self/cgroup", "0::/pod/app\n".to_owned()),
            ("proc/self/mountinfo", "30 23 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw\n".to_owned()),
            ("sys/fs/cgroup/pod/app/memory.max", "max\n".to_owned()),
            ("sys/fs/cgroup/pod/app/memory.high", format!("{}\n", 2000 * MIB)),
            ("sys/fs/cgroup/pod/memory.max", format!("{}\n", 1000 * MIB)),
            ("sys/fs/cgroup/pod/memory.current", format!("{}\n", 990 * MIB)),
            ("sys/fs/cgroup/pod/memory.stat", format!("anon 1\ninactive_file {}\nactive_file 0\n", 40 * MIB)),
        ];
        assert_eq!(detect(&files), (Some(1000), Some(-50)));
    }

    #[test]
    fn version_1_in_a_container_uses_the_root_of_its_mount() {
        let mounts = "1 0 0:1 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                      2 0 0:2 /docker/a /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let stat = format!("inactive_file 0\nhierarchical_memory_limit {}\ntotal_inactive_file {MIB}\n", 400 * MIB);
        let files = [
            ("proc/self/cgroup", "5:cpu:/\n4:memory:/docker/a\n0::/\n".to_owned()),
            ("proc/self/mountinfo", mounts.to_owned()),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", format!("{}\n", 500 * MIB)),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", format!("{}\n", 101 * MIB)),
            ("sys/fs/cgroup/memory/memory.stat", stat),
        ];
        assert_eq!(detect(&files), (Some(400), Some(350)));
    }
}
