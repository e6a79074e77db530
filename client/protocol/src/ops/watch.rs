//! Watching keys.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{KeyRange, KeyValue, Rejection, Revision, StreamKind};

/// Watches keys for changes. It must be the first frame of its own stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchQuery {
    /// The keys to watch.
    pub keys: KeyRange,
    /// The first revision to report, or `None` for the next revision. The watch waits for a future revision.
    pub from: Option<Revision>,
    /// Whether to start with a snapshot of the current values. `from` is then ignored.
    pub snapshot: bool,
    /// Whether to include the previous value of each key, unless it is compacted.
    pub previous: bool,
    /// Whether to replay compacted changes from the log, while it has them, instead of starting with a snapshot. The
    /// log does not list the keys of a range deletion, so the watch falls back to a snapshot there.
    pub replay_from_log: bool,
}

impl WatchQuery {
    /// Creates a watch for the future changes of these keys.
    #[must_use]
    pub fn new(keys: KeyRange) -> Self {
        Self { keys, from: None, snapshot: false, previous: false, replay_from_log: false }
    }

    /// Starts the watch at this revision (inclusive).
    #[must_use]
    pub fn since(mut self, revision: Revision) -> Self {
        self.from = Some(revision);
        self
    }

    /// Starts the watch with a snapshot of the current values.
    #[must_use]
    pub fn with_snapshot(mut self) -> Self {
        self.snapshot = true;
        self
    }

    /// Includes the previous value in each change.
    #[must_use]
    pub fn with_previous(mut self) -> Self {
        self.previous = true;
        self
    }
}

/// Confirms that a [`WatchQuery`] has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchResponse {
    /// The current revision. By default, the watch reports the changes after it.
    pub revision: Revision,
    /// The oldest revision that can be read.
    pub oldest: Revision,
}

/// The next changes of a watch, ordered by revision. The changes of one revision are in the order of its ops.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchBatch {
    /// Whether a snapshot starts here. The client must discard its earlier state, and the current values follow as
    /// changes. A snapshot also starts when undelivered changes were compacted.
    pub starts_snapshot: bool,
    /// The key changes in this batch.
    pub items: Vec<KeyChange>,
    /// The watch's progress: all changes up to this revision have been delivered, and no later ones. `None` during a
    /// snapshot, and if the batch ends within a revision.
    pub until: Option<Revision>,
}

/// A change to one key, as reported by a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The key-value pair after the change. A deletion has no value and version 0.
    pub current: KeyValue,
    /// The previous key-value pair, if it was requested, is not compacted, and fits in the response.
    pub previous: Option<KeyValue>,
}

#[doc(hidden)]
impl Rpc for WatchQuery {
    const STREAM: StreamKind = StreamKind::Subscription;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        self.keys.check()
    }
}
