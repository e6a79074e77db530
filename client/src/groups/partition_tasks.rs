//! The loop that runs an application's task for each partition that is assigned to its process.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::{sync::watch, time::Instant};

use crate::{
    groups::{
        consumer::Consumer,
        consumer_builder::{ConsumerBuilder, GroupExistence},
        consumer_terms::run_term,
        error::ConsumerError,
        partitions::PartitionedConsumer,
    },
    records::tail::NO_END,
    terms::{RestartBackoff, ShutdownSignal, TermOutcome},
    warning::format_error_chain,
};

impl ConsumerBuilder {
    /// [Joins a partitioned group](Self::join_partitioned), and runs a clone of `task` for each assigned partition.
    ///
    /// Each task behaves as in [`run_until`](Self::run_until): after a rebalance or an outage its result does not
    /// count, and a new one starts at the partition's last commit. The tasks run concurrently within the returned
    /// future, so a task must spawn work that needs a core of its own.
    ///
    /// Returns `None` once `shutdown` completes; pass `std::future::pending::<()>()` to run without one. The member
    /// does not take a partition again whose task has returned `Ok`. It returns `Some` when no partition is left.
    ///
    /// # Errors
    ///
    /// Returns the first error of a task, after the other tasks have shut down. Also fails like
    /// [`join_partitioned`](Self::join_partitioned) and [`PartitionedConsumer::next`], except in an outage.
    pub async fn run_partitioned<E, F>(
        self,
        partitions: NonZeroU32,
        shutdown: impl Future + Send,
        task: impl FnOnce(Consumer) -> F + Clone,
    ) -> Result<Option<()>, E>
    where
        F: Future<Output = Result<(), E>>,
        E: From<ConsumerError>,
    {
        let mut shutdown = ShutdownSignal::new(shutdown);
        let mut existence = GroupExistence::Unknown;
        let mut backoff = RestartBackoff::default();
        let mut finished = BTreeSet::new();
        loop {
            let join = Box::pin(async {
                backoff.wait().await;
                let join = Box::pin(self.clone().join_partitioned_with_existence_hint(partitions, existence));
                self.term_options.limit_join(join).await
            });
            let Some(member) = shutdown.run_unless_triggered(join).await else { return Ok(None) };
            let member = member?;
            existence = GroupExistence::Existing;
            let started_at = Instant::now();

            let tasks = run_member(member, &self, &mut finished, &mut shutdown, task.clone());
            match Box::pin(tasks).await? {
                TermOutcome::Finished(()) => return Ok(Some(())),
                TermOutcome::ShutDown => return Ok(None),
                TermOutcome::Interrupted => backoff.record_interruption(started_at),
            }
        }
    }
}

/// Runs tasks until the membership ends, shuts the remaining ones down, and leaves the group. Adds the name of each
/// partition whose task has returned `Ok` to `finished`.
async fn run_member<E, F>(
    mut member: PartitionedConsumer,
    builder: &ConsumerBuilder,
    finished: &mut BTreeSet<String>,
    shutdown: &mut ShutdownSignal<'_>,
    task: impl FnOnce(Consumer) -> F + Clone,
) -> Result<TermOutcome<()>, E>
where
    F: Future<Output = Result<(), E>>,
    E: From<ConsumerError>,
{
    let end = builder.term_options.end.unwrap_or(NO_END);
    let stop_tasks = watch::Sender::new(());
    let mut backoffs = BTreeMap::new();
    let mut tasks = FuturesUnordered::new();
    let mut outcome = loop {
        tokio::select! {
            biased;
            Some(ended) = tasks.next() => {
                let EndedTask { partition, backoff, outcome } = ended;
                match outcome {
                    Ok(TermOutcome::Finished(())) => drop(finished.insert(partition)),
                    Ok(_) => drop(backoffs.insert(partition, backoff)),
                    Err(error) => break Err(error),
                }
            }
            next = shutdown.run_unless_triggered(member.next_unfinished(end, finished)) => match next {
                Some(Ok(Some(consumer))) => {
                    let backoff = backoffs.remove(&consumer.group().name).unwrap_or_default();
                    tasks.push(run_partition(consumer, backoff, builder, stop_tasks.subscribe(), task.clone()));
                }
                Some(Ok(None)) => break Ok(TermOutcome::Finished(())),
                // The next join fails if the group was deleted or repartitioned.
                Some(Err(error))
                    if error.is_outage() || matches!(error, ConsumerError::Superseded | ConsumerError::Deleted) =>
                {
                    builder.term_options.warn(&format!(
                        "consumer group {} is joined again, and continues at its last commits: {}",
                        member.group(),
                        format_error_chain(&error)
                    ));
                    break Ok(TermOutcome::Interrupted);
                }
                Some(Err(error)) => break Err(error.into()),
                None => break Ok(TermOutcome::ShutDown),
            },
        }
    };

    drop(stop_tasks);
    while let Some(ended) = tasks.next().await {
        if let (Ok(_), Err(error)) = (&outcome, ended.outcome) {
            outcome = Err(error);
        }
    }
    member.leave_with_timeout().await;
    outcome
}

struct EndedTask<E> {
    /// The partition's name, such as `billing/0`.
    partition: String,
    /// The delay before this member starts another task for the partition.
    backoff: RestartBackoff,
    outcome: Result<TermOutcome<()>, E>,
}

/// Waits for the backoff, and runs the task of one partition. The task is shut down when `stop` closes.
async fn run_partition<E, F: Future<Output = Result<(), E>>>(
    consumer: Consumer,
    mut backoff: RestartBackoff,
    builder: &ConsumerBuilder,
    mut stop: watch::Receiver<()>,
    task: impl FnOnce(Consumer) -> F,
) -> EndedTask<E> {
    let partition = consumer.group().name.clone();
    let mut shutdown = ShutdownSignal::new(stop.changed());
    shutdown.run_unless_triggered(backoff.wait()).await;

    let started_at = Instant::now();
    let outcome = run_term(consumer, builder, &mut shutdown, task).await;
    backoff.record_interruption(started_at);
    EndedTask { partition, backoff, outcome }
}
