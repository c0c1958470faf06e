//! Single-threaded io_uring driver, used for both files and sockets.
//!
//! # Memory safety
//! The caller pushes each submission entry together with an [`OpOwner`], which keeps alive everything that the entry
//! points at. The driver holds the owner until the kernel posts the entry's last completion, even if the future or
//! connection that issued it no longer exists:
//!
//! - Dropping a future releases only its own reference. The buffer and descriptor stay in the driver's slab.
//! - No completion is lost when the completion queue overflows (`IORING_FEAT_NODROP`).
//! - Dropping the driver cancels all operations and waits for them. If that fails, the driver leaks its memory, because
//!   closing the io_uring descriptor does not wait for the kernel.
//!
//! # Polling and sleeping
//! Create the driver on the thread that uses it. It sets `SINGLE_ISSUER` and `DEFER_TASKRUN` if the kernel supports
//! them, so completions are posted only when this thread enters the kernel, as in [`Uring::poll`].

mod op;
mod slab;

pub use op::{Op, OpResult, to_result};

use io_uring::squeue::Entry;
use io_uring::{EnterFlags, IoUring, cqueue, opcode, types};
use slab::Slab;
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::mem::ManuallyDrop;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Maximum number of completions taken from the completion queue at once.
const COMPLETION_BATCH: usize = 256;
/// User data of entries whose completion is discarded.
const IGNORED: u64 = u64::MAX;

/// Queue sizes of an io_uring instance.
#[derive(Clone, Copy, Debug)]
pub struct UringOptions {
    /// Number of submission queue entries. Further entries wait in a backlog in user space.
    pub submissions: u32,
    /// Number of completion queue entries. Further completions wait in the kernel's overflow list.
    pub completions: u32,
}

impl Default for UringOptions {
    fn default() -> UringOptions {
        // The queues count as locked memory: 68 KiB of the 96 KiB that a core of a node may take.
        UringOptions { submissions: 512, completions: 2048 }
    }
}

/// Number of queued entries at which reads are submitted before the next poll. Each submission notifies the device,
/// which costs a VM exit on a virtual machine. A smaller batch uses more CPU per read, and a larger one saves little.
const EARLY_SUBMIT_ENTRIES: usize = 8;

/// A failure to set up or enter io_uring.
#[derive(Debug, thiserror::Error)]
pub enum UringError {
    /// Setup failed, for example because io_uring is disabled or the limit on locked memory is too low.
    #[error("io_uring is unavailable: {0}")]
    Unavailable(#[source] io::Error),
    /// The kernel lacks the named io_uring feature.
    #[error("the kernel is too old: its io_uring lacks {0}")]
    KernelTooOld(&'static str),
    /// `io_uring_enter` failed. No further operation will complete.
    #[error("io_uring_enter failed: {0}")]
    Enter(#[source] io::Error),
}

/// A completion queue entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The operation's return value, or the negated `errno` on failure.
    pub result: i32,
    /// The `IORING_CQE_F_*` flags.
    pub flags: u32,
    /// True for the entry's final completion. Only multishot entries have earlier ones.
    pub last: bool,
}

/// Keeps alive the resources that an entry points at, and receives the entry's completions.
pub trait OpOwner {
    /// Handles one completion. `tag` is the value that was passed to [`Uring::push`].
    ///
    /// Runs on the driver's thread, inside [`Uring::poll`]. It may push more entries, but must not poll the driver.
    fn complete(self: Rc<Self>, tag: u32, completion: Completion);
}

/// Identifies an entry in flight, for [`Uring::cancel`]. An ID repeats only after 2^32 uses of its slab slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpId(u64);

/// The work done by one poll.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PollStats {
    /// Number of entries that the kernel accepted.
    pub submitted: usize,
    /// Number of completions processed.
    pub completed: usize,
}

impl PollStats {
    /// Returns true if nothing was submitted or completed.
    pub fn is_idle(&self) -> bool {
        self.submitted == 0 && self.completed == 0
    }
}

/// Shared handle to an io_uring instance. Not `Send`.
#[derive(Clone)]
pub struct Uring(Rc<Inner>);

struct Inner {
    state: RefCell<State>,
    /// Scratch buffer for `drain`, kept to reuse its allocation.
    batch: Cell<Vec<(u64, Completion)>>,
}

/// The driver's mutable state. `Inner::drop` drops the `ManuallyDrop` fields in order, if nothing is in flight.
struct State {
    uring: ManuallyDrop<IoUring>,
    slab: ManuallyDrop<Slab>,
    /// Memory that is registered with the kernel.
    registered: ManuallyDrop<Vec<Rc<dyn Any>>>,
    /// Entries that did not fit into the submission queue, oldest first.
    backlog: VecDeque<Entry>,
    /// User data of entries pushed after shutdown began. The next poll completes them with `-ECANCELED`.
    rejected: Vec<u64>,
    closed: bool,
}

impl Uring {
    /// Creates an io_uring instance. Call this on the thread that will use it.
    pub fn new(options: UringOptions) -> Result<Uring, UringError> {
        let uring = build(options)?;
        let state = State {
            uring: ManuallyDrop::new(uring),
            slab: ManuallyDrop::default(),
            registered: ManuallyDrop::default(),
            backlog: VecDeque::new(),
            rejected: Vec::new(),
            closed: false,
        };
        Ok(Uring(Rc::new(Inner { state: RefCell::new(state), batch: Cell::default() })))
    }

