//! An event is one thing that happened. A history is a list of events, in the order in which one observer saw them.
//!
//! In JSON an event is one object, with its kind in `event`:
//!
//! ```json
//! {"event":"invoked","id":7,"producer":"w1","epoch":2,"first":40,"count":10,"digest":"00f1…"}
//! {"event":"written","id":7,"places":[{"offset":120,"count":10}],"duplicate":false}
//! ```
//!
//! Point 7 of the module's header depends on the order. The observer must note `invoked` before the client sends the
//! batch, and `written` after the client was told.

use serde::{Deserialize, Serialize};

use super::Digest;

/// Records that lie side by side in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// Offset of the first record.
    pub offset: u64,
    /// Number of records.
    pub count: u32,
}

/// A batch and its place in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Offset of its first record.
    pub offset: u64,
    /// Name of its producer.
    pub producer: String,
    /// The epoch that it carries.
    pub epoch: u64,
    /// Number of its first record.
    pub first: u64,
    /// Number of records.
    pub count: u32,
    /// Digest of its records.
    pub digest: Digest,
}

/// See the file's header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// The history of a cluster begins. Before its end it must contain the log of each broker.
    Began {
        /// Number of brokers.
        brokers: u64,
    },
    /// A client is about to send a batch. Within an epoch, the numbers of each batch follow those of the one before.
    Invoked {
        /// Id of the attempt. The history never uses it again.
        id: u64,
        /// Name of its producer.
        producer: String,
        /// The epoch under which it is sent.
        epoch: u64,
        /// Number of its first record.
        first: u64,
        /// Number of records.
        count: u32,
        /// Digest of its records.
        digest: Digest,
    },
    /// The client library has cut an attempt in two, to get an outcome for each part. The attempt keeps its first
    /// records, and the rest becomes a new attempt.
    Cut {
        /// Id of the attempt.
        id: u64,
        /// Number of records that the attempt keeps.
        count: u32,
        /// Id of the new attempt, which has the rest. It was never used before.
        rest: u64,
    },
    /// The client was told that the batch is written.
    Written {
        /// Id of the attempt.
        id: u64,
        /// Where the records lie, in their order.
        places: Vec<Place>,
        /// True if an earlier attempt wrote the batch.
        duplicate: bool,
    },
    /// The client was told that the batch was written before, but not where.
    Known {
        /// Id of the attempt.
        id: u64,
    },
    /// The client was told that the batch is not written and never will be.
    Refused {
        /// Id of the attempt.
        id: u64,
        /// The reason, in words.
        why: String,
    },
    /// The client does not know the outcome, or no longer exists.
    Unknown {
        /// Id of the attempt.
        id: u64,
        /// The reason, in words.
        why: String,
    },
    /// A client was told that this number will never be written.
    Sealed {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
    },
    /// A client was told that this number is written.
    Committed {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// Its offset, if the client was told.
        offset: Option<u64>,
        /// The epoch that wrote it, if the client was told.
        #[serde(default)]
        epoch: Option<u64>,
    },
    /// A client is about to ask about the numbers of a producer, or to open its name.
    Inquired {
        /// Id of the question. The history never uses it again.
        id: u64,
        /// Name of the producer.
        producer: String,
    },
    /// The answer to `inquired`: all numbers below `next` are used up.
    Stands {
        /// Id of the question.
        id: u64,
        /// The first number that is not used up.
        next: u64,
    },
    /// The answer to `inquired`: this number is not used up.
    Open {
        /// Id of the question.
        id: u64,
        /// The sequence number.
        sequence: u64,
    },
    /// A client is about to ask where the log ends.
    Asked {
        /// Id of the question. The history never uses it again.
        id: u64,
    },
    /// The answer to `asked`.
    Answered {
        /// Id of the question.
        id: u64,
        /// One past the last offset.
        end: u64,
    },
    /// A reader begins at an offset.
    Subscribed {
        /// Id of the reader. It gets another one each time it begins.
        reader: u64,
        /// The offset that the reader must receive first.
        from: u64,
    },
    /// A reader has received a batch. If there was no `subscribed` before, its first batch says where it began.
    Read {
        /// Id of the reader. It gets another one each time it begins.
        reader: u64,
        /// The batch. If the reader began in its middle, only the rest of it.
        #[serde(flatten)]
        run: Run,
    },
    /// The log of a broker holds a batch. The logs come one after the other, each in order from its beginning.
    Held {
        /// Id of the broker.
        broker: u64,
        /// The batch.
        #[serde(flatten)]
        run: Run,
    },
    /// An entry in the log of a broker gives up numbers. This event stands where the entry lies between the batches.
    GaveUp {
        /// Id of the broker.
        broker: u64,
        /// Name of the producer.
        producer: String,
        /// The first number.
        first: u64,
        /// One past the last number.
        end: u64,
    },
    /// An entry in the log of a broker opens a name. From here on, the batches of that name carry this epoch. This
    /// event stands where the entry lies between the batches.
    Granted {
        /// Id of the broker.
        broker: u64,
        /// Name of the producer.
        producer: String,
        /// The epoch.
        epoch: u64,
    },
    /// The log of a broker was read to its end.
    Ended {
        /// Id of the broker.
        broker: u64,
        /// One past the last offset.
        end: u64,
    },
    /// An event about keys.
    Keys(KeysEvent),
    /// A test has caused or repaired a fault. This is for people: the checker does not judge it.
    Fault {
        /// The fault, in words.
        what: String,
    },
}

