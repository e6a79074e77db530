//! What `check` says of jobs: schedules whose commands fail or do not run, and runs that stand still.

use sequor_client::Client;
use sequor_client::steps::{JobRun, ONCE, runs};
use sequor_jobs::{Outcome, Pause, Schedules, Standing};

use super::finding::{Finding, Level};
use sequor_cli_common::{schedules::{pending::{Open, Waiting}, outcome::Ended}, exit::Failure, terminal::words::{moment, plain_count}};
use crate::job::{once::is_broken_off, standing};

/// What is wrong with the jobs of a cluster.
pub(super) async fn look(client: &Client) -> Result<Vec<Finding>, Failure> {
    let mut findings: Vec<_> = runs(client, None).await?.iter().filter_map(judge_run).collect();
    let standings = Schedules::new(client).standings().await?;
    if standings.is_empty() {
        return Ok(findings);
    }
    let waiting = Waiting::look(client).await?;
    let judged = standings.iter().flat_map(|standing| judge_schedule(standing, &waiting.of(&standing.name)));
    findings.extend(judge_workers(&standings, waiting.is_served).into_iter().chain(judged));
    Ok(findings)
}

/// Whether a job of several steps waits for somebody.
fn judge_run(run: &JobRun) -> Option<Finding> {
    let (job, id) = (&run.job, &run.id);
    if let Some(name) = job.strip_prefix(ONCE) {
        let what = format!("the command of `once {name}` was broken off on {}", run.last_worker);
        let advice = format!(
            "look whether it was done, and start it again with --settle. `sequor run cancel {job} {id}` only ends this \
             warning"
        );
        return is_broken_off(run).then(|| warn(what, advice));
    }
    let advice = format!(
        "see `sequor run why {job} {id}`; run it again, or give it up with `sequor run cancel {job} {id}`"
    );
    run.stands_still().then(|| warn(format!("the run {id} of {job} {}", standing(run)), advice))
}

fn warn(what: String, advice: impl Into<String>) -> Finding {
    Finding::new(Level::Warning, what, advice)
}

/// Whether schedules wait for somebody.
fn judge_workers(standings: &[Standing], is_served: bool) -> Vec<Finding> {
    let so_many = |pause| {
        let such = standings.iter().filter(|standing| standing.schedule.pause == pause).count();
        (such > 0).then(|| plain_count(such as u64, "schedule"))
    };
    let unserved = so_many(None).filter(|_| !is_served).map(|schedules| {
        let advice = "start `sequor cron run` on each machine that may run their commands";
        warn(format!("no worker runs for {schedules}"), advice)
    });
    let restored = so_many(Some(Pause::Restored)).map(|schedules| {
        let advice = "`sequor cron list` shows them, and `sequor cron resume --restored` lets them go on";
        warn(format!("the restore has paused {schedules}"), advice)
    });
    unserved.into_iter().chain(restored).collect()
}

fn judge_schedule(standing: &Standing, open: &[Open]) -> Vec<Finding> {
    let Standing { name, schedule, recent, .. } = standing;
    let mut findings = Vec::new();
    if let Some(last) = recent.iter().rfind(|past| past.outcome.is_failure()) {
        let (times, last) = (plain_count(standing.failures() as u64, "time"), Ended::new(last));
        let line = last.last_line.as_ref().map(|line| format!(": {line}")).unwrap_or_default();
        let (at, words) = (moment(last.due_ms), last.words());
        let what =
            format!("the schedule {name} has failed {times} since its last success; at {at}: {words}{line}");
        let advice =
            format!("see `sequor cron history {name}`. `sequor cron forget {name}` ends this warning");
        findings.push(warn(what, advice));
    }
    if schedule.pause.is_some() {
        return findings;
    }
    let skipped: Vec<_> = standing.skipped().collect();
    // Some commands take a little longer now and then.
    if let Some(last) = skipped.last()
        && (skipped.len() > 1 || last.outcome != Outcome::Overlapped)
    {
        let (times, last) = (plain_count(skipped.len() as u64, "due time"), Ended::new(last));
        let what =
            format!("{times} of the schedule {name} did not run since its last success: {}", last.words());
        findings.push(warn(what, format!("see `sequor cron history {name}`")));
    }
    if let Some(Open { due_ms, state }) = open.iter().find(|open| open.state.contains("not allowed")) {
        let what = format!("the schedule {name}, due at {}, {state}", moment(*due_ms));
        let advice = "allow it on one of them, in the file of `sequor cron run --allow`, or change it with `sequor cron \
                      add --replace`";
        findings.push(warn(what, advice));
    }
    if let Some(Open { due_ms, state }) = open.iter().find(|open| open.state.contains("all places")) {
        let advice = "`sequor cron list` shows what runs, and `sequor cron cancel` ends what hangs. Or start another \
                      worker";
        findings.push(warn(format!("the schedule {name}, due at {}, {state}", moment(*due_ms)), advice));
    }
    // A schedule that skips nothing falls behind instead.
    let waiting: Vec<_> = open.iter().filter(|open| open.state.starts_with("waits for")).collect();
    if let [first, _, ..] = &waiting[..] {
        let (times, since) = (plain_count(waiting.len() as u64, "due time"), moment(first.due_ms));
        let what = format!("the schedule {name} is behind: {times} wait, the oldest since {since}");
        let advice =
            format!("see `sequor cron list`. If its command hangs, `sequor cron cancel {name}` ends it");
        findings.push(warn(what, advice));
    }
    findings
}

