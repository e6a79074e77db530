//! How a command waits until it is the runner, and how it says what takes long.
//!
//! A command that gets the turn reads anew what it has read before: other runners have worked meanwhile.

use std::{convert::Infallible, time::Duration};

use sequor_jobs::{Migrator, MigratorError, Run};
use tokio::time::sleep;

use sequor_cli_common::{exit::{Exit, Verdict as _}, remote};

use crate::telling::line;
use sequor_cli_common::program::print_progress;

/// Pause between two looks at what another runner does, or whether old instances have ended.
pub(crate) const LOOK: Duration = Duration::from_millis(500);

/// Whether the cluster could not be reached, or has heard nothing of this process for too long.
pub(crate) fn is_outage(error: &MigratorError) -> bool {
    matches!(error, MigratorError::Lock(error) if error.is_outage()) || error.exit() == Exit::Unreachable
}

/// Waits until this is the one that runs migrations, also through an outage. Meanwhile it tells what the other one
/// does.
///
/// # Errors
/// If the cluster refuses it.
pub(crate) async fn lead(migrator: &Migrator, ttl: Duration) -> Result<Run, MigratorError> {
    let take = async {
        loop {
            match migrator.run(remote::own_name(), ttl).await {
                Err(error) if is_outage(&error) => sleep(LOOK).await,
                taken => return taken,
            }
        }
    };
    tokio::select! {
        run = take => run,
        never = follow(migrator) => match never {},
    }
}

/// Tells what other runners do. That is only for people, so no error ends the wait.
async fn follow(migrator: &Migrator) -> Infallible {
    let (mut news, mut told, mut is_away) = (migrator.news().await.ok(), None, false);
    loop {
        sleep(LOOK).await;
        let runner = migrator.runner().await;
        match &runner {
            Ok(Some(runner)) if told.as_ref() != Some(runner) && *runner != remote::own_name() => {
                print_progress(&format!("waits for {runner}"));
                told = Some(runner.clone());
            }
            Err(error) if !is_away => print_progress(&format!("waits for the cluster: {error}")),
            _ => {}
        }
        is_away = runner.is_err();
        match &mut news {
            Some(news) => news.read().await.iter().flatten().for_each(|event| print_progress(&line(event))),
            None => news = migrator.news().await.ok(),
        }
    }
}
