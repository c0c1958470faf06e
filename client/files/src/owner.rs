//! Lets a thread of root write as the owner of a directory.
//!
//! On Linux, each thread has its own user and capabilities. Changing those is safer than changing the owner of a new
//! file: the kernel then checks every write against the rights of the user who could have planted a symbolic link.

use rustix::fd::OwnedFd;
use rustix::fs::{CWD, FileType, Mode, OFlags, Stat, fstat, openat};
use rustix::io::Errno;
use rustix::process::{Gid, Uid, getegid, geteuid};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};
use rustix::thread::{set_thread_res_gid, set_thread_res_uid};
use std::io::{self, ErrorKind};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

/// The capabilities that override the permissions and the owners of files. Root keeps the one to read any file.
const WRITE_CAPABILITIES: CapabilitySet =
    CapabilitySet::DAC_OVERRIDE.union(CapabilitySet::FOWNER).union(CapabilitySet::CHOWN).union(CapabilitySet::FSETID);

/// The result of [`act_as_owner`]. Dropping it makes the thread root again.
#[derive(Debug)]
#[must_use = "the thread acts as the owner only while this value exists"]
pub struct ActingAsOwner {
    /// The group and the capabilities to return to, if the thread has changed them.
    before: Option<(Gid, CapabilitySets)>,
    /// The value must stay on its thread.
    _thread: PhantomData<*const ()>,
}

/// Makes the calling thread write as the user and the group of `path`, or of its nearest parent that exists. Threads
/// that it starts meanwhile do so for good.
///
/// Nothing changes unless the caller is root and `path` belongs to another user.
///
/// # Errors
/// Fails if root would follow a symbolic link of one user to a place of another, would enter a user's directory in a
/// shared one such as `/tmp`, or cannot change its user.
pub fn act_as_owner(path: &Path) -> io::Result<ActingAsOwner> {
    let mut acting = ActingAsOwner { before: None, _thread: PhantomData };
    if !geteuid().is_root() {
        return Ok(acting);
    }
    let before = capabilities(None)?;
    // Without this capability, root writes only where any other user of its groups could.
    if !before.effective.contains(CapabilitySet::DAC_OVERRIDE) {
        return Ok(acting);
    }
    let place = inspect(path)?;
    if place.st_uid == 0 {
        return Ok(acting);
    }
    acting.before = Some((getegid(), before));
    let changed = set_thread_res_gid(None, Gid::from_raw(place.st_gid), None)
        .and_then(|()| set_thread_res_uid(None, Uid::from_raw(place.st_uid), None))
        .and_then(|()| {
            set_capabilities(None, CapabilitySets { effective: before.effective - WRITE_CAPABILITIES, ..before })
        });
    match changed {
        // The owner does not exist in this user namespace, so root has no privilege over its files.
        Ok(()) | Err(Errno::INVAL) => Ok(acting),
        Err(error) => Err(denied(format!(
            "root cannot write to {} as its owner, user {}: {error}; run the command as that user",
            path.display(),
            place.st_uid
        ))),
    }
}

impl Drop for ActingAsOwner {
    fn drop(&mut self) {
        if let Some((group, capabilities)) = self.before {
            // The saved user ID is still root's. After a failure, the thread would only have fewer rights.
            let _ = set_thread_res_uid(None, Uid::ROOT, None);
            let _ = set_capabilities(None, capabilities);
            let _ = set_thread_res_gid(None, group, None);
        }
    }
}

/// Returns the existing `path` without symbolic links. Root gets the errors of [`act_as_owner`] for a planted link.
pub(crate) fn resolve(path: &Path) -> io::Result<PathBuf> {
    let resolved = path.canonicalize()?;
    if geteuid().is_root() {
        let inspected = inspect(path)?;
        let found = rustix::fs::lstat(&resolved)?;
        if (found.st_dev, found.st_ino) != (inspected.st_dev, inspected.st_ino) {
            return Err(just_replaced());
        }
    }
    Ok(resolved)
}

/// Returns the status of `path` or of its nearest parent that exists, unless a link of another user leads there.
///
/// Each step opens a name in the previous directory, so nobody can hide a link by swapping it during the walk.
fn inspect(path: &Path) -> io::Result<Stat> {
    let mut place = open_entry(CWD, Path::new("."), OFlags::empty())?;
    let mut walked = PathBuf::new();
    let mut links = Vec::new();
    for name in path.components() {
        walked.push(name);
        let Ok(mut entry) = open_entry(&place, name.as_ref(), OFlags::NOFOLLOW) else { break };
        let status = fstat(&entry)?;
        if FileType::from_raw_mode(status.st_mode) == FileType::Directory {
            refuse_planted(&walked, status.st_uid, &fstat(&place)?)?;
        }
        if FileType::from_raw_mode(status.st_mode) == FileType::Symlink {
            links.push((walked.clone(), status.st_uid));
            let Ok(target) = open_entry(&place, name.as_ref(), OFlags::empty()) else { break };
            entry = target;
        }
        place = entry;
    }
    let status = fstat(&place)?;
    match links.into_iter().find(|&(_, user)| user != 0 && user != status.st_uid) {
        None => Ok(status),
        Some((link, user)) => Err(denied(format!(
            "{} is a symbolic link of user {user} to a place of user {}, so root does not write through it; give the \
             real path if you trust the link",
            link.display(),
            status.st_uid
        ))),
    }
}

/// Refuses the entry `path` of `owner` if that is another user, and `parent` is a shared directory such as `/tmp`.
///
/// Anybody can take a name there in advance, in order to receive what is written to it.
pub(crate) fn refuse_planted(path: &Path, owner: u32, parent: &Stat) -> io::Result<()> {
    let is_shared = Mode::from_raw_mode(parent.st_mode).contains(Mode::SVTX | Mode::WOTH);
    if !is_shared || [0, geteuid().as_raw(), parent.st_uid].contains(&owner) {
        return Ok(());
    }
    Err(denied(format!(
        "{} belongs to user {owner}, but lies in a shared directory, where anybody could have planted it; choose \
         another path, or run the command as that user",
        path.display()
    )))
}

fn open_entry(dir: impl rustix::fd::AsFd, name: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    openat(dir, name, OFlags::PATH | OFlags::CLOEXEC | flags, Mode::empty())
}

pub(crate) fn just_replaced() -> io::Error {
    io::Error::other("a file on the path has just been replaced; repeat the command")
}

fn denied(reason: String) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, reason)
}
