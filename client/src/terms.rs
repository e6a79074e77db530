//! What the loops of elected producers and consumer groups share.
//!
//! A *term* is one period in which a process is the elected producer, or the active member of its group. The loops
//! decide from the state of the term whether the task runs again. They never inspect the task's error.

use std::{fmt, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::time::{Instant, sleep};

use crate::locks::lock::Lock;

/// The delay after the first interrupted term. It doubles with each further one, up to [`DELAY_MAX`].
const DELAY_INITIAL: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(5);
/// A term that lasts this long resets the delay.
const STABLE_TERM: Duration = Duration::from_secs(30);

/// The cause of an interruption that no request of the producer or the consumer has reported.
pub(crate) const LEASE_EXPIRED: &str = "its lease has expired, or the cluster is unavailable";

/// Returns whether the result that a task has just returned counts. A task may stop early because it has lost its lock,
/// and its own requests to the cluster fail in an outage that is shorter than the TTL.
pub(crate) fn is_result_valid<T, E>(lock: &Lock, result: &Result<T, E>) -> bool {
    let client = lock.kv().client();
    let holds_lock = !lock.validity().remaining().is_zero();
    let has_failed_in_outage = result.is_err() && !client.health().borrow().is_healthy();
    client.is_closed() || (holds_lock && !has_failed_in_outage)
}

/// How a term of an [elected producer](crate::ProducerTerms) or a [consumer](crate::ConsumerTerms) has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "an interrupted task has to run again"]
pub enum TermOutcome<T> {
    /// The task has returned this value.
    Finished(T),
    /// The process was deposed, or the cluster was unavailable. The task has to run again in the next term.
    Interrupted,
    /// The shutdown future has completed before the task had finished.
    ShutDown,
}

/// The application's shutdown future, or `None` once it has completed.
pub(crate) struct ShutdownSignal<'a>(Option<BoxFuture<'a, ()>>);

impl<'a> ShutdownSignal<'a> {
    pub(crate) fn new(shutdown: impl Future + Send + 'a) -> Self {
        Self(Some(shutdown.map(drop).boxed()))
    }

    /// Runs `work` until the shutdown. Returns `None` if the shutdown comes first, or came earlier.
    pub(crate) async fn run_unless_triggered<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.0.as_mut()? => {
                self.0 = None;
                None
            }
            output = work => Some(output),
        }
    }
}

impl fmt::Debug for ShutdownSignal<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ShutdownSignal").field("is_triggered", &self.0.is_none()).finish()
    }
}

/// Exponential backoff between interrupted terms.
#[derive(Debug, Default)]
pub(crate) struct RestartBackoff {
    delay: Duration,
}

impl RestartBackoff {
    /// Records that the term that began at `started_at` was interrupted.
    pub(crate) fn record_interruption(&mut self, started_at: Instant) {
        let doubled = if started_at.elapsed() < STABLE_TERM { 2 * self.delay } else { Duration::ZERO };
        self.delay = doubled.clamp(DELAY_INITIAL, DELAY_MAX);
    }

    pub(crate) async fn wait(&self) {
        if !self.delay.is_zero() {
            sleep(self.delay).await;
        }
    }
}
