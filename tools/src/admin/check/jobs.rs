//! The job checks of `sequor check`: schedules whose commands fail or do not run, stalled runs, and unknown outcomes.

use sequor_cli_common::{
    exit_codes::CliError,
    schedules::{
        pending_runs::{PendingRunJson, PendingRuns},
        run_outcome::RunOutcomeJson,
    },
    terminal::{
        humanize::{format_timestamp, format_ungrouped_count},
        shell_quoting,
    },
};
use sequor_client::Client;
use sequor_jobs::{
    JobRunSummary, ScheduleClient, ScheduleHealth, ScheduleStatus, ScheduledRunOutcome, SkipReason,
    TaskSummary, list_runs, unknown_tasks,
};

use super::{
    extensions::undecodable_value_findings,
    finding::{Finding, Severity},
};
use crate::job::describe_run;

/// Maximum number of tasks with an unknown outcome that get a finding of their own.
const TASKS_LISTED_MAX: usize = 5;

/// Checks all jobs and schedules of the cluster.
pub(super) async fn check_jobs_and_schedules(client: &Client) -> Result<Vec<Finding>, CliError> {
    let runs = list_runs(client, None).await?;
    let tasks = unknown_tasks(client, "").await?;
    let mut findings: Vec<_> = runs.items.iter().filter_map(check_stalled_job_run).collect();
    findings.extend(check_unknown_outcome_tasks(&tasks.items));
    findings.extend(undecodable_value_findings(&[runs.decode_errors, tasks.decode_errors].concat()));

    let health = ScheduleClient::new(client).health().await?;
    if health == ScheduleHealth::default() {
        return Ok(findings);
    }
    let waiting = PendingRuns::load(client, None).await?;
    findings.extend(undecodable_value_findings(&health.pending_or_failing.decode_errors));
    findings.extend(undecodable_value_findings(&waiting.decode_errors));
    let schedule_findings = health
        .pending_or_failing
        .items
        .iter()
        .flat_map(|status| check_schedule(status, &waiting.runs_of_schedule(&status.name)));
    findings
        .extend(check_schedules_can_run(&health, waiting.has_worker).into_iter().chain(schedule_findings));
    Ok(findings)
}

/// Reports the tasks whose outcome is unknown.
fn check_unknown_outcome_tasks(unknown: &[TaskSummary]) -> Vec<Finding> {
    let (listed, rest) = unknown.split_at(unknown.len().min(TASKS_LISTED_MAX));
    let one = |TaskSummary { name, worker, .. }: &TaskSummary| {
        let resolve = format!("sequor once {} --resolve", shell_quoting::quote_word(name));
        let advice = format!(
            "find out whether it took effect. If it did, run `{resolve} done`. If it did not, and none of its \
             requests can still arrive, run `{resolve} again`"
        );
        warning_finding(format!("the outcome of the task {name} on {worker} is unknown"), advice)
    };

    let more = (!rest.is_empty()).then(|| {
        let count = format_ungrouped_count(rest.len() as u64, "more task");
        warning_finding(format!("the outcome of {count} is unknown"), "see `sequor once --list`")
    });
    listed.iter().map(one).chain(more).collect()
}

/// Reports a job run that is stalled or interrupted, and needs an operator.
fn check_stalled_job_run(run: &JobRunSummary) -> Option<Finding> {
    let job = &run.job;
    let id = &run.id;
    let advice = format!(
        "see `sequor run why {job} {id}`; run it again, or abandon it with `sequor run cancel {job} {id}`"
    );
    run.is_stalled()
        .then(|| warning_finding(format!("the run {id} of {job} is {}", describe_run(run)), advice))
}

fn warning_finding(message: String, advice: impl Into<String>) -> Finding {
    Finding::new(Severity::Warning, message, advice)
}

