//! A member of a consumer group: runs the library's handler loop, with a supervised command in each term.

use std::{
    future::pending,
    mem,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, HasExitCode as _},
    global_flags::GlobalArgs,
    signals::{ShutdownSignal, ShutdownSignalListener},
    terminal::{
        cluster_wait_notice::print_wait_notice,
        humanize::{format_count_with_noun, format_ungrouped_count},
        sanitize::sanitize,
        shell_quoting,
    },
};
use sequor_client::{
    Client, ConsumerError, HandlerLoop, HandlerLoopError, LockError,
    processor::ActiveTerm,
    protocol::{Offset, RecordFilter},
};
use tokio::{sync::watch, task::yield_now, time::sleep};

use super::{command_processor::CommandProcessor, member_exit::MemberExit, options::ConsumeOptions};
use crate::{
    records::topic::find_topic,
    supervisor::{FORWARD_SIGNALS, LockLostError, Supervisor},
};

/// How often a member with `--until-end` checks whether the cluster is reachable.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A member of a consumer group.
#[derive(Debug)]
pub(super) struct GroupMember<'a> {
    pub(super) client: &'a Client,
    pub(super) group: &'a str,
    /// The topic that the group reads, or `None` for the log.
    pub(super) topic: Option<&'a str>,
    pub(super) options: ConsumeOptions,
    pub(super) global: &'a GlobalArgs,
    pub(super) exit: MemberExit,
}

impl GroupMember<'_> {
    /// Processes records until the group reaches its end, the command fails, or a signal arrives.
    pub(super) async fn run(
        &self,
        mut handler_loop: HandlerLoop<'_>,
        interruptions: &mut ShutdownSignalListener,
    ) -> Result<(), CliError> {
        // Each term takes a listener that was created before it, so that it also gets a signal from its start.
        let next_listener = Mutex::new(ShutdownSignalListener::listen()?);
        if self.options.stops_at_end {
            handler_loop = handler_loop.until_offset(interruptions.run_until_signal(self.find_end()).await?);
        }

        let active_terms = watch::Sender::new(());
        let mut signal = None;
        let run_term = async |term| {
            let active = active_terms.subscribe();
            let ended = self.run_term(term, &next_listener).await;
            drop(active);
            // The loop has to see a resulting shutdown before it decides whether to join again.
            yield_now().await;
            ended
        };
        let ended = handler_loop
            .warn_with(print_wait_notice)
            // The supervisor decides how long a command may take to exit.
            .shutdown_timeout(Duration::MAX)
            .until(async { signal = self.wait_for_shutdown(interruptions, &active_terms).await })
            .run_terms(run_term);
        let ended = Box::pin(ended).await;

        if let Some(signal) = signal {
            self.exit.set_if_unset(signal.into());
        }
        self.exit.result()?;
        match ended.map_err(|error| self.to_cli_error(error))?.dead_letters {
            0 => Ok(()),
            dead_letters => Err(CliExitCode::Error.with_message(format!(
                "not all records were processed: this run dead-lettered {}. See `sequor consumer dead-letters {}`",
                format_count_with_noun(dead_letters, "record"),
                shell_quoting::quote_path(self.group.as_ref())
            ))),
        }
    }

    /// Returns the current end offset. A missing topic is an error: a mistyped name would otherwise succeed without
    /// processing anything.
    async fn find_end(&self) -> Result<Offset, CliError> {
        let name = self.topic.map(|name| name.strip_suffix("#*").unwrap_or(name));
        if let Some(name) = name.filter(|name| !name.ends_with('*')) {
            find_topic(self.client, name).await?;
        }
        Ok(self.client.bounds(self.topic).await?.end)
    }

    /// Waits until the member has a reason to exit. Returns the signal, if that is the reason.
    ///
    /// Commands get a signal from their supervisors. Those of partitions also get EOF, so that they hand over. The
    /// command of a whole group keeps its input, and decides.
    async fn wait_for_shutdown(
        &self,
        interruptions: &mut ShutdownSignalListener,
        active_terms: &watch::Sender<()>,
    ) -> Option<ShutdownSignal> {
        let signal = async {
            let signal = interruptions.next().await;
            if !self.options.is_partitioned {
                active_terms.closed().await;
            }
            signal
        };
        tokio::select! {
            biased;
            () = self.exit.wait() => {}
            signal = signal => return Some(signal),
            failure = self.wait_until_unreachable() => self.exit.set_if_unset(failure),
        }
        None
    }

    /// With `--until-end`, waits until a request times out. The handler loop would wait for any outage to end.
    async fn wait_until_unreachable(&self) -> CliError {
        if !self.options.stops_at_end {
            return pending().await;
        }
        loop {
            sleep(HEALTH_CHECK_INTERVAL).await;
            let is_healthy = self.client.health().borrow().is_healthy();
            if !is_healthy
                && let Err(error) = self.client.bounds(self.topic).await
                && error.is_outage()
            {
                return error.into();
            }
        }
    }

    /// Runs the command for one term of the group or of a partition.
    async fn run_term(
        &self,
        term: ActiveTerm,
        next_listener: &Mutex<ShutdownSignalListener>,
    ) -> Result<(), HandlerLoopError> {
        tracing::info!(group = term.consumer().group().name, "processing");
        let supervisor = Supervisor::new(term.consumer().lock().validity(), FORWARD_SIGNALS, self.global);
        let mut processor =
            CommandProcessor { options: &self.options, supervisor: &supervisor, exit: &self.exit };
        let supervised = async {
            let replacement = ShutdownSignalListener::listen()?;
            let mut interruptions =
                mem::replace(&mut *next_listener.lock().unwrap_or_else(PoisonError::into_inner), replacement);
            supervisor.supervise(&mut interruptions, async { Ok(term.run(&mut processor).await) }).await
        };

        match supervised.await {
            // The processor has set the member's exit.
            Ok(Err(HandlerLoopError::Handler { .. } | HandlerLoopError::TooManyDeadLetters { .. })) => {}
            Ok(Err(HandlerLoopError::Consumer(error)))
                if self.options.stops_at_end && error.exit_code() == CliExitCode::Unreachable =>
            {
                self.exit.set_if_unset(error.into());
            }
            Ok(ended) => return ended,
            Err(failure) if failure.is::<LockLostError>() => {
                return Err(ConsumerError::Lock(LockError::Lost).into());
            }
            Err(failure) => self.exit.set_if_unset(failure),
        }
        Ok(())
    }

    fn to_cli_error(&self, error: HandlerLoopError) -> CliError {
        match error {
            HandlerLoopError::Consumer(error) => consumer_error_to_cli_error(self.group, self.topic, error),
            HandlerLoopError::UnusedState(group) => CliExitCode::Precondition.with_message(format!(
                "no record was processed: group {} stores state, but --state was not given, so the command would not \
                 receive that state. Pass --state, as in earlier runs",
                sanitize(&group)
            )),
            error => CliExitCode::Error.with_message("the group cannot continue").caused_by(&error),
        }
    }
}

