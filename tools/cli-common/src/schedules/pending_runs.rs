//! Scheduled runs that have no outcome yet, and the reason why each is still pending.

use sequor_client::{Client, protocol::Rejection, stored::DecodeError};
use sequor_jobs::{DeclinedRunNotice, ScheduleClient, ScheduledRun};
use serde::Serialize;

use super::run_outcome::at_capacity_message;
use crate::exit_codes::CliError;

/// The JSON output for a scheduled run that has no outcome yet.
#[derive(Debug, Serialize)]
pub struct PendingRunJson {
    /// The fire time, in milliseconds since 1970.
    pub fire_time_ms: i64,
    /// The run's state as text: which worker executes it, or what it is waiting for.
    pub state: String,
}

/// The scheduled runs that have no outcome yet, and the data needed to explain why.
#[derive(Debug)]
pub struct PendingRuns {
    runs: Vec<ScheduledRun>,
    declined_run_notices: Vec<DeclinedRunNotice>,
    /// Whether any worker is running. Without one, no runs are scheduled.
    pub has_worker: bool,
    /// The keys that could not be decoded.
    pub decode_errors: Vec<DecodeError>,
}

impl PendingRuns {
    /// Reads the pending runs of one schedule, or of all.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, or the client may not read the schedules.
    pub async fn load(client: &Client, name: Option<&str>) -> Result<Self, CliError> {
        let schedules = ScheduleClient::new(client);
        let runs = schedules.pending_runs(name).await?;
        let rejections = schedules.declined_runs(name).await?;
        Ok(Self {
            runs: runs.items,
            declined_run_notices: rejections.items,
            decode_errors: [runs.decode_errors, rejections.decode_errors].concat(),
            has_worker: has_worker(client).await?,
        })
    }

    /// Returns the pending runs of a schedule with their states, oldest first.
    pub fn runs_of_schedule(&self, name: &str) -> Vec<PendingRunJson> {
        let open = self.runs.iter().filter(|due| due.schedule_name == name);
        open.map(|due| PendingRunJson { fire_time_ms: due.fire_time_ms, state: self.describe_run_state(due) })
            .collect()
    }

    /// Returns the state of a schedule's oldest pending run, or a warning if no worker is running.
    pub fn describe_oldest_run(&self, name: &str) -> Option<String> {
        let first = self.runs_of_schedule(name).into_iter().next().map(|first| first.state);
        first.or_else(|| (!self.has_worker).then(|| NO_WORKER.to_owned()))
    }

    fn describe_run_state(&self, due: &ScheduledRun) -> String {
        let of_due = self
            .declined_run_notices
            .iter()
            .filter(|it| it.schedule_name == due.schedule_name && it.fire_time_ms == due.fire_time_ms);
        let workers = |is_full| -> Vec<_> {
            of_due
                .clone()
                .filter(|it| it.is_worker_at_capacity == is_full)
                .map(|it| it.worker.clone())
                .collect()
        };
        let full = workers(true);
        let rejected = workers(false);

        match &due.claimed_by {
            Some(worker) => format!("running on {worker}"),
            None if !self.has_worker => NO_WORKER.to_owned(),
            None if !full.is_empty() => format!("blocked: {}", at_capacity_message(&full)),
            None if rejected.is_empty() => {
                let is_earlier = |other: &ScheduledRun| {
                    other.schedule_name == due.schedule_name && other.fire_time_ms < due.fire_time_ms
                };
                let waits_for =
                    if self.runs.iter().any(is_earlier) { "the previous run" } else { "a worker" };
                format!("waiting for {waits_for}")
            }
            None => format!("blocked: the command is not allowed on {}", rejected.join("; ")),
        }
    }
}

/// Returns `false` if no worker is running. A client with the ACL rule of only one schedule cannot find that out.
pub async fn has_worker(client: &Client) -> Result<bool, CliError> {
    match ScheduleClient::new(client).is_scheduler_running().await {
        Err(error) if matches!(error.rejection(), Some(Rejection::PermissionDenied { .. })) => Ok(true),
        has_scheduler => Ok(has_scheduler?),
    }
}

/// The state of every schedule while no worker is running.
const NO_WORKER: &str = "blocked: no worker (`sequor cron run`) is running";
