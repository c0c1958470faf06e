//! The check that a running node still has its data directory. Each store checks its own files.

use crate::data_dir::{DirError, DirLock, read_identity};
use crate::error::Exclusion;
use ringkv_shard::data_dir::{IDENTITY_FILE, LOCK_FILE};
use ringkv_storage::disk::displaced::is_displaced;
use ringkv_wire::ids::Incarnation;
use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Watches a data directory, its lock file and its identity file. It runs on the thread that writes the identity file.
#[derive(Clone, Debug)]
pub struct Watch {
    pub(super) dir: PathBuf,
    /// The file whose lock keeps other processes out. They would get in if its name were gone.
    pub(super) lock: Rc<DirLock>,
    /// The incarnation in the identity file.
    pub(super) incarnation: Rc<Cell<Incarnation>>,
}

impl Watch {
    /// Waits until a check fails, and returns [`Exclusion::Displaced`]. Cancel-safe.
    pub async fn displaced(&self) -> Exclusion {
        let mut verified = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Some(path) = self.find_displaced(&mut verified) {
                return Exclusion::Displaced(path);
            }
        }
    }

    /// `verified` has the contents of the identity file that were last found intact, which need no parsing.
    fn find_displaced(&self, verified: &mut Option<(Vec<u8>, Incarnation)>) -> Option<PathBuf> {
        let lock = self.dir.join(LOCK_FILE);
        if is_displaced(&lock, Some(&self.lock.0)) {
            return Some(if is_displaced(&self.dir, None) { self.dir.clone() } else { lock });
        }
        let current = std::fs::read(self.dir.join(IDENTITY_FILE)).ok().map(|bytes| (bytes, self.incarnation.get()));
        if current.is_some() && current == *verified {
            return None;
        }
        let is_intact = match read_identity(&self.dir) {
            Ok(found) => {
                *verified = current;
                found.is_some_and(|found| found.incarnation == self.incarnation.get())
            }
            // A lack of file descriptors, for example, says nothing about the file.
            Err(error) => matches!(error, DirError::Io { .. }),
        };
        (!is_intact).then(|| self.dir.join(IDENTITY_FILE))
    }
}
