//! What earlier periods have left to do on this machine.
//!
//! A command that has failed until its period was over still has to run: its program writes to a file that was taken.
//! The new log stays empty then, so no later period would find a reason to run it.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    os::unix::ffi::OsStringExt as _,
    path::{Path, PathBuf},
};

use sequor_client::{
    Client,
    steps::{RunState, StepState, Steps, runs, step_state},
};

use super::{
    files::{Log, Rotated},
    period::period_of,
};
use sequor_cli_common::exit::Failure;

/// The step that runs the command.
pub(super) const COMMAND: &str = "command";

/// See the file's header.
#[derive(Default)]
pub(super) struct Earlier {
    /// The logs of earlier periods. They may have another name now.
    pub(super) logs: Vec<PathBuf>,
    /// What was taken, without a command that has ended well since.
    pub(super) untold: Vec<PathBuf>,
    /// The periods that were over before all was done.
    pub(super) unfinished: Vec<Steps>,
}

impl Earlier {
    /// What the runs of a job before this one have left. `finish` does the rest for a log that was taken half way.
    pub(super) async fn than(
        client: &Client,
        job: &str,
        id: &str,
        finish: impl AsyncFn(&Path, &str) -> Result<Rotated, Failure>,
    ) -> Result<Self, Failure> {
        let machine = |id: &str| id.rsplit_once('/').map(|(machine, _)| machine.to_owned());
        let mut earlier = Self::default();
        for run in runs(client, Some(job)).await? {
            if run.id == id || machine(&run.id) != machine(id) {
                continue;
            }
            if run.stands_still() {
                let steps = Steps::new(client, &run.job, &run.id);
                earlier.untold.extend(untold(&steps, period_of(&run.id), &finish).await?);
                earlier.unfinished.push(steps);
            } else if let RunState::Complete { steps, .. } = run.state {
                earlier.logs.extend(steps.into_iter().filter_map(|(step, _)| log(&step)));
            }
        }
        Ok(earlier)
    }
}

/// What was taken in a period, if its command has not ended well.
async fn untold(
    steps: &Steps,
    period: &str,
    finish: impl AsyncFn(&Path, &str) -> Result<Rotated, Failure>,
) -> Result<Vec<PathBuf>, Failure> {
    let (events, mut untold) = (steps.events().await?, Vec::new());
    let state = |step: &str| step_state(events.iter().map(|noted| &noted.event), step);
    if matches!(state(COMMAND), StepState::Done { .. }) {
        return Ok(untold);
    }
    for step in events.iter().map(|noted| noted.event.step()).collect::<BTreeSet<_>>() {
        let Some(path) = log(step) else { continue };
        match state(step) {
            StepState::Done { result, .. } if !result.is_empty() => {
                untold.push(OsString::from_vec(result.into()).into());
            }
            // Somebody was killed half way.
            StepState::Begun { .. } => {
                let taken = Log(&path).of(period);
                if taken.exists() && finish(&path, period).await? == Rotated::Yes {
                    untold.push(taken);
                }
            }
            StepState::Done { .. } | StepState::Open => {}
        }
    }
    Ok(untold)
}

/// The log that a step is about. Other steps have a plain word.
fn log(step: &str) -> Option<PathBuf> {
    Some(PathBuf::from(step)).filter(|path| path.is_absolute())
}
