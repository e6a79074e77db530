//! The life cycle of a consumer group member. The member rejoins the group whenever another member may have taken over.

use std::{
    ffi::OsString,
    num::NonZeroU32,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::GlobalArgs,
    signals::ShutdownSignalListener,
    terminal::{
        cluster_wait_notice::print_wait_notice,
        humanize::{format_count_with_noun, format_ungrouped_count},
        sanitize::sanitize,
        shell_quoting,
    },
};
use sequor_client::{Client, ConsumerBuilder, ConsumerError, LockError, protocol::RecordFilter};
use tokio::time::sleep;

use super::{
    options::{ConsumeOptions, consumer_failure},
    partitioned_member::process_partitions,
    processing_loop::process_records,
};
use crate::records::topic::find_topic;

/// Delay before a member rejoins its group.
const REJOIN_DELAY: Duration = Duration::from_secs(1);

/// A member of a consumer group.
#[derive(Debug)]
pub(super) struct GroupMember<'a> {
    pub(super) client: &'a Client,
    pub(super) group: &'a str,
    /// The topic that the group reads, or `None` for the log.
    pub(super) topic: Option<&'a str>,
    pub(super) builder: ConsumerBuilder,
    /// Number of partitions, if the group is partitioned.
    pub(super) partition_count: Option<NonZeroU32>,
}

impl GroupMember<'_> {
    /// Processes records until the group reaches its end, the command fails, or a signal arrives.
    pub(super) async fn run(
        &self,
        options: ConsumeOptions,
        command: (&[OsString], &GlobalArgs),
        interruptions: &mut ShutdownSignalListener,
    ) -> Result<(), CliError> {
        if options.stops_at_end {
            // Joining the group retries for as long as the cluster is unreachable. With `--until-end` that must be an
            // error instead, so contact the cluster first.
            // A missing topic is an error too: a mistyped name would otherwise succeed without processing anything.
            let contact = async {
                let name = self.topic.map(|name| name.strip_suffix("#*").unwrap_or(name));
                match name.filter(|name| !name.ends_with('*')) {
                    Some(name) => find_topic(self.client, name).await.map(drop),
                    None => Ok(self.client.end().await.map(drop)?),
                }
            };
            interruptions.run_until_signal(contact).await?;
        }

        let mut options = Arc::new(options);
        while let Err(failure) = self.join_and_process(&mut options, command, interruptions).await {
            if !options.should_rejoin(&failure) {
                return Err(failure);
            }
            let group = sanitize(self.group);
            if !interruptions.run_until_signal(self.group_exists(&options)).await? {
                // Fail instead of rejoining, which would recreate the deleted group.
                return Err(failure.context(format!("group {group} was deleted")));
            }
            print_wait_notice(&format!("rejoining group {group}: {failure}"));
        }

        match options.dead_letter_count.load(Ordering::Relaxed) {
            0 => Ok(()),
            dead_letters => Err(CliExitCode::Error.with_message(format!(
                "not all records were processed: this run dead-lettered {}. See `sequor consumer dead-letters {}`",
                format_count_with_noun(dead_letters, "record"),
                shell_quoting::quote_path(self.group.as_ref())
            ))),
        }
    }

    /// Joins the group and processes records until the membership ends.
    async fn join_and_process(
        &self,
        options: &mut Arc<ConsumeOptions>,
        command: (&[OsString], &GlobalArgs),
        interruptions: &mut ShutdownSignalListener,
    ) -> Result<(), CliError> {
        let builder = self.builder.clone();
        let to_failure = |error| join_error_to_cli_error(self.group, self.topic, error);
        match self.partition_count {
            Some(partitions) => {
                let shared = async { builder.join_partitioned(partitions).await.map_err(to_failure) };
                let partitions =
                    interruptions.run_until_signal(options.join_wait.with_timeout(shared)).await?;
                self.init_stop_offset(options).await?;
                process_partitions(self.client, partitions, options, command, interruptions).await
            }
            None => {
                let consumer = interruptions
                    .run_until_signal(
                        options.join_wait.with_timeout(async { builder.join().await.map_err(to_failure) }),
                    )
                    .await?;
                self.init_stop_offset(options).await?;
                process_records(self.client, consumer, options, command, interruptions).await
            }
        }
    }

    /// Returns whether the group still exists. Retries until the cluster responds.
    async fn group_exists(&self, options: &ConsumeOptions) -> Result<bool, CliError> {
        loop {
            sleep(REJOIN_DELAY).await;
            match self.client.groups().partitions(self.group).await.map_err(CliError::from) {
                Err(failure) if options.should_rejoin(&failure) => {}
                partitions => return Ok(!partitions?.is_empty()),
            }
        }
    }

    /// With `--until-end`, records the log's current end offset as the offset at which to stop. Only the first join
    /// does this.
    async fn init_stop_offset(&self, options: &mut Arc<ConsumeOptions>) -> Result<(), CliError> {
        if let Some(options) =
            Arc::get_mut(options).filter(|options| options.stops_at_end && options.stop_offset.is_none())
        {
            options.stop_offset = Some(self.client.bounds(self.topic).await?.end);
        }
        Ok(())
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

/// Converts an error from joining the group into a message for the user.
fn join_error_to_cli_error(group: &str, topic: Option<&str>, error: ConsumerError) -> CliError {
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
        error => return consumer_failure(error),
    };
    CliExitCode::Precondition.with_message(format!("cannot join the group: {reason}"))
}
