//! Waits for tasks that end by themselves after the last fault. The wait goes on while the tasks make progress and all
//! brokers live.
//!
//! Nobody knows how much work the tasks have left, so only their silence has a limit. Without that limit, a log that no
//! broker can deliver would block the run for ever.

use std::time::Duration;

use tokio::{
    task::{JoinError, JoinSet},
    time::{Instant, timeout},
};

use sequor_cli_common::exit::{Exit, Failure};
use sequor_cli::local::cluster::LOOK;

/// Who is waited for.
#[derive(Debug)]
pub(super) struct Vigil {
    /// What they do, in words.
    pub(super) what: &'static str,
    /// The longest silence.
    pub(super) patience: Duration,
}

impl Vigil {
    /// Waits until all have ended; `heard` counts what they have done so far, and `check` is asked whether all brokers
    /// live.
    ///
    /// # Errors
    /// What the first of them says that fails; that nothing happens for too long; what `check` says.
    pub(super) async fn keep(
        &self,
        tasks: &mut JoinSet<Result<(), Failure>>,
        heard: impl Fn() -> u64,
        mut check: impl FnMut() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut last, mut since) = (heard(), Instant::now());
        while !tasks.is_empty() {
            if let Ok(Some(ended)) = timeout(LOOK, tasks.join_next()).await {
                joined(ended)?;
                since = Instant::now();
            }
            check()?;
            let now = heard();
            if now != last {
                (last, since) = (now, Instant::now());
            }
            if since.elapsed() > self.patience {
                let (what, seconds) = (self.what, self.patience.as_secs());
                return Err(Exit::Unhealthy.because(format!(
                    "nothing is wrong any more, and {what} stood still for {seconds} s, before it was done"
                )));
            }
        }
        Ok(())
    }
}

/// What those that have ended have come to. The others go on.
pub(super) fn found(tasks: &mut JoinSet<Result<(), Failure>>) -> Result<(), Failure> {
    std::iter::from_fn(|| tasks.try_join_next()).try_for_each(joined)
}

/// What came of one that has ended. A panic goes on in whoever asks.
fn joined(ended: Result<Result<(), Failure>, JoinError>) -> Result<(), Failure> {
    ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

#[cfg(test)]
mod tests {
    use std::{
        future::pending,
        sync::{
            Arc,
            atomic::{AtomicU64, Ordering},
        },
    };

    use tokio::time::sleep;

    use super::*;

    const MINUTE: Vigil = Vigil { what: "nothing", patience: Duration::from_secs(60) };

    fn said(kept: Result<(), Failure>) -> String {
        match kept {
            Err(failure @ Failure::Told { .. }) => failure.to_string(),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_has_an_end() {
        let mut tasks = JoinSet::<Result<(), Failure>>::new();
        tasks.spawn(pending());
        let said = said(MINUTE.keep(&mut tasks, || 7, || Ok(())).await);
        assert!(said.contains("nothing"), "{said}");
    }

    #[tokio::test(start_paused = true)]
    async fn who_does_something_is_waited_for() {
        let (heard, mut tasks) = (Arc::new(AtomicU64::new(0)), JoinSet::<Result<(), Failure>>::new());
        let worker = Arc::clone(&heard);
        tasks.spawn(async move {
            for _ in 0..20 {
                sleep(MINUTE.patience / 10).await;
                worker.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });
        let kept = MINUTE.keep(&mut tasks, || heard.load(Ordering::Relaxed), || Ok(())).await;
        kept.unwrap_or_else(|error| panic!("{error:?}"));
        assert_eq!(heard.load(Ordering::Relaxed), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_broker_that_dies_ends_the_wait() {
        let mut tasks = JoinSet::<Result<(), Failure>>::new();
        tasks.spawn(pending());
        let dead = || Err(Exit::Unhealthy.because("broker 2 ended by itself"));
        let said = said(Vigil { patience: Duration::MAX, ..MINUTE }.keep(&mut tasks, || 7, dead).await);
        assert!(said.contains("broker 2"), "{said}");
    }
}
