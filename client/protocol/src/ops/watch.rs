//! Following keys.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{KeyValue, Keys, Refusal, Revision, StreamKind};

/// Send me the changes of keys. Only as the first frame of a stream of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// The keys.
    pub keys: Keys,
    /// The first revision whose changes are wanted; none for the next one. One that there is not yet is waited for.
    pub from: Option<Revision>,
    /// Whether to begin with what the keys have. Then `from` has no meaning.
    pub snapshot: bool,
    /// Whether to tell what the keys had before, as long as that is remembered.
    pub previous: bool,
    /// Whether to tell compacted changes from the log, as long as it has them, instead of beginning with a snapshot.
    /// The log does not say which keys the deletion of an interval has met: there a snapshot begins all the same.
    pub replays: bool,
}

impl Watch {
    /// The changes of keys from now on.
    #[must_use]
    pub fn new(keys: Keys) -> Self {
        Self { keys, from: None, snapshot: false, previous: false, replays: false }
    }

    /// From this revision on.
    #[must_use]
    pub fn since(mut self, revision: Revision) -> Self {
        self.from = Some(revision);
        self
    }

    /// Beginning with what the keys have.
    #[must_use]
    pub fn with_snapshot(mut self) -> Self {
        self.snapshot = true;
        self
    }

    /// With what they had before.
    #[must_use]
    pub fn with_previous(mut self) -> Self {
        self.previous = true;
        self
    }
}

/// The consent to a [`Watch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watching {
    /// The newest revision: without another wish, changes after it are told.
    pub revision: Revision,
    /// The oldest revision that can be read.
    pub oldest: Revision,
}

/// The next changes of a watch, in the order of their revisions; those of one revision in the order of its steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// Forget what was told before: what the keys have now follows, each as a change. That is how a snapshot begins. It
    /// also comes when changes that are due were compacted.
    pub begins: bool,
    /// The changes.
    pub items: Vec<Changed>,
    /// All changes up to this revision have been told, and none of a later one; none while a snapshot goes on, and
    /// where this ends within a revision.
    pub until: Option<Revision>,
}

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    /// What it has since. If it was deleted: no value, and version 0.
    pub now: KeyValue,
    /// What it had before, if that was asked for, is remembered, and has room in the answer.
    pub previous: Option<KeyValue>,
}

impl Op for Watch {
    const STREAM: StreamKind = StreamKind::Subscription;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        self.keys.check()
    }
}