/// Describes a filter by the flags that create it.
fn describe_filter(filter: &RecordFilter) -> String {
    let producer = filter.producer.as_ref().map(|name| format!("--producer {}", sanitize(name)));
    let keys = filter.keys.as_ref().map(|keys| format!("--key {}", sanitize(&String::from_utf8_lossy(keys))));
    let topic = filter.topic_selector().map(|name| format!("--topic {}", sanitize(&name)));
    let flags: Vec<_> = topic.into_iter().chain(producer).chain(keys).collect();
    if flags.is_empty() {
        "without --producer and --key".to_owned()
    } else {
        format!("with {}", flags.join(" "))
    }
}

/// Converts the error that has ended a member into a message for the user.
fn consumer_error_to_cli_error(group: &str, topic: Option<&str>, error: ConsumerError) -> CliError {
    let display_name = sanitize(group);
    let reason = match error {
        ConsumerError::FilterMismatch(filter)
            if !filter.has_same_topics(&topic.map(RecordFilter::topic).unwrap_or_default()) =>
        {
            format!(
                "group {display_name} reads {}, and cannot change that. Use a different name for a new group",
                filter
                    .topic_selector()
                    .map_or("the whole log".to_owned(), |name| format!("the topic {name}"))
            )
        }
        ConsumerError::FilterMismatch(filter) => format!(
            "group {display_name} was created {}, and has moved past all other records. Use a different name for a new \
             group. Or pass --change-filter to keep this group's position; `sequor consumer seek` can then rewind it",
            describe_filter(&filter)
        ),
        ConsumerError::PartitionCountMismatch(partitions) => {
            let has = partitions.map_or("no partitions".to_owned(), |partitions| {
                let count = format_ungrouped_count(partitions.get().into(), "partition");
                format!("{count}, so start it with --partitions {partitions}")
            });
            format!(
                "group {display_name} has {has}. The partition count can change only when all partitions are at \
                 the same offset: stop its members, and run it once as before with --until-end. A group with \
                 state or dead letters cannot change its partition count"
            )
        }
        ConsumerError::Reconfigured => {
            return CliExitCode::Precondition.with_message(format!(
                "the filter or the partition count of group {display_name} was changed while this member was on \
                 standby or disconnected. This member exits and leaves the group unchanged. See `sequor consumer \
                 list`"
            ));
        }
        ConsumerError::NameTaken(name) if name == group => {
            format!("{display_name} is a partition of another group, which processes it")
        }
        ConsumerError::NameTaken(name) => {
            let name = sanitize(&name);
            format!(
                "a group named {name} exists, and a partition of {display_name} would have the same name. Choose a \
                 different name"
            )
        }
        ConsumerError::Lock(LockError::SlotsMismatch { slots }) => {
            let has = if slots == 1 {
                "without --partitions".to_owned()
            } else {
                format!("with --partitions {slots}")
            };
            format!(
                "other members of group {display_name} were started {has}, so start this one like them, or stop \
                 them first"
            )
        }
        ConsumerError::Deleted => {
            return CliError::from(error).context(format!("group {display_name} was deleted"));
        }
        ConsumerError::Lock(LockError::TimedOut) => return LockError::TimedOut.into(),
        ConsumerError::Trimmed { .. } => {
            let word = shell_quoting::quote_path(group.as_ref());
            return CliExitCode::Error
                .with_message(format!("{error}. `sequor consumer seek {word} --skip-trimmed` skips them"));
        }
        error => return error.into(),
    };
    CliExitCode::Precondition.with_message(format!("cannot join the group: {reason}"))
}
