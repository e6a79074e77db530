//! The command of one due time, from its start to its outcome.

use std::{
    process::Stdio,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use sequor_jobs::{Due, Outcome, Past, Schedules};

use sequor_cli_common::schedules::outcome::Ended;
use sequor_cli_common::{exit::{Exit, Failure}, terminal::{output, visible::visible, words::{moment, time}}};
use crate::supervisor::{Command, End, Place, Printed, Supervisor, lost};

/// Pause after an error.
pub(super) const PAUSE: Duration = Duration::from_secs(1);

pub(super) fn say(text: &str) {
    output::say("sequor cron", &visible(text));
}

/// Says what could not be done, and pauses before the next try.
///
/// # Errors
/// If this client is not allowed to do it: to wait would not help.
pub(super) async fn pause_after(what: &str, failure: Failure) -> Result<(), Failure> {
    if let Failure::Told { exit: Exit::NotAllowed, .. } = failure {
        // The brokers name the least rule for one request, which may be another one.
        let text = "the cluster refuses this worker. It needs the rule `cron`: see `sequor access list`";
        return Err(Exit::NotAllowed.because(format!("{what}: {text}")));
    }
    say(&format!("{what}: {failure}"));
    sleep(PAUSE).await;
    Ok(())
}

/// Asks the cluster until it has answered.
///
/// # Errors
/// As of [`pause_after`].
pub(super) async fn insist<T, E: Into<Failure>, F: Future<Output = Result<T, E>>>(
    what: &str,
    ask: impl Fn() -> F,
) -> Result<T, Failure> {
    loop {
        match ask().await.map_err(Into::into) {
            Ok(answer) => return Ok(answer),
            Err(failure) => pause_after(what, failure).await?,
        }
    }
}

/// A due time that this worker has taken.
pub(super) struct Job {
    pub(super) due: Due,
    pub(super) schedules: Schedules,
    pub(super) supervisor: Supervisor,
}

impl Job {
    /// Runs the command, and writes what became of it.
    pub(super) async fn run(self, mut place: Place) {
        let Self { due, schedules, supervisor } = &self;
        let what = format!("{}: cannot write what became of it", due.name);
        let written = match self.outcome(&mut place).await {
            Ok(outcome) => {
                self.tell(&outcome);
                insist(&what, || schedules.end(due, outcome.clone())).await.map(drop)
            }
            Err(why) => {
                let why =
                    if why == lost() { "this machine has lost the cluster" } else { "this worker ends" };
                say(&format!("{}: stopped, because {why}", due.name));
                // The lease may go on: log time stands still while no broker runs. Then only this worker can say that
                // the command does not.
                insist(&what, || schedules.abandon(due)).await
            }
        };
        if let Err(refusal) = written {
            supervisor.refuse(refusal);
        }
    }

    /// Runs the command. An error says why it has no outcome: then the rules for an interruption count.
    async fn outcome(&self, place: &mut Place) -> Result<Outcome, Failure> {
        let (Due { due_ms, schedule, interruptions, .. }, begun) = (&self.due, Instant::now());
        let command = Command::new(&schedule.command).unattended().env("SEQUOR_DUE", moment(*due_ms));
        let (end, last_line) =
            match place.start(command.limit(schedule.limit).stdout(Stdio::piped()).pipe_stderr(true)) {
                Err(why) if self.supervisor.stop().is_some() => return Err(why),
                Err(error) => (End::Code(127), error.to_string()),
                Ok(outputs) => {
                    let printed = Printed::by(outputs);
                    let end = tokio::select! {
                        end = place.ended() => end?,
                        () = self.cancelled() => {
                            place.cancel();
                            place.ended().await?
                        }
                    };
                    (end, if end == End::Code(0) { String::new() } else { printed.last_line().await })
                }
            };
        let worker = self.due.worker.clone().unwrap_or_default();
        let took_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        let reason = match end {
            End::Code(code) => {
                return Ok(Outcome::Ran {
                    worker,
                    code: code.into(),
                    took_ms,
                    last_line,
                    interruptions: *interruptions,
                });
            }
            End::Overdue => format!("it took longer than {}", time(schedule.limit.unwrap_or_default())),
            End::Cancelled => "somebody has cancelled it".to_owned(),
        };
        Ok(Outcome::Stopped { worker, reason, took_ms })
    }

    /// Waits until somebody wants the command to end.
    async fn cancelled(&self) {
        while self.schedules.cancelled(&self.due).await.is_err() {
            sleep(PAUSE).await;
        }
    }

    /// Says if the command has failed.
    fn tell(&self, outcome: &Outcome) {
        let ended = Ended::new(&Past { due_ms: self.due.due_ms, outcome: outcome.clone() });
        if outcome.is_failure() {
            let line = ended.last_line.as_ref().map(|line| format!(": {line}")).unwrap_or_default();
            let (name, at) = (&self.due.name, moment(self.due.due_ms));
            say(&format!("{name}, due at {at}, has failed after {}: {}{line}", ended.took(), ended.words()));
        }
    }
}
