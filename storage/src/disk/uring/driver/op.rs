//! Futures for single-shot io_uring operations.

use super::{Completion, OpId, OpOwner, Uring};
use io_uring::squeue::Entry;
use std::cell::{Cell, UnsafeCell};
use std::os::fd::{FromRawFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// The output of an [`Op`].
#[derive(Debug)]
pub struct OpResult<T> {
    /// The operation's return value, or the negated `errno` on failure.
    pub result: i32,
    /// The resources that the operation owned while in flight.
    pub resources: T,
}

impl<T> OpResult<T> {
    /// Converts the return value to a `Result` and drops the resources.
    pub fn ok(self) -> Result<i32, std::io::Error> {
        to_result(self.result)
    }
}

/// Converts a completion's return value to a `Result`. A negative value is the negated `errno`.
pub fn to_result(result: i32) -> Result<i32, std::io::Error> {
    if result < 0 { Err(std::io::Error::from_raw_os_error(-result)) } else { Ok(result) }
}

/// A future that resolves when its operation completes.
///
/// Dropping it does not cancel the operation. The driver keeps the resources alive until the completion.
#[must_use = "await the operation to get its result"]
pub struct Op<T> {
    shared: Rc<Shared<T>>,
    id: OpId,
}

struct Shared<T> {
    /// The kernel may use the resources until `result` is set, so nothing else may access them before then.
    resources: UnsafeCell<Option<T>>,
    result: Cell<Option<i32>>,
    waker: Cell<Option<Waker>>,
    /// True if the result is a new file descriptor, which must be closed if the result is never taken.
    returns_fd: bool,
}

impl<T> Drop for Shared<T> {
    fn drop(&mut self) {
        if let Some(result @ 0..) = self.result.get()
            && self.returns_fd
            && self.resources.get_mut().is_some()
        {
            // SAFETY: The kernel opened the descriptor for this operation. The resources are still here, so the future
            // never returned the descriptor and it has no other owner.
            drop(unsafe { OwnedFd::from_raw_fd(result) });
        }
    }
}

impl<T: 'static> OpOwner for Shared<T> {
    fn complete(self: Rc<Self>, _tag: u32, completion: Completion) {
        assert!(completion.last, "a single-shot operation must complete exactly once");
        self.result.set(Some(completion.result));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Uring {
    /// Moves `resources` to a stable address, calls `build` to create an entry from them, and pushes the entry.
    ///
    /// # Safety
    /// The entry must not be multishot. It must point only at memory and descriptors that `resources` owns (inline or
    /// on the heap) or that live as long as the process.
    pub unsafe fn op<T: 'static>(&self, resources: T, build: impl FnOnce(&mut T) -> Entry) -> Op<T> {
        // SAFETY: The caller upholds the same contract.
        unsafe { self.single_shot(resources, false, build) }
    }

    /// Like [`Uring::op`], for an entry that returns a new file descriptor.
    ///
    /// The descriptor is closed if the future is dropped before returning it.
    ///
    /// # Safety
    /// The same as for [`Uring::op`].
    pub unsafe fn op_with_fd_result<T: 'static>(&self, resources: T, build: impl FnOnce(&mut T) -> Entry) -> Op<T> {
        // SAFETY: The caller upholds the same contract.
        unsafe { self.single_shot(resources, true, build) }
    }

    unsafe fn single_shot<T: 'static>(
        &self,
        resources: T,
        returns_fd: bool,
        build: impl FnOnce(&mut T) -> Entry,
    ) -> Op<T> {
        let resources = UnsafeCell::new(Some(resources));
        let result = Cell::new(None);
        let waker = Cell::new(None);
        let shared = Rc::new(Shared { resources, result, waker, returns_fd });
        // SAFETY: Nothing else refers to the cell yet.
        let entry = build(unsafe { (*shared.resources.get()).as_mut() }.expect("the resources were stored above"));
        // SAFETY: `shared` keeps the resources at a fixed address and accesses them only after the completion. The
        // caller guarantees that the entry points at nothing else.
        let id = unsafe { self.push(entry, shared.clone(), 0) };
        Op { shared, id }
    }
}

impl<T> Future for Op<T> {
    type Output = OpResult<T>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<OpResult<T>> {
        let Some(result) = self.shared.result.get() else {
            self.shared.waker.set(Some(cx.waker().clone()));
            return Poll::Pending;
        };
        // SAFETY: The entry has completed, so the kernel no longer uses the resources. The driver never accesses them.
        let resources = unsafe { (*self.shared.resources.get()).take() }.expect("operation polled after completion");
        Poll::Ready(OpResult { result, resources })
    }
}

impl<T> Op<T> {
    /// Makes dropping the future cancel the operation. Use this for operations that may wait forever.
    pub fn cancel_on_drop(self, uring: &Uring) -> impl Future<Output = OpResult<T>> + use<T> {
        let guard = CancelOnDrop { id: self.id, uring: uring.clone() };
        async move {
            let _guard = guard;
            self.await
        }
    }
}

/// Cancels an operation when it is dropped. See [`Op::cancel_on_drop`].
struct CancelOnDrop {
    id: OpId,
    uring: Uring,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        // This does nothing if the operation has already completed.
        self.uring.cancel(self.id);
    }
}
