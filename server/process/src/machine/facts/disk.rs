//! The facts about the file system of a data directory.

use ringkv_wire::store_status::host::Disk;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

/// The number of timed syncs, and the time after which a slow disk gets no further one.
const FSYNC_SAMPLES: usize = 15;
const FSYNC_TIME_MAX: Duration = Duration::from_secs(1);

/// The names of file systems by their magic numbers, from statfs(2).
const FILE_SYSTEMS: [(u32, &str); 16] = [
    (0x0000_ef53, "ext4"),
    (0x5846_5342, "xfs"),
    (0x9123_683e, "btrfs"),
    (0x2fc1_2fc1, "zfs"),
    (0xca45_1a4e, "bcachefs"),
    (0xf2f5_2010, "f2fs"),
    (0x0102_1994, "tmpfs"),
    (0x8584_58f6, "ramfs"),
    (0x794c_7630, "overlay"),
    (0x6573_5546, "fuse"),
    (0x0000_6969, "nfs"),
    (0x0000_517b, "smb"),
    (0xfe53_4d42, "smb"),
    (0xff53_4d42, "smb"),
    (0x0102_1997, "9p"),
    (0x00c3_6400, "ceph"),
];

pub(super) fn collect(dir: &Path, direct_io: bool) -> Disk {
    let mut disk = Disk { path: dir.display().to_string(), direct_io, ..Disk::default() };
    if let Ok(stats) = rustix::fs::statfs(dir) {
        let magic = stats.f_type as u32;
        let known = FILE_SYSTEMS.iter().find(|(known, _)| *known == magic);
        disk.file_system = Some(known.map_or_else(|| format!("{magic:#x}"), |(_, name)| (*name).to_owned()));
    }
    match rustix::fs::statvfs(dir) {
        Ok(stats) => {
            let bytes = |blocks: u64| (stats.f_blocks > 0).then(|| blocks.saturating_mul(stats.f_frsize));
            disk.total_bytes = bytes(stats.f_blocks);
            disk.free_bytes = bytes(stats.f_bavail);
            disk.free_inodes = (stats.f_files > 0).then_some(stats.f_favail);
        }
        Err(error) => disk.error = Some(error.to_string()),
    }
    disk
}

/// Sets [`Disk::fsync_us`], or else [`Disk::error`], by syncing a temporary file of 4 KiB in `dir` for up to 1 s.
pub fn measure_fsync(disk: &mut Disk, dir: &Path) {
    match median_fsync_time(dir) {
        Ok(time) => disk.fsync_us = Some(time.as_micros() as u64),
        Err(error) => disk.error = Some(error.to_string()),
    }
}

fn median_fsync_time(dir: &Path) -> io::Result<Duration> {
    // Processes in different containers may have the same ID, so the name also has the time.
    let path = dir.join(format!(".probe-{}-{}", std::process::id(), super::wall_ms()));
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
    // Without a name, the file cannot outlive a process that is killed.
    std::fs::remove_file(&path)?;
    let write = |byte: usize| {
        let start = Instant::now();
        file.write_all_at(&[byte as u8; 4096], 0)?;
        file.sync_data().map(|()| start.elapsed())
    };
    // The first write allocates the block. The later ones overwrite it, as in a preallocated WAL segment.
    write(0)?;
    let start = Instant::now();
    let mut times = vec![write(1)?];
    while times.len() < FSYNC_SAMPLES && start.elapsed() < FSYNC_TIME_MAX {
        times.push(write(times.len() + 1)?);
    }
    times.sort_unstable();
    Ok(times[(times.len() - 1) / 2])
}