/// Reports schedules that have no worker, or that a restore has paused.
fn check_schedules_can_run(health: &ScheduleHealth, has_worker: bool) -> Vec<Finding> {
    let schedules = |count| (count > 0).then(|| format_ungrouped_count(count, "schedule"));
    let without_worker = schedules(health.active_count).filter(|_| !has_worker).map(|schedules| {
        let advice = "start `sequor cron run` on each machine that may run their commands";
        warning_finding(format!("no worker is running for {schedules}"), advice)
    });

    let restored = schedules(health.paused_by_restore_count).map(|schedules| {
        let advice = "`sequor cron list` shows them, and `sequor cron resume --restored` resumes them";
        warning_finding(format!("the restore has paused {schedules}"), advice)
    });
    without_worker.into_iter().chain(restored).collect()
}

fn check_schedule(status: &ScheduleStatus, open: &[PendingRunJson]) -> Vec<Finding> {
    let ScheduleStatus { name, schedule, runs_from_last_success, .. } = status;
    let mut findings = Vec::new();
    if let Some(last) = runs_from_last_success.iter().rfind(|past| past.outcome.is_failure()) {
        let times = format_ungrouped_count(status.failure_count_since_success() as u64, "time");
        let last = RunOutcomeJson::new(last);
        let at = format_timestamp(last.fire_time_ms);
        let description = last.describe();
        let message =
            format!("the schedule {name} has failed {times} since its last success; at {at}: {description}");
        let advice = format!(
            "see `sequor cron history {name}`. `sequor cron resolve {name} {at} done` (or `again`) resolves that \
             run, and `sequor cron delete-history {name}` clears this warning"
        );
        findings.push(warning_finding(message, advice));
    }

    if schedule.pause.is_some() {
        return findings;
    }

    let skipped: Vec<_> = status.skipped_since_success().collect();
    // Tolerate a single run that was skipped because of an overlap: some commands occasionally take longer than their
    // interval.
    if let Some(last) = skipped.last()
        && (skipped.len() > 1 || last.outcome != ScheduledRunOutcome::Skipped(SkipReason::Overlapped))
    {
        let times = format_ungrouped_count(skipped.len() as u64, "run");
        let last = RunOutcomeJson::new(last);
        let message = format!(
            "{times} of the schedule {name} did not start since its last success: {}",
            last.describe()
        );
        findings.push(warning_finding(message, format!("see `sequor cron history {name}`")));
    }

    if let Some(PendingRunJson { fire_time_ms: due_ms, state }) =
        open.iter().find(|open| open.state.contains("not allowed"))
    {
        let message = format!("the run of {name} scheduled for {} is {state}", format_timestamp(*due_ms));
        let advice = "add it to the `sequor cron run --allow` file of one of those workers, or change it with \
             `sequor cron add --replace`";
        findings.push(warning_finding(message, advice));
    }

    if let Some(PendingRunJson { fire_time_ms: due_ms, state }) =
        open.iter().find(|open| open.state.contains("--max-commands"))
    {
        let advice = "`sequor cron list` shows what is running, and `sequor cron cancel` stops a command that hangs. \
             Or start another worker";
        findings.push(warning_finding(
            format!("the run of {name} scheduled for {} is {state}", format_timestamp(*due_ms)),
            advice,
        ));
    }

    // A schedule that queues overlapping runs builds a backlog instead of skipping them.
    let waiting: Vec<_> = open.iter().filter(|open| open.state.starts_with("waiting for")).collect();
    if let [first, _, ..] = &waiting[..] {
        let times = format_ungrouped_count(waiting.len() as u64, "run");
        let since = format_timestamp(first.fire_time_ms);
        let message = format!("the schedule {name} is behind: {times} are waiting, the oldest since {since}");
        let advice = format!(
            "see `sequor cron list`. If its command hangs, `sequor cron cancel {name}` stops it. If the \
             command starts a daemon, add the schedule with --leave-running"
        );
        findings.push(warning_finding(message, advice));
    }
    findings
}

#[cfg(test)]
mod tests {
    use sequor_jobs::{PauseReason, Schedule, ScheduleHistoryEntry, TaskState};

