//! A future that is started immediately, so that its disk I/O overlaps with the caller's other work.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// A future that has been polled once. Dropping it has the same effect as dropping any disk future.
pub enum EagerFuture<T> {
    Pending(Pin<Box<dyn Future<Output = T>>>),
    Done(T),
}

impl<T: 'static> EagerFuture<T> {
    /// Polls `future` once, which hands its first operation to the disk.
    pub(crate) async fn start(future: impl Future<Output = T> + 'static) -> EagerFuture<T> {
        let mut future: Pin<Box<dyn Future<Output = T>>> = Box::pin(future);
        match poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
            Poll::Ready(output) => EagerFuture::Done(output),
            Poll::Pending => EagerFuture::Pending(future),
        }
    }

    /// Waits for the output.
    pub(crate) async fn finish(self) -> T {
        match self {
            EagerFuture::Pending(future) => future.await,
            EagerFuture::Done(output) => output,
        }
    }
}
