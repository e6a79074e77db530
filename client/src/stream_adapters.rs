//! [`Stream`] adapters for tails, watchers and consumers. Each stream ends after its first error.

use futures_util::{Stream, stream::try_unfold};

use crate::{Consumer, ConsumerError, Tail, TailError, TailRecord, WatchEvent, Watcher};

impl Tail {
    /// Converts the tail into a stream of the results of [`Tail::next`].
    pub fn into_stream(self) -> impl Stream<Item = Result<TailRecord, TailError>> + Send + Unpin {
        Box::pin(try_unfold(self, async |mut tail| Ok(Some((tail.next().await?, tail)))))
    }
}

impl Watcher {
    /// Converts the watcher into a stream of the results of [`Watcher::next`].
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchEvent, TailError>> + Send + Unpin {
        Box::pin(try_unfold(self, async |mut watcher| Ok(Some((watcher.next().await?, watcher)))))
    }
}

impl Consumer {
    /// Returns a stream of the results of [`Consumer::next`]. Drop the stream to be able to commit the records that it
    /// has yielded. Avoid combinators that read ahead: a commit would count their buffered records as processed.
    pub fn stream(&mut self) -> impl Stream<Item = Result<TailRecord, ConsumerError>> + Send + Unpin {
        Box::pin(try_unfold(self, async |consumer| Ok(Some((consumer.next().await?, consumer)))))
    }
}
