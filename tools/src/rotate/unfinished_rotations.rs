//! The rotations of earlier periods that did not complete on this machine.
//!
//! A post-rotation command that kept failing until its period ended must still run, because the program is still
//! writing to the rotated file. The new log file stays empty in the meantime, so no later period would rotate it and
//! run the command.

use std::{
    ffi::OsString,
    os::unix::ffi::OsStringExt as _,
    path::{Path, PathBuf},
};

use sequor_cli_common::exit_codes::CliError;
use sequor_client::Client;
use sequor_jobs::{JobRunHandle, JobRunState, list_runs};

use super::{
    file_operations::{LogFile, RotateOutcome},
    period::period_of_run_id,
};

/// Name of the step that runs the post-rotation command.
pub(super) const COMMAND_STEP: &str = "command";

/// The log files and the incomplete rotations of this machine's earlier periods.
#[derive(Default)]
pub(super) struct UnfinishedRotations {
    /// The log files that were rotated in earlier periods. The program may use different file names now.
    pub(super) rotated_logs: Vec<PathBuf>,
    /// Rotated files for which the post-rotation command has not succeeded yet.
    pub(super) files_awaiting_post_rotate: Vec<PathBuf>,
    /// The runs of past periods that did not complete.
    pub(super) unfinished_runs: Vec<JobRunHandle>,
}

impl UnfinishedRotations {
    /// Collects the incomplete rotations from this machine's runs other than `id`. `finish` completes the rotation of a
    /// half-rotated log file.
    pub(super) async fn load(
        client: &Client,
        job: &str,
        id: &str,
        finish: impl AsyncFn(&Path, &str) -> Result<RotateOutcome, CliError>,
    ) -> Result<Self, CliError> {
        let machine = |id: &str| id.rsplit_once('/').map(|(machine, _)| machine.to_owned());
        let mut backlog = Self::default();
        for run in list_runs(client, Some(job)).await?.try_into_items()? {
            if run.id == id || machine(&run.id) != machine(id) {
                continue;
            }
            if run.is_stalled() {
                let steps = JobRunHandle::new(client, &run.job, &run.id);
                backlog
                    .files_awaiting_post_rotate
                    .extend(find_awaiting_post_rotate(&steps, period_of_run_id(&run.id), &finish).await?);
                backlog.unfinished_runs.push(steps);
            } else if let JobRunState::Complete { steps, .. } = run.state {
                backlog
                    .rotated_logs
                    .extend(steps.into_iter().filter_map(|step| log_path_from_step_name(&step)));
            }
        }
        Ok(backlog)
    }
}

/// Returns the files rotated in a period, unless its post-rotation command succeeded.
async fn find_awaiting_post_rotate(
    steps: &JobRunHandle,
    period: &str,
    finish: impl AsyncFn(&Path, &str) -> Result<RotateOutcome, CliError>,
) -> Result<Vec<PathBuf>, CliError> {
    let mut files = Vec::new();
    if steps.step_result(COMMAND_STEP).await?.is_some() {
        return Ok(files);
    }

    for step in steps.started_steps().await? {
        let Some(path) = log_path_from_step_name(&step.name) else { continue };
        match steps.step_result(&step.name).await? {
            Some(result) if result.is_complete && result.bytes.is_empty() => {}
            Some(result) if result.is_complete => files.push(OsString::from_vec(result.bytes.into()).into()),
            Some(_) => files.push(LogFile(&path).rotated_path(period)),
            // The run was killed halfway.
            None => {
                let rotated_path = LogFile(&path).rotated_path(period);
                if rotated_path.exists() && finish(&path, period).await? == RotateOutcome::Rotated {
                    files.push(rotated_path);
                }
            }
        }
    }
    Ok(files)
}

/// Returns the path of the log file that a step rotates, or `None` if the step's name is not an absolute path.
fn log_path_from_step_name(step: &str) -> Option<PathBuf> {
    Some(PathBuf::from(step)).filter(|path| path.is_absolute())
}
