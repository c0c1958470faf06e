//! Work of a disk that goes on while whoever wants it does something else.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// Work that has begun. Dropped, it is as any dropped future of a disk.
pub(crate) enum EagerFuture<T> {
    Pending(Pin<Box<dyn Future<Output = T>>>),
    Done(T),
}

impl<T: 'static> EagerFuture<T> {
    /// Begins it: the disk hears of it now.
    pub async fn start(future: impl Future<Output = T> + 'static) -> EagerFuture<T> {
        let mut future: Pin<Box<dyn Future<Output = T>>> = Box::pin(future);
        match poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
            Poll::Ready(output) => EagerFuture::Done(output),
            Poll::Pending => EagerFuture::Pending(future),
        }
    }

    /// What it comes to.
    pub async fn finish(self) -> T {
        match self {
            EagerFuture::Pending(future) => future.await,
            EagerFuture::Done(output) => output,
        }
    }
}