    /// Queues `entry` for submission by the next [`Uring::poll`]. The driver overwrites the entry's user data.
    ///
    /// # Safety
    /// All memory and descriptors that `entry` points at must be owned by `owner` or live as long as the process. Until
    /// the entry's last completion, they must stay valid, must not move, and must have no conflicting access.
    pub unsafe fn push(&self, entry: Entry, owner: Rc<dyn OpOwner>, tag: u32) -> OpId {
        let mut state = self.0.state.borrow_mut();
        let data = state.slab.insert(owner, tag);
        state.enqueue(entry.user_data(data));
        OpId(data)
    }

    /// Asks the kernel to cancel an entry. The entry still completes, with `-ECANCELED` or its normal result.
    pub fn cancel(&self, id: OpId) {
        let mut state = self.0.state.borrow_mut();
        if state.slab.contains(id.0) && !state.closed {
            let entry = opcode::AsyncCancel::new(id.0).build().user_data(IGNORED);
            state.enqueue(entry);
        }
    }

    /// Submits queued entries, runs the kernel's deferred task work, and dispatches completions. Never blocks.
    pub fn poll(&self) -> Result<PollStats, UringError> {
        let submitted = self.0.enter(0, false)?;
        Ok(PollStats { submitted, completed: self.0.drain() })
    }

    /// Submits the entries of the submission queue, and leaves all completions and errors to the next poll.
    pub fn submit(&self) {
        let mut state = self.0.state.borrow_mut();
        let offered = state.uring.submission().len() as u32;
        if offered > 0 {
            // SAFETY: No argument pointer is passed, and all queued entries went through `State::try_push`.
            let _retried_by_next_poll = unsafe { state.uring.submitter().enter::<libc::sigset_t>(offered, 0, 0, None) };
        }
    }

    /// Returns whether the kernel has work for the next poll, such as a socket with input. It needs no system call.
    ///
    /// This is only a hint. Without `DEFER_TASKRUN`, any system call does that work and clears the flag.
    pub fn has_task_work(&self) -> bool {
        self.0.state.borrow_mut().uring.submission().taskrun()
    }

    /// Submits now if at least [`EARLY_SUBMIT_ENTRIES`] are queued, so that the device works while this thread
    /// continues. The next poll reports any error.
    pub(super) fn submit_if_many(&self) {
        let many = self.0.state.borrow_mut().uring.submission().len() >= EARLY_SUBMIT_ENTRIES;
        if many {
            let _reported_by_next_poll = self.0.enter(0, false);
        }
    }

    /// Like [`Uring::poll`], but blocks until at least one completion if any entry is in flight.
    ///
    /// A signal ends the wait. Intended for tools and tests.
    pub fn poll_blocking(&self) -> Result<PollStats, UringError> {
        let first = self.poll()?;
        if first.completed > 0 || self.in_flight() == 0 {
            return Ok(first);
        }
        let submitted = first.submitted + self.0.enter(1, false)?;
        Ok(PollStats { submitted, completed: self.0.drain() })
    }

    /// Sleeps in the kernel until a completion arrives or `timeout` passes, then dispatches completions.
    ///
    /// If entries await submission, or on Linux before 5.11, this polls without sleeping.
    pub fn wait_timeout(&self, timeout: Duration) -> Result<PollStats, UringError> {
        if !self.0.wait_timeout(timeout)? {
            return self.poll();
        }
        Ok(PollStats { submitted: 0, completed: self.0.drain() })
    }

