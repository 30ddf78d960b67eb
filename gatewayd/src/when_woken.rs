//! Skips the polls of a future or stream that has not been woken.
//!
//! A task polls everything that it waits for whenever one thing is ready. A watch would thus check its connection and
//! the node's shutdown for each event, which takes locks that other threads need too.

use futures::Stream;
use futures::task::AtomicWaker;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

struct Signal {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        // Pairs with the swap in `poll_with`, which follows the registration of the task.
        self.is_woken.store(true, Ordering::Release);
        self.task.wake();
    }
}

/// A future or stream that, once pending, is polled again only after it has been woken.
pub(crate) struct WhenWoken<T> {
    inner: T,
    signal: Arc<Signal>,
}

/// Wraps a future that waits for rare events, so that it is not polled for every request or frame of its task.
pub(crate) fn polled_when_woken<F: Future>(future: F) -> WhenWoken<Pin<Box<F>>> {
    WhenWoken::new(Box::pin(future))
}

impl<T: Unpin> WhenWoken<T> {
    pub(crate) fn new(inner: T) -> WhenWoken<T> {
        WhenWoken { inner, signal: Arc::new(Signal { is_woken: true.into(), task: AtomicWaker::new() }) }
    }

    fn poll_with<R>(
        &mut self,
        context: &Context<'_>,
        poll: impl FnOnce(Pin<&mut T>, &mut Context<'_>) -> Poll<R>,
    ) -> Poll<R> {
        self.signal.task.register(context.waker());
        if !self.signal.is_woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        let result = poll(Pin::new(&mut self.inner), &mut Context::from_waker(&Waker::from(self.signal.clone())));
        if result.is_ready() {
            self.signal.is_woken.store(true, Ordering::Release);
        }
        result
    }
}

impl<T: Future + Unpin> Future for WhenWoken<T> {
    type Output = T::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T::Output> {
        self.poll_with(context, T::poll)
    }
}

impl<T: Stream + Unpin> Stream for WhenWoken<T> {
    type Item = T::Item;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T::Item>> {
        self.poll_with(context, T::poll_next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, StreamExt};
    use std::cell::Cell;

    #[test]
    fn a_stream_is_polled_only_until_it_is_pending_and_after_it_is_woken() {
        let ((sender, mut receiver), polls) = (futures::channel::mpsc::unbounded(), Cell::new(0));
        let mut stream = WhenWoken::new(futures::stream::poll_fn(|context| {
            polls.set(polls.get() + 1);
            receiver.poll_next_unpin(context)
        }));
        let mut poll_often = || Vec::from_iter((0..10).filter_map(|_| stream.next().now_or_never().flatten()));
        assert_eq!((poll_often(), polls.get()), (Vec::new(), 1));
        [1, 2].into_iter().for_each(|item| sender.unbounded_send(item).unwrap());
        assert_eq!((poll_often(), polls.get()), (vec![1, 2], 4));
    }
}
