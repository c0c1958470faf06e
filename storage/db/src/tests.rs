//! Tests of the embedded database that need access to internals.

mod cache;
mod files;
mod full_compaction;
mod journal;
mod order;
mod subcompaction;
mod trees;

use crate::background::Job;
use crate::{Db, Error, Tree};
use std::pin::Pin;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use tempfile::TempDir;

/// Opens a database with small memtables that fill quickly.
fn open(dir: &TempDir) -> Db {
    Db::builder().memtable_bytes(1 << 20).cache_bytes(1 << 20).direct_io(true).open(dir.path()).expect("opened")
}

/// Returns a new database of [`open`], with its directory and its tree `t`.
fn new_db() -> (TempDir, Db, Tree) {
    let dir = tempfile::tempdir().expect("temp dir");
    let db = open(&dir);
    let tree = db.tree("t").expect("open tree");
    (dir, db, tree)
}

/// A waker that signals when it is woken, and then blocks the waking thread until it is released.
struct StallingWaker(Sender<()>, Mutex<Receiver<()>>);

impl Wake for StallingWaker {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(());
        let _ = self.1.lock().expect("no panic").recv();
    }
}

/// Blocks the background thread until the returned sender is dropped.
pub(crate) fn stall(db: &Db) -> Sender<()> {
    let (stalls, stalled) = channel();
    let (resume, resume_rx) = channel();
    let waker = Waker::from(Arc::new(StallingWaker(stalls, Mutex::new(resume_rx))));
    let mut response = db.core().job_sender.request(Job::WaitForFlush);
    // If the reply arrived before the waker was registered, nothing is stalled, so try again.
    if Pin::new(&mut response).poll(&mut Context::from_waker(&waker)).is_ready() {
        // A reply that races with the poll may still have woken the waker.
        drop(resume);
        return stall(db);
    }
    drop(waker);
    stalled.recv().expect("the background thread replies");
    resume
}

/// After the background thread exits, calls that need it fail instead of blocking, and data stays readable.
#[test]
fn writes_fail_after_the_background_thread_exits() {
    let (dir, db, tree) = new_db();
    db.core().job_sender.send(Job::Stop);
    let mut written = 0u32;
    let error = loop {
        match tree.put(&written.to_be_bytes(), &[7; 1000]) {
            Ok(()) => written += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::BackgroundFailed { .. }), "{error}");
    for result in [db.flush(), db.compact(), db.checkpoint(dir.path().join("copy"))] {
        std::assert_matches!(result, Err(Error::BackgroundFailed { .. }));
    }
    assert!(written > 500, "writes failed before memory was full");
    assert_eq!(tree.range(..).count(), written as usize);
    drop((tree, db));
    assert_eq!(open(&dir).tree("t").expect("open tree").range(..).count(), written as usize);
}