#[cfg(test)]
mod tests {
    use sequor_jobs::{Past, Schedule};

    use super::*;

    fn standing(outcomes: &[Outcome]) -> Standing {
        let schedule = Schedule::new("* * * * *", ["true"]);
        let recent = outcomes.iter().map(|outcome| Past { due_ms: 0, outcome: outcome.clone() }).collect();
        Standing { name: "report".to_owned(), schedule, success_ms: None, recent }
    }

    fn ran(code: i32) -> Outcome {
        let last_line = if code == 0 { "" } else { "no disk" }.to_owned();
        Outcome::Ran { worker: "w".to_owned(), code, took_ms: 1, last_line, interruptions: 0 }
    }

    fn said(standing: &Standing) -> Vec<String> {
        judge_schedule(standing, &[]).into_iter().map(|finding| finding.what).collect()
    }

    #[test]
    fn a_failure_is_told_with_its_last_line_until_it_is_forgotten() {
        assert_eq!(said(&standing(&[ran(0)])), [""; 0]);
        let mut failing = standing(&[ran(0), ran(3), ran(3)]);
        let told = said(&failing);
        let expected = "the schedule report has failed 2 times since its last success; at 1970-01-01T00:00:00Z: ran, exit \
                        code 3: no disk";
        assert_eq!(told, [expected]);
        failing.schedule.pause = Some(Pause::Asked);
        assert_eq!(said(&failing), [expected], "who looks at it has paused it, and not mended it");
    }

    #[test]
    fn what_did_not_run_is_told_but_one_that_took_a_little_longer() {
        assert_eq!(said(&standing(&[Outcome::Overlapped])), [""; 0]);
        let twice = said(&standing(&[Outcome::Overlapped, Outcome::Overlapped]));
        assert!(twice[0].starts_with("2 due times of the schedule report did not run"), "{twice:?}");
        assert_eq!(said(&standing(&[Outcome::Late])).len(), 1);
        assert_eq!(said(&standing(&[Outcome::Paused])), [""; 0]);
    }

    #[test]
    fn a_schedule_that_falls_behind_is_told() {
        let open = ["runs on w", "waits for the one before", "waits for the one before"];
        let open = open.map(|state| Open { due_ms: 0, state: state.to_owned() });
        assert!(judge_schedule(&standing(&[]), &open[..2]).is_empty());
        assert!(judge_schedule(&standing(&[]), &open)[0].what.contains("is behind: 2 due times wait"));
    }

    #[test]
    fn a_schedule_without_a_worker_is_told() {
        let mut standings = [standing(&[])];
        assert!(judge_workers(&standings, true).is_empty());
        assert_eq!(judge_workers(&standings, false)[0].what, "no worker runs for 1 schedule");
        standings[0].schedule.pause = Some(Pause::Restored);
        assert_eq!(judge_workers(&standings, true)[0].what, "the restore has paused 1 schedule");
    }
}