    /// Runs `future` to completion on this thread while driving io_uring. Intended for tools and tests.
    ///
    /// The future must wait only for operations of this driver, or wake itself.
    pub fn block_on<F: Future>(&self, future: F) -> Result<F::Output, UringError> {
        let mut future = std::pin::pin!(future);
        let mut context = Context::from_waker(Waker::noop());
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
                return Ok(output);
            }
            self.poll_blocking()?;
        }
    }

    /// Returns the number of entries whose last completion has not been dispatched.
    pub fn in_flight(&self) -> usize {
        self.0.state.borrow().slab.len()
    }

    /// Returns whether [`Uring::shutdown`] was called.
    pub(super) fn is_closed(&self) -> bool {
        self.0.state.borrow().closed
    }

    /// Completes after `duration`, or when the driver shuts down. The kernel runs the timer.
    pub async fn sleep(&self, duration: Duration) {
        // SAFETY: The entry points only at the time, which the operation owns.
        let timer = unsafe { self.op(types::Timespec::from(duration), |time| opcode::Timeout::new(time).build()) };
        timer.cancel_on_drop(self).await;
    }

    /// Cancels all entries and blocks until none is in flight.
    ///
    /// Every owner receives its last completion. A write or sync that the device has started runs to its end. Entries
    /// pushed from now on complete with `-ECANCELED`.
    pub fn shutdown(&self) -> Result<(), UringError> {
        self.0.shutdown()
    }

    /// Runs `register`, which registers `memory` with the kernel, and keeps `memory` alive as long as the driver.
    ///
    /// # Safety
    /// `register` must give the kernel only memory that `memory` owns and never moves.
    pub(super) unsafe fn register(
        &self,
        memory: Rc<dyn Any>,
        register: impl FnOnce(&io_uring::Submitter<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut state = self.0.state.borrow_mut();
        // Retain the memory before the kernel sees it. It also stays retained if the registration fails.
        state.registered.push(memory);
        register(&state.uring.submitter())
    }
}

impl State {
    /// Submits the queued entries, and blocks until one completes, a signal arrives or `timeout` has passed.
    fn wait(&self, timeout: Duration) -> Result<(), UringError> {
        let timeout = types::Timespec::from(timeout);
        let waited = self.uring.submitter().submit_with_args(1, &types::SubmitArgs::new().timespec(&timeout));
        waited.map(drop).or_else(check_enter_error)
    }

    /// Adds an entry to the submission queue or the backlog, preserving order. Rejects the entry after shutdown.
    fn enqueue(&mut self, entry: Entry) {
        if self.closed {
            self.rejected.push(entry.get_user_data());
        } else if !self.backlog.is_empty() || !self.try_push(&entry) {
            self.backlog.push_back(entry);
        }
    }

    /// Adds an entry to the submission queue. Returns false if the queue is full.
    fn try_push(&mut self, entry: &Entry) -> bool {
        // SAFETY: The caller of `Uring::push` guarantees that the entry's pointers are valid while the slab holds its
        // owner. The driver's own entries point at nothing.
        unsafe { self.uring.submission().push(entry) }.is_ok()
    }

    fn refill(&mut self) {
        while let Some(entry) = self.backlog.pop_front() {
            if !self.try_push(&entry) {
                self.backlog.push_front(entry);
                return;
            }
        }
    }

    fn has_work(&mut self) -> bool {
        let queued = !self.uring.submission().is_empty();
        queued || !self.backlog.is_empty() || !self.rejected.is_empty()
    }
}

impl Inner {
    /// Calls `io_uring_enter` if there are entries to submit, task work to run or completions to wait for, or if
    /// `always` is set. Repeats while the backlog refills the queue. Returns the number of entries submitted.
    fn enter(&self, min_complete: u32, always: bool) -> Result<usize, UringError> {
        let mut state = self.state.borrow_mut();
        let mut total = 0;
        let mut entered = false;
        loop {
            state.refill();
            let (offered, work) = {
                let queue = state.uring.submission();
                (queue.len(), queue.taskrun() || queue.cq_overflow())
            };
            let must_enter = (always || min_complete > 0) && !entered;
            if offered == 0 && !work && !must_enter {
                return Ok(total);
            }
            let min_complete = if entered { 0 } else { min_complete };
            let flags = EnterFlags::GETEVENTS.bits();
            // SAFETY: No argument pointer is passed, and all queued entries went through `State::try_push`.
            let accepted =
                unsafe { state.uring.submitter().enter::<libc::sigset_t>(offered as u32, min_complete, flags, None) };
            entered = true;
            match accepted {
                Ok(accepted) => {
                    total += accepted;
                    if accepted < offered || state.backlog.is_empty() {
                        return Ok(total);
                    }
                }
                Err(error) => return check_enter_error(error).map(|()| total),
            }
        }
    }

    /// Sleeps until a completion or the timeout. Returns false if work is queued or the kernel cannot do a timed wait.
    fn wait_timeout(&self, timeout: Duration) -> Result<bool, UringError> {
        let mut state = self.state.borrow_mut();
        if state.has_work() || !state.uring.params().is_feature_ext_arg() {
            return Ok(false);
        }
        state.wait(timeout).map(|()| true)
    }

