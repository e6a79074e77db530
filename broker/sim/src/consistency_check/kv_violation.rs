//! Violations of the key-value guarantees.

use thiserror::Error;

use super::KeyValuePair;

/// A violation of a guarantee of the key-value view.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum KvViolation {
    /// A response is at an older revision than one that was known when the request was sent.
    #[error(
        "STALE: request {id} got a response at revision {reported}, but revision {known} was known before it was sent"
    )]
    Stale {
        /// ID of the request.
        id: u64,
        /// The revision of the response.
        reported: u64,
        /// The newest revision that a client had seen.
        known: u64,
    },
    /// A request was acknowledged, but the log does not contain it.
    #[error(
        "LOST: request {id} was acknowledged at revision {revision}, but the log has something else there"
    )]
    Lost {
        /// ID of the request.
        id: u64,
        /// The acknowledged revision.
        revision: u64,
    },
    /// A request was applied twice.
    #[error(
        "DUPLICATED: revision {revision} applies request {id}, which an earlier revision already applied"
    )]
    Duplicated {
        /// ID of the request.
        id: u64,
        /// The second revision.
        revision: u64,
    },
    /// The log contains a write that was rejected, or that no client requested.
    #[error("PHANTOM: the write in revision {revision} was never requested, or was rejected")]
    Phantom {
        /// The revision of the phantom write.
        revision: u64,
    },
    /// A revision does not match its request: it was written although a compare failed, or it has only some of the
    /// request's writes.
    #[error(
        "NOT ATOMIC: revision {revision} does not match the result of evaluating request {id} at that point"
    )]
    NotAtomic {
        /// ID of the request.
        id: u64,
        /// The revision that does not match the request.
        revision: u64,
    },
    /// The end of a session did not delete exactly the keys that were attached to it.
    #[error("WRONG EXPIRY: revision {revision} ends session {session}, but does not delete exactly its keys")]
    WrongExpiry {
        /// ID of the session.
        session: u64,
        /// The revision at which the session ended.
        revision: u64,
    },
    /// A response does not match the keys at its revision.
    #[error("WRONG RESPONSE: the response to request {id} does not match the keys at revision {revision}")]
    WrongResponse {
        /// ID of the request.
        id: u64,
        /// The revision of the response.
        revision: u64,
    },
    /// A watcher missed a change, received it twice, or received a wrong one.
    #[error(
        "WRONG WATCH EVENT: up to revision {revision}, watcher {watcher} received {received:?} instead of {expected:?}"
    )]
    WrongWatchEvent {
        /// ID of the watcher.
        watcher: u64,
        /// The revision of the watcher's progress notification.
        revision: u64,
        /// The first unexpected change. `None` if the watcher received too few.
        received: Option<(u64, KeyValuePair)>,
        /// The change that the watcher should have received instead. `None` if the watcher received too many.
        expected: Option<(u64, KeyValuePair)>,
    },
    /// A fencing token is not higher than the previous one.
    #[error("TOKEN REUSED: request {id} got fencing token {token} after token {before} was issued")]
    TokenReused {
        /// ID of the request.
        id: u64,
        /// The fencing token of the request.
        token: u64,
        /// The previously issued fencing token.
        before: u64,
    },
    /// A client wrote a fenced key without holding its lock.
    #[error("WRITE WITHOUT LOCK: revision {revision} was written by {by}, but the lock holder is {holder:?}")]
    WriteWithoutLock {
        /// The revision of the write.
        revision: u64,
        /// The client that wrote the fenced key.
        by: String,
        /// The holder of the lock. `None` if there was none.
        holder: Option<String>,
    },
    /// A counter (a group's committed offset, or an ID allocator) was advanced from a value that it did not have.
    #[error(
        "BROKEN CHAIN: revision {revision} advances the counter {key} from {from}, but the counter's value \
         was {end}"
    )]
    BrokenChain {
        /// Key of the counter.
        key: String,
        /// The revision at which the counter was advanced.
        revision: u64,
        /// The value that the update assumed the counter had.
        from: u64,
        /// The value that the counter really had.
        end: u64,
    },
    /// The logs of two brokers differ.
    #[error("LOGS DIFFER: at revision {revision}, broker {broker} differs from the reference log")]
    LogsDiffer {
        /// The broker whose log differs.
        broker: u64,
        /// The revision at which the logs differ.
        revision: u64,
    },
    /// The history itself is malformed.
    #[error("MALFORMED HISTORY: {0}")]
    Malformed(String),
}