    use super::*;

    fn status_with_outcomes(outcomes: &[ScheduledRunOutcome]) -> ScheduleStatus {
        let schedule = Schedule::new("* * * * *", ["true"]);
        let runs_from_last_success = outcomes
            .iter()
            .map(|outcome| ScheduleHistoryEntry { fire_time_ms: 0, outcome: outcome.clone() })
            .collect();
        ScheduleStatus {
            name: "report".to_owned(),
            schedule,
            last_success_fire_time_ms: None,
            runs_from_last_success,
        }
    }

    fn exit_outcome(code: i32) -> ScheduledRunOutcome {
        let state = if code == 0 { TaskState::Done } else { TaskState::Unknown("no disk".to_owned()) };
        ScheduledRunOutcome::Started(TaskSummary {
            name: "report".to_owned(),
            state,
            at_ms: 0,
            worker: "w".to_owned(),
            attempt_count: 1,
            last_attempt_duration: None,
            revision: Default::default(),
            expires_ms: None,
        })
    }

    fn finding_messages(standing: &ScheduleStatus) -> Vec<String> {
        check_schedule(standing, &[]).into_iter().map(|finding| finding.message).collect()
    }

    #[test]
    fn failure_is_reported_with_its_last_line_even_when_paused() {
        assert_eq!(finding_messages(&status_with_outcomes(&[exit_outcome(0)])), [""; 0]);
        let mut failing = status_with_outcomes(&[exit_outcome(0), exit_outcome(3), exit_outcome(3)]);
        let reported = finding_messages(&failing);
        let expected = "the schedule report has failed 2 times since its last success; at 1970-01-01T00:00:00Z: \
                        unknown: no disk";
        assert_eq!(reported, [expected]);
        failing.schedule.pause = Some(PauseReason::Manual);
        assert_eq!(finding_messages(&failing), [expected], "pausing a schedule does not fix it");
    }

    #[test]
    fn skipped_runs_are_reported_except_for_a_single_overlap() {
        assert_eq!(
            finding_messages(&status_with_outcomes(&[ScheduledRunOutcome::Skipped(SkipReason::Overlapped)])),
            [""; 0]
        );
        let twice = finding_messages(&status_with_outcomes(&[
            ScheduledRunOutcome::Skipped(SkipReason::Overlapped),
            ScheduledRunOutcome::Skipped(SkipReason::Overlapped),
        ]));
        assert!(twice[0].starts_with("2 runs of the schedule report did not start"), "{twice:?}");
        assert_eq!(
            finding_messages(&status_with_outcomes(&[ScheduledRunOutcome::Skipped(SkipReason::Late)])).len(),
            1
        );
        assert_eq!(
            finding_messages(&status_with_outcomes(&[ScheduledRunOutcome::Skipped(SkipReason::Paused)])),
            [""; 0]
        );
    }

    #[test]
    fn schedule_that_falls_behind_is_reported() {
        let open = ["running on w", "waiting for the previous run", "waiting for the previous run"];
        let open = open.map(|state| PendingRunJson { fire_time_ms: 0, state: state.to_owned() });
        assert!(check_schedule(&status_with_outcomes(&[]), &open[..2]).is_empty());
        assert!(
            check_schedule(&status_with_outcomes(&[]), &open)[0]
                .message
                .contains("is behind: 2 runs are waiting")
        );
    }

    #[test]
    fn schedule_without_a_worker_is_reported() {
        let active = ScheduleHealth { active_count: 1, ..ScheduleHealth::default() };
        assert!(check_schedules_can_run(&active, true).is_empty());
        assert_eq!(check_schedules_can_run(&active, false)[0].message, "no worker is running for 1 schedule");
        let restored = ScheduleHealth { paused_by_restore_count: 1, ..ScheduleHealth::default() };
        assert_eq!(check_schedules_can_run(&restored, true)[0].message, "the restore has paused 1 schedule");
    }
}
