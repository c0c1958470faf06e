//! Detection of a file or directory that was deleted, renamed or replaced while it was in use.
//!
//! Writes and syncs of an unlinked file succeed, but no recovery will find them. The check therefore compares the inode
//! at the file's path with the inode of its descriptor.

use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::Errno;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

/// Returns whether `path` is gone, or leads to another file than `file`. Without `file`, any file will do.
///
/// The call makes two system calls, which normally need no I/O. An error that proves nothing counts as `false`.
pub fn is_displaced(path: &Path, file: Option<&File>) -> bool {
    match (inode(CWD, path, AtFlags::empty()), file) {
        (Err(error), _) => matches!(error, Errno::NOENT | Errno::NOTDIR),
        (Ok(found), Some(file)) => {
            inode(file.as_fd(), Path::new(""), AtFlags::EMPTY_PATH).is_ok_and(|own| own != found)
        }
        (Ok(_), None) => false,
    }
}

/// Returns the device and the inode number.
fn inode(dir: BorrowedFd<'_>, path: &Path, flags: AtFlags) -> Result<(u64, u64), Errno> {
    // Only the number is requested. After a query of the timestamps, Linux 6.13 and later update the inode at the next
    // write, which slows down a durable write.
    match rustix::fs::statx(dir, path, flags | AtFlags::STATX_DONT_SYNC, StatxFlags::INO) {
        Ok(stat) => Ok((rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino)),
        // Old kernels and some seccomp filters lack `statx`.
        Err(Errno::NOSYS) => rustix::fs::statat(dir, path, flags).map(|stat| (stat.st_dev, stat.st_ino)),
        Err(error) => Err(error),
    }
}
