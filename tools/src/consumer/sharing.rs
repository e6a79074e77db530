//! A member that shares the work of its group. Each of its partitions has a process of the command.

use std::{ffi::OsString, future::pending, panic::resume_unwind, sync::Arc};

use tokio::task::JoinSet;

use sequor_client::{Client, Partitions, protocol::Offset};

use super::{
    processing::process,
    way::{Way, stopped},
};
use sequor_cli_common::{global::Global, exit::{Exit, Failure, Verdict as _}, interruption::Interruptions};

/// Processes the partitions that this member gets. If the command fails in one of them, the others end in peace.
pub(super) async fn share(
    client: &Client,
    partitions: Partitions,
    way: &Arc<Way>,
    (command, global): (&[OsString], &Global),
    interruptions: &mut Interruptions,
) -> Result<(), Failure> {
    let (command, global) = (Arc::<[OsString]>::from(command), Arc::new(global.clone()));
    let (mut partitions, mut at_work) = (Some(partitions), JoinSet::new());
    let mut failure = None;
    while partitions.is_some() || !at_work.is_empty() {
        let next = async {
            match &mut partitions {
                Some(partitions) => partitions.next_before(way.end.unwrap_or(Offset(u64::MAX))).await,
                None => pending().await,
            }
        };
        // Without `partitions`, no member takes further ones, and its consumers hand over those that it has.
        tokio::select! {
            Some(ended) = at_work.join_next() => match ended.unwrap_or_else(|error| resume_unwind(error.into_panic())) {
                Ok(()) => {}
                Err(error) => {
                    failure.get_or_insert(error);
                    partitions = None;
                }
            },
            next = next => match next {
                Ok(Some(consumer)) => {
                    tracing::info!(partition = consumer.group().name, "processing");
                    let (client, way, command, global) =
                        (client.clone(), Arc::clone(way), Arc::clone(&command), Arc::clone(&global));
                    // Each process of the command gets the signals that this one gets.
                    let mut interruptions = Interruptions::listen()?;
                    at_work.spawn(async move {
                        process(&client, consumer, &way, (&command, &global), &mut interruptions).await
                    });
                }
                Ok(None) => partitions = None,
                Err(error) => {
                    failure.get_or_insert(match error {
                        error if error.is_outage() && error.exit() != Exit::Unreachable => way.unheard(),
                        error => stopped(error),
                    });
                    partitions = None;
                }
            },
            interruption = interruptions.next() => {
                if at_work.is_empty() {
                    return Err(interruption.into());
                }
                partitions = None;
            }
        }
    }
    failure.map_or(Ok(()), Err)
}
