//! The few stream constructors that the sources need, so that `futures-util` stays optional.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::stream::{BoxStream, Stream};

struct PollFn<F>(F);

impl<T, F: FnMut(&mut Context<'_>) -> Poll<Option<T>> + Unpin> Stream for PollFn<F> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        (self.0)(cx)
    }
}

pub(crate) fn poll_fn<T>(
    poll: impl FnMut(&mut Context<'_>) -> Poll<Option<T>> + Send + Unpin + 'static,
) -> BoxStream<'static, T> {
    Box::pin(PollFn(poll))
}

/// Yields `item` and then stays pending.
pub(crate) fn once<T: Send + Unpin + 'static>(item: T) -> BoxStream<'static, T> {
    let mut item = Some(item);
    poll_fn(move |_| {
        item.take()
            .map_or(Poll::Pending, |item| Poll::Ready(Some(item)))
    })
}

/// An endless stream in which `step` produces each item and the next state.
pub(crate) fn unfold<S: 'static, T, F>(state: S, step: fn(S) -> F) -> BoxStream<'static, T>
where
    F: Future<Output = (T, S)> + Send + 'static,
{
    let mut future = Box::pin(step(state));
    poll_fn(move |cx| {
        let (item, state) = ready!(future.as_mut().poll(cx));
        future.set(step(state));
        Poll::Ready(Some(item))
    })
}