impl Place {
    /// One past its last offset.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.count.into())
    }
}

impl Run {
    /// One past its last number.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.first.saturating_add(self.count.into())
    }
}

/// A key and its value. `None` if the key does not exist.
pub type Pair = (String, Option<String>);

/// An event about keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "keys", rename_all = "snake_case")]
pub enum KeysEvent {
    /// A client is about to send a request, which is carried out atomically.
    Asked {
        /// Id of the question. The history never uses it again.
        id: u64,
        /// The request.
        #[serde(flatten)]
        asked: Asked,
    },
    /// The answer to a request.
    Told {
        /// Id of the question.
        id: u64,
        /// The newest revision after the request, or the revision that it has read.
        revision: u64,
        /// True if all conditions held.
        done: bool,
        /// The values that were read, in the order of the request. None if the brokers had forgotten them.
        read: Option<Vec<Option<String>>>,
        /// The token, if the request guards something.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<u64>,
    },
    /// The client was told that the request was not carried out and never will be.
    Refused {
        /// Id of the question.
        id: u64,
    },
    /// A client begins to watch all keys of this history.
    Watches {
        /// Id of the watcher. It gets another one each time it begins.
        watcher: u64,
        /// The first revision whose changes the watcher wants. `None` if it wants a snapshot.
        from: Option<u64>,
    },
    /// A watcher is told to forget what it has received.
    StartsOver {
        /// Id of the watcher.
        watcher: u64,
    },
    /// A watcher is told of a change.
    Changed {
        /// Id of the watcher.
        watcher: u64,
        /// The revision that made the change.
        revision: u64,
        /// The key and its new value.
        pair: Pair,
    },
    /// A watcher is told that it has received everything up to a revision.
    Until {
        /// Id of the watcher.
        watcher: u64,
        /// The revision.
        revision: u64,
    },
    /// An entry in the log of a broker changes keys. The logs come one after the other, each in order.
    Held {
        /// Id of the broker.
        broker: u64,
        /// The revision that the entry creates.
        revision: u64,
        /// What the entry writes, in its order. Nothing if the leader has made a note, which no client asked for.
        write: Vec<Pair>,
        /// The session, if its end has deleted the keys.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ended: Option<u64>,
    },
}

/// A request that is carried out atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asked {
    /// The conditions: the values that keys must have. If one of them fails, the request writes nothing.
    pub when: Vec<Pair>,
    /// What the request writes.
    pub write: Vec<Pair>,
    /// Keys that the request reads before it writes.
    pub read: Vec<String>,
    /// The revision at which it reads. `None` for the newest one.
    pub at: Option<u64>,
    /// The session with which the written keys end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<u64>,
    /// For a client that accepts an old answer: the newest revision that this client itself has heard of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub least: Option<u64>,
}