    /// Dispatches completions until the queue is empty, and returns their number. Stops after 64 batches, in case the
    /// kernel keeps posting.
    fn drain(&self) -> usize {
        let mut total = 0;
        for _ in 0..64 {
            let is_empty = |state: &mut State| state.rejected.is_empty() && state.uring.completion().is_empty();
            if is_empty(&mut self.state.borrow_mut()) {
                break;
            }
            let mut batch = self.batch.take();
            batch.clear();
            self.collect(&mut batch);
            total += batch.len();
            for &(data, completion) in &batch {
                // Release the borrow before calling the owner, which may push new entries.
                let owned = self.state.borrow_mut().slab.complete(data, completion.last);
                if let Some((owner, tag)) = owned {
                    owner.complete(tag, completion);
                }
            }
            self.batch.set(batch);
        }
        total
    }

    fn collect(&self, batch: &mut Vec<(u64, Completion)>) {
        let mut state = self.state.borrow_mut();
        for data in std::mem::take(&mut state.rejected) {
            batch.push((data, Completion { result: -libc::ECANCELED, flags: 0, last: true }));
        }
        for entry in state.uring.completion().take(COMPLETION_BATCH) {
            let flags = entry.flags();
            let completion = Completion { result: entry.result(), flags, last: !cqueue::more(flags) };
            batch.push((entry.user_data(), completion));
        }
    }

    fn shutdown(&self) -> Result<(), UringError> {
        let mut state = self.state.borrow_mut();
        state.refill();
        drop(state);
        loop {
            self.enter(0, true)?;
            self.drain();
            let mut state = self.state.borrow_mut();
            // Reject new entries only after the backlog has drained into the submission queue.
            if state.backlog.is_empty() {
                state.closed = true;
            }
            if state.slab.is_empty() {
                return Ok(());
            }
            let all = opcode::AsyncCancel2::new(types::CancelBuilder::any()).build().user_data(IGNORED);
            // If the queue is full, the next iteration retries the cancellation.
            state.try_push(&all);
            drop(state);
            self.enter(0, true)?;
            self.drain();
            self.wait_briefly()?;
        }
    }

    /// Waits up to 20 ms for a completion, if any entry is in flight.
    fn wait_briefly(&self) -> Result<(), UringError> {
        if self.state.borrow().slab.is_empty() {
            return Ok(());
        }
        self.state.borrow().wait(Duration::from_millis(20))
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Err(error) = self.shutdown() {
            // The kernel may still use buffers in the slab, so leaking them and the instance is the only safe option.
            tracing::error!("cannot shut down io_uring: {error}; its buffers stay allocated until the process exits");
            return;
        }
        let state = self.state.get_mut();
        assert!(state.slab.is_empty(), "io_uring was freed with operations in flight");
        // SAFETY: `drop` runs once, and nothing uses these fields afterward. The slab is empty, so no entry points at
        // an owner's memory. The instance is closed before its registered memory is freed.
        unsafe {
            ManuallyDrop::drop(&mut state.uring);
            ManuallyDrop::drop(&mut state.slab);
            ManuallyDrop::drop(&mut state.registered);
        }
    }
}

/// Accepts the errors of `io_uring_enter` after which the next poll tries again: a timeout, a signal, a temporary lack
/// of memory and a full completion queue.
fn check_enter_error(error: io::Error) -> Result<(), UringError> {
    match error.raw_os_error() {
        Some(libc::ETIME | libc::EINTR | libc::EAGAIN | libc::ENOMEM | libc::EBUSY) => Ok(()),
        _ => Err(UringError::Enter(error)),
    }
}

/// Creates an instance with the best setup flags that the kernel accepts: `DEFER_TASKRUN` (Linux 6.1), `COOP_TASKRUN`
/// (Linux 5.19), or neither.
fn build(options: UringOptions) -> Result<IoUring, UringError> {
    let mut best = IoUring::builder();
    best.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag().setup_submit_all();
    let mut cooperative = IoUring::builder();
    cooperative.setup_coop_taskrun().setup_taskrun_flag().setup_submit_all();
    for mut builder in [best, cooperative, IoUring::builder()] {
        builder.dontfork().setup_clamp().setup_cqsize(options.completions);
        match builder.build(options.submissions) {
            Ok(uring) if !uring.params().is_feature_nodrop() => return Err(UringError::KernelTooOld("NODROP")),
            Ok(uring) => return Ok(uring),
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
            Err(error) => return Err(UringError::Unavailable(error)),
        }
    }
    Err(UringError::KernelTooOld("IORING_SETUP_CQSIZE or IORING_SETUP_CLAMP"))
}

#[cfg(test)]
pub(super) mod tests;
