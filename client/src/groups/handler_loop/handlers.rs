//! The processor that calls an async Rust function.

use std::{marker::PhantomData, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    HandlerLoop, HandlerLoopSummary,
    active_term::ActiveTerm,
    attempt::Attempt,
    error::{HandlerError, HandlerLoopError},
    processor::{AttemptError, FailureAction, FailureCause, FailureReport, Processor},
};
use crate::{protocol::batch::Record, records::tail_record::TailRecord, warning::warn_visibly};

impl HandlerLoop<'_> {
    /// Calls `handler` for each record, and appends the records that it returns, each to its own
    /// [topic](Record::with_topic). Returns at the [end offset](Self::until_offset) or after the
    /// [shutdown](Self::until).
    ///
    /// A handler without results returns `Ok([])`. An async closure can borrow its variables, but cannot own (`move`)
    /// or mutate them. Results that exceed one request (959 KiB) are committed in a
    /// [staged transaction](crate::ConsumerTransaction). A call counts as failed if they exceed 256 MiB, or if one of
    /// them exceeds a record limit.
    ///
    /// # Errors
    ///
    /// - [`HandlerLoopError::Handler`] if a call fails, and [`max_attempts`](Self::max_attempts) is not set.
    /// - [`HandlerLoopError::TooManyDeadLetters`] if too many consecutive records fail before the end offset.
    /// - [`HandlerLoopError::UnusedState`] if the group has state.
    /// - [`HandlerLoopError::Consumer`] with the errors of [`ConsumerBuilder::run`](crate::ConsumerBuilder::run), if
    ///   unprocessed records were trimmed, or if the brokers reject a commit permanently.
    pub fn run<R, F>(
        self,
        handler: impl Fn(TailRecord) -> F + Send + Sync,
    ) -> impl Future<Output = Result<HandlerLoopSummary, HandlerLoopError>> + Send
    where
        F: Future<Output = Result<R, HandlerError>> + Send,
        R: IntoIterator<Item = Record>,
    {
        self.run_batches(1, move |mut records: Vec<TailRecord>| handler(records.swap_remove(0)))
    }

    /// Like [`run`](Self::run), but `handler` also takes the group's state, and returns the new one with its results.
    ///
    /// The state starts as `S::default()`. It is committed as JSON with the results, and can have 511 KiB. It is
    /// serialized after each call, so use [batches](Self::run_batches_with_state) if it is large.
    ///
    /// # Errors
    ///
    /// Fails like [`run`](Self::run), and with [`HandlerLoopError::State`] if the state cannot be converted.
    pub fn run_with_state<S, R, F>(
        self,
        handler: impl Fn(TailRecord, S) -> F + Send + Sync,
    ) -> impl Future<Output = Result<HandlerLoopSummary, HandlerLoopError>> + Send
    where
        F: Future<Output = Result<(R, S), HandlerError>> + Send,
        R: IntoIterator<Item = Record>,
        S: Default + Serialize + DeserializeOwned + Send,
    {
        let handler = move |mut records: Vec<TailRecord>, state: S| handler(records.swap_remove(0), state);
        self.run_batches_with_state(1, handler)
    }

    /// Like [`run`](Self::run), but passes the records that are buffered to one call: at least one, and at most
    /// `records_max`, 4,096 or about 1 MiB. Use it if the handler has a cost per call, such as a database transaction.
    ///
    /// After a failed call, the loop passes one record at a time to find the cause, and then doubles the number.
    ///
    /// # Errors
    ///
    /// Fails like [`run`](Self::run).
    pub fn run_batches<R, F>(
        self,
        records_max: usize,
        handler: impl Fn(Vec<TailRecord>) -> F + Send + Sync,
    ) -> impl Future<Output = Result<HandlerLoopSummary, HandlerLoopError>> + Send
    where
        F: Future<Output = Result<R, HandlerError>> + Send,
        R: IntoIterator<Item = Record>,
    {
        self.run_handler(records_max, false, move |records: Vec<TailRecord>, (): ()| {
            let call = handler(records);
            async move { call.await.map(|results| (Vec::from_iter(results), ())) }
        })
    }

    /// Combines [`run_batches`](Self::run_batches) and [`run_with_state`](Self::run_with_state).
    ///
    /// # Errors
    ///
    /// Fails like [`run_with_state`](Self::run_with_state).
    pub fn run_batches_with_state<S, R, F>(
        self,
        records_max: usize,
        handler: impl Fn(Vec<TailRecord>, S) -> F + Send + Sync,
    ) -> impl Future<Output = Result<HandlerLoopSummary, HandlerLoopError>> + Send
    where
        F: Future<Output = Result<(R, S), HandlerError>> + Send,
        R: IntoIterator<Item = Record>,
        S: Default + Serialize + DeserializeOwned + Send,
    {
        self.run_handler(records_max, true, move |records: Vec<TailRecord>, state: S| {
            let call = handler(records, state);
            async move { call.await.map(|(results, state)| (Vec::from_iter(results), state)) }
        })
    }

    async fn run_handler<S, F>(
        self,
        records_max: usize,
        stores_state: bool,
        handler: impl Fn(Vec<TailRecord>, S) -> F + Send + Sync,
    ) -> Result<HandlerLoopSummary, HandlerLoopError>
    where
        F: Future<Output = Result<(Vec<Record>, S), HandlerError>> + Send,
        S: Default + Serialize + DeserializeOwned + Send,
    {
        let handler = Arc::new(handler);
        let commits_each = self.commits_each;
        let run_term = move |term: ActiveTerm| async move {
            let mut processor = HandlerProcessor::<_, S, F> {
                handler,
                records_max,
                stores_state,
                commits_each,
                call_types: PhantomData,
            };
            term.run(&mut processor).await
        };
        self.run_terms(run_term).await
    }
}

