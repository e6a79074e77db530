//! A member of a partitioned group. It runs one process of the command per assigned partition.

use std::{ffi::OsString, future::pending, panic::resume_unwind, sync::Arc};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, HasExitCode as _},
    global_flags::GlobalArgs,
    signals::ShutdownSignalListener,
};
use sequor_client::{Client, PartitionedConsumer, protocol::Offset};
use tokio::task::JoinSet;

use super::{
    options::{ConsumeOptions, consumer_failure},
    processing_loop::process_records,
};

/// Processes the partitions assigned to this member. If the command fails in one partition, the others stop gracefully.
pub(super) async fn process_partitions(
    client: &Client,
    partitions: PartitionedConsumer,
    options: &Arc<ConsumeOptions>,
    (command, global): (&[OsString], &GlobalArgs),
    interruptions: &mut ShutdownSignalListener,
) -> Result<(), CliError> {
    let command = Arc::<[OsString]>::from(command);
    let global = Arc::new(global.clone());
    let mut partitions = Some(partitions);
    let mut tasks = JoinSet::new();
    let mut failure = None;
    while partitions.is_some() || !tasks.is_empty() {
        let next = async {
            match &mut partitions {
                Some(partitions) => {
                    partitions.next_before(options.stop_offset.unwrap_or(Offset(u64::MAX))).await
                }
                None => pending().await,
            }
        };
        // Dropping `partitions` stops new assignments, and makes the consumers hand over their partitions.
        tokio::select! {
            Some(ended) = tasks.join_next() => match ended.unwrap_or_else(|error| resume_unwind(error.into_panic())) {
                Ok(()) => {}
                Err(error) => {
                    failure.get_or_insert(error);
                    partitions = None;
                }
            },
            next = next => match next {
                Ok(Some(consumer)) => {
                    tracing::info!(partition = consumer.group().name, "processing");
                    let client = client.clone();
                    let options = Arc::clone(options);
                    let command = Arc::clone(&command);
                    let global = Arc::clone(&global);
                    // Each process of the command receives the signals that this process receives.
                    let mut interruptions = ShutdownSignalListener::listen()?;
                    tasks.spawn(async move {
                        process_records(&client, consumer, &options, (&command, &global), &mut interruptions).await
                    });
                }
                Ok(None) => partitions = None,
                Err(error) => {
                    failure.get_or_insert(match error {
                        error if error.is_outage() && error.exit_code() != CliExitCode::Unreachable => {
                            options.session_expired_error()
                        }
                        error => consumer_failure(error),
                    });
                    partitions = None;
                }
            },
            interruption = interruptions.next() => {
                if tasks.is_empty() {
                    return Err(interruption.into());
                }
                partitions = None;
            }
        }
    }
    failure.map_or(Ok(()), Err)
}
