//! The link between long jobs and the runtime of their thread.
//!
//! A thread that also serves requests [installs](install) a [`Scheduler`]. It ends a job's time slice early, decides
//! when the job resumes, and learns what the thread is working on. Like tokio's coop budget it is thread-local, because
//! jobs yield deep inside iterators and writers. Without a scheduler, only the byte budget of a job applies.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll};

/// Shares one thread between requests and jobs.
pub trait Scheduler {
    /// Returns whether the running job should end its time slice now. Jobs ask after about every 32 records.
    fn should_yield(&self) -> bool;

    /// Polls a job's yield. The first poll must be pending, and each pending poll must lead to a wake-up.
    fn poll_yield(&self, cx: &mut Context<'_>, is_first_poll: bool) -> Poll<()> {
        yield_to_executor(cx, is_first_poll)
    }

    /// Notes that the thread turns to `activity`, and returns the previous one.
    fn enter(&self, activity: Activity) -> Activity {
        activity
    }
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<dyn Scheduler>>> = const { RefCell::new(None) };
}

/// Restores the thread's previous scheduler when it is dropped.
#[must_use = "the scheduler applies only while this guard exists"]
pub struct Installed(Option<Rc<dyn Scheduler>>);

impl Drop for Installed {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Makes `scheduler` that of the calling thread. The thread must then not block on a future that yields.
pub fn install(scheduler: Rc<dyn Scheduler>) -> Installed {
    Installed(CURRENT.replace(Some(scheduler)))
}

/// Returns `None` without a scheduler. That includes an exiting thread, whose destructors may still close a database.
fn with_current<T>(call: impl FnOnce(&dyn Scheduler) -> T) -> Option<T> {
    CURRENT.try_with(|current| current.borrow().as_ref().map(|scheduler| call(&**scheduler))).ok().flatten()
}

pub(super) fn should_yield() -> bool {
    with_current(|scheduler| scheduler.should_yield()).unwrap_or(false)
}

pub(super) fn poll_yield(cx: &mut Context<'_>, is_first_poll: bool) -> Poll<()> {
    with_current(|scheduler| scheduler.poll_yield(cx, is_first_poll))
        .unwrap_or_else(|| yield_to_executor(cx, is_first_poll))
}

fn yield_to_executor(cx: &mut Context<'_>, is_first_poll: bool) -> Poll<()> {
    if !is_first_poll {
        return Poll::Ready(());
    }
    cx.waker().wake_by_ref();
    Poll::Pending
}

macro_rules! activities {
    ($($(#[doc = $doc:literal])* $variant:ident: $name:literal,)*) => {
        /// What a store's thread is working on. It names the cause of a stall, and influences nothing.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Activity {
            $($(#[doc = $doc])* $variant,)*
        }

        impl Activity {
            /// The names in metrics and in the status reply, indexed by activity.
            pub const NAMES: &[&str] = &[$($name,)*];
        }
    };
}

activities! {
    /// Submitting and completing I/O, which includes TCP and TLS.
    Io: "io",
    /// Decoding messages, and serving reads.
    Input: "input",
    /// Handling WAL syncs and the results of tasks.
    Results: "results",
    /// Passing writes, timers and transactions to the Raft replicas.
    Writes: "writes",
    /// Running the eventual replicas.
    Eventual: "eventual",
    /// Carrying out Raft's effects, above all applying entries.
    Apply: "apply",
    /// Encoding and starting a WAL batch.
    WalWrite: "wal_write",
    /// Periodic work, and starting jobs.
    Housekeeping: "housekeeping",
    /// Building a status reply or the metrics.
    Status: "status",
    /// Preparing and recycling WAL segments.
    WalMaintenance: "wal_maintenance",
    /// Lookups that have missed the block cache.
    DiskRead: "disk_read",
    /// Reading a page of a scan.
    Scan: "scan",
    /// Sorting a memtable.
    Sort: "sort",
    /// Writing the records of a memtable.
    Flush: "flush",
    /// Freeing a flushed memtable.
    MemtableFree: "memtable_free",
    /// Picking a compaction.
    Picker: "picker",
    /// Merging tables.
    Compaction: "compaction",
    /// Building a table's filter.
    Filter: "filter",
    /// Encoding a table's index, and writing its end.
    TableFinish: "table_finish",
    /// Opening a new table.
    TableOpen: "table_open",
    /// Closing and deleting replaced tables.
    TableClose: "table_close",
    /// Editing the manifest, and installing the new version of a tree.
    Manifest: "manifest",
    /// Adding blocks to the cache in bulk.
    CacheFill: "cache_fill",
    /// Removing the blocks of replaced tables from the cache.
    CacheEvict: "cache_evict",
    /// Scrubbing a table.
    Scrub: "scrub",
    /// Hashing a replica for its comparison with the others.
    Verification: "verification",
    /// Reading or writing the tables of a snapshot transfer.
    Snapshot: "snapshot",
    /// Any other task, and recovery.
    Other: "other",
}

impl Activity {
    /// Makes this the activity of the running task, also across its awaits. Returns the previous one.
    pub fn enter(self) -> Activity {
        with_current(|scheduler| scheduler.enter(self)).unwrap_or(self)
    }

    /// Runs `work` as this activity, and then returns to the previous one.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        let previous = self.enter();
        let output = work();
        previous.enter();
        output
    }
}
