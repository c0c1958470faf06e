//! Futures of entries that complete once.

use super::{Completion, OpId, OpOwner, Uring};
use io_uring::squeue::Entry;
use std::cell::{Cell, UnsafeCell};
use std::os::fd::{FromRawFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// What came of an [`Op`].
#[derive(Debug)]
pub struct OpResult<T> {
    /// The system call's result. Negative: an error number.
    pub result: i32,
    /// What it kept alive.
    pub resources: T,
}

impl<T> OpResult<T> {
    /// The result as the system's error.
    pub fn ok(self) -> Result<i32, std::io::Error> {
        to_result(self.result)
    }
}

/// A completion's result, or the error it carries.
pub fn to_result(result: i32) -> Result<i32, std::io::Error> {
    if result < 0 { Err(std::io::Error::from_raw_os_error(-result)) } else { Ok(result) }
}

/// Resolves when the operation has completed. Dropping it cancels nothing: what the operation keeps alive stays with the ring
/// until then.
#[must_use = "an operation is watched by polling it"]
pub struct Op<T> {
    shared: Rc<Shared<T>>,
    id: OpId,
}

struct Shared<T> {
    /// While there is no `result` the kernel may be using it: nobody else touches it.
    resources: UnsafeCell<Option<T>>,
    result: Cell<Option<i32>>,
    waker: Cell<Option<Waker>>,
    /// Whether the result is a new descriptor, to be closed when nobody takes it.
    returns_fd: bool,
}

impl<T> Drop for Shared<T> {
    fn drop(&mut self) {
        if let Some(result @ 0..) = self.result.get()
            && self.returns_fd
            && self.resources.get_mut().is_some()
        {
            // SAFETY: the kernel opened it for this operation, and what was kept was not taken, so neither was the result.
            drop(unsafe { OwnedFd::from_raw_fd(result) });
        }
    }
}

impl<T: 'static> OpOwner for Shared<T> {
    fn complete(self: Rc<Self>, _tag: u32, completion: Completion) {
        assert!(completion.last, "an operation's entry completes once");
        self.result.set(Some(completion.result));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Uring {
    /// Pushes the entry that `make` builds over what `keep` owns, at the place where it stays.
    ///
    /// # Safety
    /// The entry points only at memory and descriptors owned by the `T` it was shown (inside it or on its heap) or living
    /// as long as the process; it is not multishot.
    pub unsafe fn op<T: 'static>(&self, resources: T, build: impl FnOnce(&mut T) -> Entry) -> Op<T> {
        // SAFETY: the caller's.
        unsafe { self.single_shot(resources, false, build) }
    }

    /// As [`Ring::op`] for an entry whose result is a new descriptor: closed when the future is dropped before it gave it.
    ///
    /// # Safety
    /// As for [`Ring::op`].
    pub unsafe fn op_with_fd_result<T: 'static>(&self, resources: T, build: impl FnOnce(&mut T) -> Entry) -> Op<T> {
        // SAFETY: the caller's.
        unsafe { self.single_shot(resources, true, build) }
    }

    unsafe fn single_shot<T: 'static>(
        &self,
        resources: T,
        returns_fd: bool,
        build: impl FnOnce(&mut T) -> Entry,
    ) -> Op<T> {
        let (resources, result, waker) = (UnsafeCell::new(Some(resources)), Cell::new(None), Cell::new(None));
        let shared = Rc::new(Shared { resources, result, waker, returns_fd });
        // SAFETY: nothing else refers to the cell yet.
        let entry = build(unsafe { (*shared.resources.get()).as_mut() }.expect("put there above"));
        // SAFETY: `shared` owns `keep` in place and touches it only after the last completion; the rest is the caller's.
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
        // SAFETY: the entry has completed, so the kernel is done with it, and the ring's owner reference does not touch it.
        let resources =
            unsafe { (*self.shared.resources.get()).take() }.expect("an operation is not polled after it was ready");
        Poll::Ready(OpResult { result, resources })
    }
}

impl<T> Op<T> {
    /// The same operation, given up by the kernel when the future is dropped: for waits on others that may never end.
    pub fn cancel_on_drop(self, uring: &Uring) -> CancelOnDrop<T> {
        CancelOnDrop { op: self, uring: uring.clone() }
    }
}

/// See [`Op::cancel_on_drop`].
#[must_use = "dropping it cancels it"]
pub struct CancelOnDrop<T> {
    op: Op<T>,
    uring: Uring,
}

impl<T> Future for CancelOnDrop<T> {
    type Output = OpResult<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<OpResult<T>> {
        Pin::new(&mut self.op).poll(cx)
    }
}

impl<T> Drop for CancelOnDrop<T> {
    fn drop(&mut self) {
        // Nothing happens when it has completed.
        self.uring.cancel(self.op.id);
    }
}