struct HandlerProcessor<H, S, F> {
    handler: Arc<H>,
    records_max: usize,
    stores_state: bool,
    commits_each: bool,
    call_types: PhantomData<fn(S) -> F>,
}

fn state_error(error: serde_json::Error) -> AttemptError {
    AttemptError::Fatal(HandlerLoopError::State(error))
}

impl<H, S, F> Processor for HandlerProcessor<H, S, F>
where
    H: Fn(Vec<TailRecord>, S) -> F + Send + Sync,
    F: Future<Output = Result<(Vec<Record>, S), HandlerError>> + Send,
    S: Default + Serialize + DeserializeOwned + Send,
{
    fn process<'a>(&'a mut self, mut attempt: Attempt<'a>) -> BoxFuture<'a, Result<(), AttemptError>> {
        Box::pin(async move {
            // Each attempt starts with the committed state, so a failed call has no effect on it.
            let mut state: S = match attempt.state() {
                Some(stored) => serde_json::from_slice(stored).map_err(state_error)?,
                None => S::default(),
            };

            while let Some(records) = attempt.next_batch(self.records_max).await {
                let last = records.last().expect("a batch is not empty").offset;
                let results;
                (results, state) = match (self.handler)(records, state).await {
                    Ok(output) => output,
                    Err(error) => return Err(AttemptError::Failed(FailureCause::Record, error)),
                };

                let json =
                    self.stores_state.then(|| serde_json::to_vec(&state)).transpose().map_err(state_error)?;
                attempt.acknowledge(last, results, json.map(Bytes::from)).await;
                if self.commits_each {
                    attempt.flush().await;
                }
            }
            Ok(())
        })
    }

    fn report(&mut self, failure: &FailureReport<'_>) {
        if failure.action != FailureAction::Stop {
            warn_visibly!("consumer group {failure}");
        }
    }

    fn stores_state(&self) -> bool {
        self.stores_state
    }
}
