//! The handler loop: runs an application's handler for each record of a group, and commits its results.
//!
//! ```text
//!   ConsumerBuilder::run_until, run_partitioned   join the group, and join it again
//!     └─ ActiveTerm                               runs attempts, and retries or dead-letters a failed record
//!          ├─ Processor                           takes records from its Attempt, and acknowledges them
//!          └─ Committer                           meanwhile reads ahead, and commits the acknowledgements together
//! ```
//!
//! An *attempt* lasts until the processor fails, or until its input ends. The processors are a Rust handler
//! (`handlers.rs`), the command of `sequor consumer run`, and a Python function.

pub(crate) mod active_term;
pub(crate) mod attempt;
mod committer;
pub(crate) mod error;
mod handlers;
pub(crate) mod processor;
mod record_queue;
mod retry_policy;

use std::{
    fmt,
    future::pending,
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};

use self::{active_term::ActiveTerm, error::HandlerLoopError, retry_policy::RetryPolicy};
use crate::{
    groups::{consumer::Consumer, consumer_builder::ConsumerBuilder},
    protocol::Offset,
};

impl ConsumerBuilder {
    /// Returns a loop that calls a handler for each record of the group, and commits the results exactly once.
    pub fn handler_loop<'a>(self) -> HandlerLoop<'a> {
        HandlerLoop {
            builder: self,
            partitions: None,
            retry_policy: RetryPolicy::default(),
            commits_each: false,
            shutdown: pending().boxed(),
        }
    }
}

/// Calls a handler for each record of a consumer group, and commits the results with the group's offset. Created by
/// [`ConsumerBuilder::handler_loop`].
///
/// ```no_run
/// use sequor_client::{Client, HandlerLoopError, Record};
///
/// async fn bill(client: &Client) -> Result<(), HandlerLoopError> {
///     let billing = client.consumer("billing").topic("orders").handler_loop().max_attempts(5);
///     billing.run(async |order| {
///         let cents: u64 = order.json()?;
///         Ok([Record::new(format!("invoice for {cents} cents")).with_topic("invoices")])
///     }).await?;
///     Ok(())
/// }
/// ```
///
/// The loop waits until this process is the group's active member, and joins again after an outage or a takeover. It
/// calls the handler for one record at a time, in order. The results of each record are in the log exactly once,
/// whichever process is killed. The results and the state of a failed call are discarded.
///
/// # Side effects
///
/// The loop commits finished records together while the handler continues. One commit is in flight, and the records
/// for the next one wait. Each of the two has at most 4,096 records and 512 KiB of results, plus one call that exceeds
/// the limit. After a crash, the next member calls the handler again for these records, and for the current one.
/// [`commit_each`](Self::commit_each) reduces that to the current one.
///
/// A call is cancelled if the member loses its lock, if a commit fails, or after a seek. A panic of the handler ends
/// the loop, and counts as no attempt. The handler must not block its thread: see [`ConsumerBuilder::ttl`].
#[must_use = "nothing happens before `run`"]
pub struct HandlerLoop<'a> {
    builder: ConsumerBuilder,
    partitions: Option<NonZeroU32>,
    retry_policy: RetryPolicy,
    commits_each: bool,
    shutdown: BoxFuture<'a, ()>,
}

/// What a [`HandlerLoop`] has committed. It omits commits whose outcome was unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HandlerLoopSummary {
    /// Number of records that the handler has processed, including retried dead letters.
    pub processed: u64,
    /// Number of records that have become dead letters, for the first time or again.
    pub dead_letters: u64,
    /// Whether the loop has reached its end offset. Otherwise its shutdown came first.
    pub has_reached_end: bool,
}

/// What all terms of one loop share.
#[derive(Debug)]
struct SharedLoopState {
    retry_policy: RetryPolicy,
    end: Option<Offset>,
    processed: AtomicU64,
    dead_letters: AtomicU64,
}

