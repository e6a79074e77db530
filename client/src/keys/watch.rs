//! Watches: streams of changes to keys, optionally preceded by a snapshot.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::Stream;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::{
    client::Client,
    core::LocalSubscriptionId,
    error::{CallError, TailError},
    network::driver_commands::{DriverCommand, DroppedHandle, SubscriptionSink, WatchDelivery},
    network::read_ahead::DeliveryPermit,
    protocol::{KeyChange, Revision, WatchQuery},
};

/// An event that a [`Watcher`] delivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// A snapshot starts: discard all earlier state. The current values of the keys follow, each as a change. This
    /// event also occurs if a compaction removed changes that were not yet delivered.
    Reset,
    /// A key has changed.
    Changed(KeyChange),
    /// All changes up to this revision have been delivered. A program that applied them has the state at that revision.
    Progress(Revision),
}

/// A [`Stream`] of changes to keys, created by [`Kv::watch`](crate::Kv::watch). Delivers each change exactly once and
/// in order, even across leader changes. The client stops reading from the broker while the program does not consume
/// events (backpressure).
#[derive(Debug)]
pub struct Watcher {
    subscription: LocalSubscriptionId,
    client: Client,
    /// Permit that counts this watcher towards the client's limit of open watches and tails.
    _subscription_permit: OwnedSemaphorePermit,
    deliveries: mpsc::UnboundedReceiver<Result<WatchDelivery, TailError>>,
    buffered: VecDeque<WatchEvent>,
    /// The backpressure permit for the events in `buffered`.
    backpressure_permit: Option<DeliveryPermit>,
    /// Whether the stream has yielded its error.
    is_terminated: bool,
}

impl Watcher {
    pub(crate) async fn start(client: Client, watch: WatchQuery) -> Result<Self, CallError> {
        let stream = client.reserve_subscription()?;
        let (changes, deliveries) = mpsc::unbounded_channel();
        let command = |reply| DriverCommand::Watch { watch, sink: SubscriptionSink::Keys(changes), reply };
        let key = client.send_command(command).await.ok_or(CallError::Closed)?;
        Ok(Self {
            subscription: key,
            client,
            _subscription_permit: stream,
            deliveries,
            buffered: VecDeque::new(),
            backpressure_permit: None,
            is_terminated: false,
        })
    }

    /// Waits for the next event, without a timeout. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`TailError::Failed`] if a broker rejects the watch permanently, and [`TailError::Closed`] if the client
    /// is closed. The watcher is unusable afterwards.
    pub async fn recv(&mut self) -> Result<WatchEvent, TailError> {
        poll_fn(|context| self.poll_recv(context)).await
    }

    /// Like [`Watcher::recv`], but returns `None` after an error. This is `StreamExt::next` without the import.
    pub async fn next(&mut self) -> Option<Result<WatchEvent, TailError>> {
        futures_util::StreamExt::next(self).await
    }

    fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Result<WatchEvent, TailError>> {
        loop {
            if let Some(next) = self.buffered.pop_front() {
                return Poll::Ready(Ok(next));
            }
            self.backpressure_permit = None;
            let WatchDelivery { changes, backpressure_permit } =
                ready!(self.deliveries.poll_recv(context)).unwrap_or(Err(TailError::Closed))?;
            self.buffered.extend(changes.starts_snapshot.then_some(WatchEvent::Reset));
            self.buffered.extend(changes.items.into_iter().map(WatchEvent::Changed));
            self.buffered.extend(changes.until.map(WatchEvent::Progress));
            self.backpressure_permit = backpressure_permit;
        }
    }
}

impl Stream for Watcher {
    type Item = Result<WatchEvent, TailError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_terminated {
            return Poll::Ready(None);
        }
        let next = ready!(self.poll_recv(context));
        self.is_terminated = next.is_err();
        Poll::Ready(Some(next))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.client.notify_handle_dropped(DroppedHandle::Tail(self.subscription));
    }
}
