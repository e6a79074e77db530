//! Waits for the migration lock, and reports slow operations.
//!
//! After a command acquires the lock, it must re-read any state that it read before, because other runners may have
//! changed it.

use std::{convert::Infallible, time::Duration};

use sequor_cli_common::{connection, process_lifecycle::print_progress, reports::migrations::format_event};
use sequor_client::ErrorKind;
use sequor_migrate_state::{MigrationRunner, Migrator, MigratorError};
use tokio::time::sleep;

/// The interval for polling the progress of another runner, and for checking whether old application instances have
/// exited.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether the cluster was unreachable, or this process's lease expired.
pub(crate) fn is_outage(error: &MigratorError) -> bool {
    let is_timeout = |kind| matches!(kind, ErrorKind::Unavailable | ErrorKind::OutcomeUnknown);
    match error {
        MigratorError::Lock(error) => error.is_outage() || is_timeout(error.kind()),
        MigratorError::Call(error) => is_timeout(error.kind()),
        MigratorError::Kv(error) => is_timeout(error.kind()),
        _ => false,
    }
}

/// Acquires the migration lock, retrying through outages. While waiting, prints the progress of the current runner.
///
/// # Errors
/// Fails if the cluster rejects the request.
pub(crate) async fn acquire_runner(
    migrator: &Migrator,
    ttl: Duration,
) -> Result<MigrationRunner, MigratorError> {
    let acquire = async {
        loop {
            match migrator.acquire_runner(connection::default_process_name(), ttl).await {
                Err(error) if is_outage(&error) => sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    };
    tokio::select! {
        run = acquire => run,
        never = report_other_runners(migrator) => match never {},
    }
}

/// Prints the progress of other runners. This is only informational, so errors never end the wait.
async fn report_other_runners(migrator: &Migrator) -> Infallible {
    let mut reader = migrator.event_reader().await.ok();
    let mut reported_runner = None;
    let mut is_unreachable = false;
    loop {
        sleep(POLL_INTERVAL).await;
        let runner = migrator.current_runner_name().await;
        match &runner {
            Ok(Some(runner))
                if reported_runner.as_ref() != Some(runner)
                    && *runner != connection::default_process_name() =>
            {
                print_progress(&format!("waiting for {runner}"));
                reported_runner = Some(runner.clone());
            }
            Err(error) if !is_unreachable => print_progress(&format!("waiting for the cluster: {error}")),
            _ => {}
        }

        is_unreachable = runner.is_err();
        match &mut reader {
            Some(reader) => {
                reader
                    .read_new_events()
                    .await
                    .iter()
                    .flatten()
                    .for_each(|event| print_progress(&format_event(event)));
            }
            None => reader = migrator.event_reader().await.ok(),
        }
    }
}