impl<'a> HandlerLoop<'a> {
    /// Retries a failed record, and stores it as a dead letter once it has failed this many times. The first attempt is
    /// always made, and the attempts of earlier members count. By default, a failure of the handler ends the loop.
    ///
    /// Later records wait during the retries. With or without this option, the loop calls the handler once for a dead
    /// letter that is [queued for retry](crate::DeadLetters::retry), and checks for those every 1 to 5 s.
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.retry_policy.max_attempts = Some(attempts);
        self
    }

    /// Sets how many consecutive records of a partition can become dead letters. Default: 10.
    ///
    /// If the next record fails too, a dependency of the handler is probably down. The loop then retries that record
    /// until it succeeds, or fails if it has an [end offset](Self::until_offset).
    pub fn max_consecutive_dead_letters(mut self, records: u32) -> Self {
        self.retry_policy.max_consecutive_dead_letters = records;
        self
    }

    /// Sets the delay before the first retry of a record, which doubles up to `max`. Default: 500 ms and 60 s.
    pub fn backoff(mut self, initial: Duration, max: Duration) -> Self {
        self.retry_policy.initial_backoff = initial;
        self.retry_policy.max_backoff = max;
        self
    }

    /// Divides the records by key hash into at most 60 partitions, which the members share: see
    /// [`ConsumerBuilder::join_partitioned`]. Each partition has its own state. The calls for different partitions run
    /// concurrently within the loop's future.
    pub fn partitions(mut self, partitions: NonZeroU32) -> Self {
        self.partitions = Some(partitions);
        self
    }

    /// Commits each call of the handler before the next one starts, so that a crash repeats the side effects of at most
    /// one call per partition. Each call then costs a round trip to the leader and its quorum.
    pub fn commit_each(mut self) -> Self {
        self.commits_each = true;
        self
    }

    /// Ends the loop once the group has processed the records before `end`, and the dead letters that are queued for
    /// retry. [`Client::bounds`](crate::Client::bounds) returns the current end offset.
    pub fn until_offset(mut self, end: Offset) -> Self {
        self.builder.term_options.end = Some(end);
        self
    }

    /// Ends the loop once `shutdown` completes. The current calls of the handler finish, their results are committed,
    /// and the member leaves the group. A standby returns immediately.
    #[doc(alias = "graceful_shutdown")]
    pub fn until(mut self, shutdown: impl Future + Send + 'a) -> Self {
        self.shutdown = shutdown.map(drop).boxed();
        self
    }

    /// Sets how long the current calls and their commits may take after the shutdown. The loop then cancels them, and
    /// leaves their records to the next member. Default: the [TTL](ConsumerBuilder::ttl).
    pub fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.builder.term_options.shutdown_timeout = Some(timeout);
        self
    }

    /// Limits each wait to join the group. The loop then fails with [`LockError::TimedOut`](crate::LockError::TimedOut)
    /// in [`ConsumerError::Lock`](crate::ConsumerError::Lock). Default: no limit.
    pub fn join_timeout(mut self, timeout: Duration) -> Self {
        self.builder.term_options.join_timeout = Some(timeout);
        self
    }

    /// Passes the warnings about interrupted terms to a function instead of the log.
    #[doc(hidden)]
    pub fn warn_with(mut self, warn: fn(&str)) -> Self {
        self.builder.term_options.warn = Some(warn);
        self
    }

    /// Calls a clone of `task` for each term of the group or of a partition. The task calls [`ActiveTerm::run`] with
    /// its own processor. This is for sequor's own programs.
    #[doc(hidden)]
    pub async fn run_terms<F>(
        self,
        task: impl FnOnce(ActiveTerm) -> F + Clone,
    ) -> Result<HandlerLoopSummary, HandlerLoopError>
    where
        F: Future<Output = Result<(), HandlerLoopError>>,
    {
        let Self { builder, partitions, retry_policy, shutdown, .. } = self;
        let shared = Arc::new(SharedLoopState {
            retry_policy,
            end: builder.term_options.end,
            processed: AtomicU64::default(),
            dead_letters: AtomicU64::default(),
        });

        let term_shared = Arc::clone(&shared);
        let run_term = move |consumer: Consumer| async move {
            let term = consumer.term();
            match task(ActiveTerm::new(consumer, term_shared)).await {
                // The state of the term decides whether the member joins again.
                Err(HandlerLoopError::Consumer(error)) => {
                    Err(HandlerLoopError::Consumer(term.record_error(error)))
                }
                ended => ended,
            }
        };
        let has_shut_down = Arc::new(AtomicBool::new(false));
        let shutdown_flag = Arc::clone(&has_shut_down);
        let shutdown = async move {
            shutdown.await;
            shutdown_flag.store(true, Relaxed);
        };
        match partitions {
            Some(partitions) => Box::pin(builder.run_partitioned(partitions, shutdown, run_term)).await?,
            None => Box::pin(builder.run_until(shutdown, run_term)).await?,
        };

        Ok(HandlerLoopSummary {
            processed: shared.processed.load(Relaxed),
            dead_letters: shared.dead_letters.load(Relaxed),
            has_reached_end: !has_shut_down.load(Relaxed),
        })
    }
}

impl fmt::Debug for HandlerLoop<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("HandlerLoop")
            .field("builder", &self.builder)
            .field("partitions", &self.partitions)
            .field("retry_policy", &self.retry_policy)
            .finish_non_exhaustive()
    }
}
