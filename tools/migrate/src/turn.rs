//! How a command waits until it is the runner, and how it says what takes long.
//!
//! A command that gets the turn reads anew what it has read before: other runners have worked meanwhile.

use std::{convert::Infallible, pin::pin, time::Duration};

use sequor_client::Client;
use sequor_jobs::{Migrator, MigratorError, Run};
use tokio::time::{Instant, sleep, timeout};

use sequor_cli::{
    command_line::global::Global,
    exit::{Exit, Failure, Verdict as _},
    remote,
    terminal::words::time,
};

use crate::telling::{line, say};

/// Pause between two looks at what another runner does, or whether old instances have ended.
pub(crate) const LOOK: Duration = Duration::from_millis(500);
/// After so long, people hear that a database has not answered yet. Each later silence is twice as long.
const SILENCE: Duration = Duration::from_secs(15);

/// Works with a client. After an error the client says goodbye, too: so the next runner need not wait for the lock.
pub(crate) async fn connected(
    global: &Global,
    work: impl AsyncFnOnce(&Client) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let client = remote::connect(global).await?;
    let worked = work(&client).await;
    client.close().await;
    worked
}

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
                say(&format!("waits for {runner}"));
                told = Some(runner.clone());
            }
            Err(error) if !is_away => say(&format!("waits for the cluster: {error}")),
            _ => {}
        }
        is_away = runner.is_err();
        match &mut news {
            Some(news) => news.read().await.iter().flatten().for_each(|event| say(&line(event))),
            None => news = migrator.news().await.ok(),
        }
    }
}

/// Waits for a database, and says from time to time for `what`.
pub(crate) async fn patiently<T>(what: &str, work: impl Future<Output = T>) -> T {
    let (mut work, mut silence, begun) = (pin!(work), SILENCE, Instant::now());
    loop {
        if let Ok(done) = timeout(silence, &mut work).await {
            return done;
        }
        say(&format!("has waited {} for {what}", time(Duration::from_secs(begun.elapsed().as_secs()))));
        silence *= 2;
    }
}
