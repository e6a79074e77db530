//! Tests of cron schedules: each fire time gets exactly one outcome, whichever worker is the scheduler and however the
//! clocks behave.

use std::{collections::BTreeMap, time::Duration};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use sequor_client::{Lease, stored::StoredValue};
use sequor_jobs::{
    CronExpr, MissedRunPolicy, OverlappingRunPolicy, RetryOn, Schedule, ScheduleClient, ScheduleError,
    ScheduledRun, ScheduledRunOutcome, SkipReason, TaskAction, TaskResult, TaskState, WorkOutcome,
};
use sequor_sim::simulate;

const MINUTE_MS: i64 = 60_000;
pub(crate) const HOUR_MS: i64 = 3_600_000;
/// 2027-01-01 UTC, as Unix time in milliseconds.
pub(crate) const START_MS: i64 = 1_798_761_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

fn schedule(
    name: &str,
    calendar: &str,
    zone: &str,
    catch_up: MissedRunPolicy,
    overlap: OverlappingRunPolicy,
) -> Schedule {
    let mut schedule = Schedule::new(calendar, [name]);
    schedule.zone = zone.to_owned();
    schedule.catch_up = catch_up;
    schedule.overlap = overlap;
    schedule.retry.retry_on = Some(RetryOn::Any);
    schedule
}

/// Executes a claimed run whose command exits with `code`, and finishes the run.
pub(crate) async fn execute(schedules: &ScheduleClient, run: &ScheduledRun, lease: &Lease, code: u8) {
    let mut attempt = schedules.task_attempt(run, lease);
    assert_eq!(attempt.next_action().await.unwrap(), TaskAction::Work);
    let outcome = match code {
        0 => WorkOutcome::Done(TaskResult::Absent),
        _ => WorkOutcome::Failed { reason: format!("exit code {code}"), is_declared_safe: true },
    };
    attempt.report_work(outcome).await.unwrap();
    assert!(schedules.finish_run(run).await.unwrap());
}

/// Starts a claimed run, and abandons it without an outcome.
pub(crate) async fn interrupt(schedules: &ScheduleClient, run: &ScheduledRun, lease: &Lease) {
    assert_eq!(schedules.task_attempt(run, lease).next_action().await.unwrap(), TaskAction::Work);
    schedules.release_claim(run).await.unwrap();
}

fn is_unknown(outcome: &ScheduledRunOutcome) -> bool {
    matches!(outcome, ScheduledRunOutcome::Started(task) if matches!(task.state, TaskState::Unknown(_)))
}

/// No worker runs from minute 2 until minute 5. Checks which minutes are executed and which are skipped.
#[test]
fn missed_runs_follow_the_catch_up_policy() {
    let cases = [
        ("none", MissedRunPolicy::None, vec![5], vec![2, 3, 4]),
        ("last", MissedRunPolicy::Last, vec![5], vec![2, 3, 4]),
        ("all", MissedRunPolicy::All, vec![2, 3, 4, 5], vec![]),
    ];
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = ScheduleClient::new(&client);
        for (name, policy, ..) in &cases {
            let definition = schedule(name, "* * * * *", "UTC", *policy, OverlappingRunPolicy::Skip);
            schedules.add(name, definition, START_MS + MINUTE_MS).await.unwrap();
        }

        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        // The last worker no longer claims runs, but still acts as the scheduler.
        schedules.tick(&lock, START_MS + 2 * MINUTE_MS + 1).await.unwrap();
        schedules.tick(&lock, START_MS + 5 * MINUTE_MS + 1).await.unwrap();

        let minute = |fire_time_ms: i64| (fire_time_ms - START_MS) / MINUTE_MS;
        let pending = schedules.pending_runs(None).await.unwrap().items;
        for (name, _, runs, skipped) in cases {
            let run: Vec<_> = pending
                .iter()
                .filter(|run| run.schedule_name == name)
                .map(|run| minute(run.fire_time_ms))
                .collect();
            assert_eq!(run, runs, "{name}");

            let past = schedules.history(name, 100).await.unwrap();
            let is_late = |past: &ScheduledRunOutcome| {
                matches!(
                    past,
                    ScheduledRunOutcome::Skipped(SkipReason::Late)
                        | ScheduledRunOutcome::Skipped(SkipReason::Unclaimed { .. })
                )
            };
            assert!(past.iter().all(|past| is_late(&past.outcome)), "{past:?}");
            assert_eq!(
                past.iter().map(|past| minute(past.fire_time_ms)).collect::<Vec<_>>(),
                skipped,
                "{name}"
            );
        }
    });
}

/// A run has been executing since minute 1. Checks the outcome of the newest fire time when the scheduler ticks in
/// minute 2, or only an hour later.
#[test]
fn catch_up_policy_takes_precedence_over_overlap_policy() {
    let cases = [
        ("all", MissedRunPolicy::All, 2, None),
        ("last", MissedRunPolicy::Last, 2, Some(ScheduledRunOutcome::Skipped(SkipReason::Overlapped))),
        ("none", MissedRunPolicy::None, 2, Some(ScheduledRunOutcome::Skipped(SkipReason::Overlapped))),
        ("late, all", MissedRunPolicy::All, 60, None),
        ("late, last", MissedRunPolicy::Last, 60, None),
        ("late, none", MissedRunPolicy::None, 60, Some(ScheduledRunOutcome::Skipped(SkipReason::Late))),
    ];
    simulate(1, 1, |cluster| async move {
        let schedules = ScheduleClient::new(&cluster.client().await.unwrap());
        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        let lease = schedules.grant_worker_lease(std::time::Duration::from_secs(30)).await.unwrap();
        for (name, policy, minute, outcome) in cases {
            schedules
                .add(name, schedule(name, "1,2 * * * *", "UTC", policy, OverlappingRunPolicy::Skip), START_MS)
                .await
                .unwrap();
            schedules.tick(&lock, START_MS + MINUTE_MS).await.unwrap();
            let first = schedules.oldest_pending_runs().await.unwrap().items.remove(0);
            let first = schedules.claim(&first, "worker", &lease).await.unwrap().unwrap();
            for _ in 0..2 {
                schedules.tick(&lock, START_MS + minute * MINUTE_MS).await.unwrap();
            }

            let past = schedules.history(name, 10).await.unwrap().pop();
            assert_eq!(past.map(|past| past.outcome), outcome, "{name}");
            let pending = schedules.oldest_pending_runs().await.unwrap().items;
            assert_eq!(pending.len(), 1 + usize::from(outcome.is_none()), "{name}");
            for waiting in &pending[1..] {
                assert_eq!(schedules.claim(waiting, "worker", &lease).await.unwrap(), None, "{name}");
            }
            execute(&schedules, &first, &lease, 0).await;
            schedules.remove(name).await.unwrap();
        }
    });
}

#[test]
fn started_run_is_never_recorded_as_skipped() {
    simulate(1, 1, |cluster| async move {
        let schedules = ScheduleClient::new(&cluster.client().await.unwrap());
        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        let lease = schedules.grant_worker_lease(std::time::Duration::from_secs(30)).await.unwrap();
        let daily = schedule("a", "0 1 * * *", "UTC", MissedRunPolicy::None, OverlappingRunPolicy::Skip);
        schedules.add("a", daily, START_MS).await.unwrap();
        schedules.tick(&lock, START_MS + HOUR_MS).await.unwrap();

        let run = schedules.oldest_pending_runs().await.unwrap().items.remove(0);
        interrupt(&schedules, &schedules.claim(&run, "worker", &lease).await.unwrap().unwrap(), &lease).await;
        for _ in 0..2 {
            schedules.tick(&lock, START_MS + 2 * HOUR_MS).await.unwrap();
        }
        assert_eq!(
            schedules.oldest_pending_runs().await.unwrap().items.len(),
            1,
            "the run is late, but is retried anyway"
        );

        schedules.pause("a").await.unwrap();
        schedules.tick(&lock, START_MS + 2 * HOUR_MS).await.unwrap();
        let past = schedules.history("a", 10).await.unwrap();
        assert!(is_unknown(&past[0].outcome), "{past:?}");
    });
}

#[test]
fn queued_run_does_not_expire_and_cancelled_run_is_not_retried() {
    simulate(1, 1, |cluster| async move {
        let schedules = ScheduleClient::new(&cluster.client().await.unwrap());
        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        let lease = schedules.grant_worker_lease(std::time::Duration::from_secs(30)).await.unwrap();
        let hourly = schedule("a", "0 * * * *", "UTC", MissedRunPolicy::All, OverlappingRunPolicy::Wait);
        schedules.add("a", hourly, START_MS).await.unwrap();
        let now_ms = START_MS + 2 * HOUR_MS;
        schedules.tick(&lock, now_ms).await.unwrap();
        let pending = schedules.oldest_pending_runs().await.unwrap().items;
        let first = schedules.claim(&pending[0], "worker", &lease).await.unwrap().unwrap();
        schedules.decline_as_forbidden(&pending[1], "another machine", START_MS).await.unwrap();
        schedules.expire_declined_runs(&lock, now_ms, HOUR_MS).await.unwrap();
        execute(&schedules, &first, &lease, 0).await;
        schedules.expire_declined_runs(&lock, now_ms, HOUR_MS).await.unwrap();

        let second =
            schedules.claim(&pending[1], "worker", &lease).await.unwrap().expect("it has not expired");
        schedules.cancel_active_runs("a").await.unwrap();
        interrupt(&schedules, &second, &lease).await;
        schedules.tick(&lock, now_ms).await.unwrap();
        assert_eq!(schedules.oldest_pending_runs().await.unwrap().items, []);
    });
}

#[test]
fn unclaimed_run_records_the_workers_that_were_at_capacity() {
    simulate(1, 1, |cluster| async move {
        let schedules = ScheduleClient::new(&cluster.client().await.unwrap());
        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        let lease = schedules.grant_worker_lease(std::time::Duration::from_secs(30)).await.unwrap();
        let hourly = schedule("a", "0 * * * *", "UTC", MissedRunPolicy::Last, OverlappingRunPolicy::Skip);
        schedules.add("a", hourly, START_MS).await.unwrap();
        schedules.tick(&lock, START_MS + HOUR_MS).await.unwrap();

        let run = schedules.oldest_pending_runs().await.unwrap().items.remove(0);
        schedules.decline_at_capacity(&run, "busy", &lease).await.unwrap();
        schedules.decline_as_forbidden(&run, "another machine", START_MS).await.unwrap();
        schedules.expire_declined_runs(&lock, START_MS + HOUR_MS, 1).await.unwrap();
        for hours in [2, 3] {
            schedules.tick(&lock, START_MS + hours * HOUR_MS).await.unwrap();
        }

        let past: Vec<_> =
            schedules.history("a", 10).await.unwrap().into_iter().map(|it| it.outcome).collect();
        assert_eq!(
            past,
            [vec!["busy".to_owned()], Vec::new()]
                .map(|full| ScheduledRunOutcome::Skipped(SkipReason::Unclaimed { full }))
        );
    });
}

#[test]
fn worker_reads_a_bounded_prefix_of_a_large_backlog() {
    simulate(1, 1, |cluster| async move {
        let schedules = ScheduleClient::new(&cluster.client().await.unwrap());
        for (name, calendar) in [("a", "* * * * *"), ("a b", "0 1 * * *"), ("b", "* * * * *")] {
            let definition =
                schedule(name, calendar, "UTC", MissedRunPolicy::All, OverlappingRunPolicy::Skip);
            schedules.add(name, definition, START_MS).await.unwrap();
        }

        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        let now_ms = START_MS + 5 * HOUR_MS;
        schedules.tick(&lock, now_ms).await.unwrap();
        let pending = schedules.pending_runs(None).await.unwrap().items;
        let next = schedules.oldest_pending_runs().await.unwrap().items;
        assert_eq!(pending.len(), 601);
        assert_eq!(next, [&pending[..64], &pending[300..365]].concat());

        schedules.pause("a").await.unwrap();
        schedules.resume("a", now_ms).await.unwrap();
        assert_eq!(schedules.pending_runs(None).await.unwrap().items.len(), 301);
    });
}

/// A client with write access to the schedule keys can forge a run, but its command still comes from the audited
/// schedule.
#[test]
fn forged_run_executes_the_command_of_its_schedule() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = ScheduleClient::new(&client);
        let kv = client.kv();
        for name in ["backup", "other"] {
            let definition =
                schedule(name, "* * * * *", "UTC", MissedRunPolicy::Last, OverlappingRunPolicy::Skip);
            schedules.add(name, definition, START_MS).await.unwrap();
        }
        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        schedules.tick(&lock, START_MS + 60_001).await.unwrap();
        let pending = |name: &str| format!("\0cron\0pending-run\0{name}\0{:016x}", START_MS + 60_000);
        let of_other = kv.get(pending("other")).await.unwrap().unwrap().value.unwrap();
        kv.put(pending("backup"), of_other.clone()).await.unwrap();
        kv.put(pending("no schedule"), of_other).await.unwrap();
        let run = schedules.pending_runs(None).await.unwrap().items;
        let commands: Vec<_> =
            run.iter().map(|run| (&*run.schedule_name, &*run.schedule.command[0])).collect();
        assert_eq!(commands, [("backup", "backup"), ("other", "other")]);

        // A run that was read before its schedule changed cannot be claimed with the old command.
        let lease = client.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let mut changed = run[0].schedule.clone();
        changed.command = vec!["changed".into()];
        kv.put("\0cron\0definition\0backup\0", changed.encode()).await.unwrap();
        assert_eq!(schedules.claim(&run[0], "worker", &lease).await.unwrap(), None);
        let run = schedules.pending_runs(None).await.unwrap().items;
        let running = schedules.claim(&run[0], "worker", &lease).await.unwrap().unwrap();
        assert_eq!(running.schedule.command, ["changed"]);
    });
}

/// Log time stops while no broker runs, so a lease can stay valid after its worker has stopped the command. An
/// abandoned run must therefore count as interrupted without waiting for the lease to expire.
#[test]
fn abandoned_run_is_interrupted_without_waiting_for_the_lease() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = ScheduleClient::new(&client);
        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        let now_ms = START_MS + 60_001;
        let lease = client.lease(std::time::Duration::from_secs(30)).await.unwrap();

        for (name, retry_on) in [("left", None), ("paused", Some(RetryOn::Any))] {
            let mut definition =
                schedule(name, "* * * * *", "UTC", MissedRunPolicy::Last, OverlappingRunPolicy::Skip);
            definition.retry.retry_on = retry_on;
            schedules.add(name, definition, START_MS).await.unwrap();
            schedules.tick(&lock, now_ms).await.unwrap();
            let run = schedules.pending_runs(None).await.unwrap().items.remove(0);
            let run = schedules.claim(&run, "worker", &lease).await.unwrap().unwrap();
            if name == "paused" {
                schedules.pause(name).await.unwrap();
            }

            schedules.tick(&lock, now_ms).await.unwrap();
            assert_eq!(
                schedules.pending_runs(None).await.unwrap().items.len(),
                1,
                "the run is still executing"
            );

            interrupt(&schedules, &run, &lease).await;
            schedules.tick(&lock, now_ms).await.unwrap();
            assert_eq!(schedules.pending_runs(None).await.unwrap().items, []);
            let past = schedules.history(name, 10).await.unwrap();
            assert!(is_unknown(&past[0].outcome), "{past:?}");
        }
    });
}

#[test]
fn claim_without_a_lease_does_not_block_the_removal() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = ScheduleClient::new(&client);
        let sync = schedule("sync", "* * * * *", "UTC", MissedRunPolicy::All, OverlappingRunPolicy::Wait);
        schedules.replace("sync", sync, START_MS).await.unwrap();
        let forged = "\0cron\0claim\0sync\0forged";
        client.kv().put(forged, "").await.unwrap();

        schedules.remove("sync").await.unwrap();
        assert_eq!(client.kv().get(forged).await.unwrap(), None);
    });
}

#[test]
fn removal_deletes_the_keys_of_unknown_kinds_under_its_name() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = ScheduleClient::new(&client);
        let sync = schedule("sync", "* * * * *", "UTC", MissedRunPolicy::All, OverlappingRunPolicy::Wait);
        schedules.replace("sync", sync, START_MS).await.unwrap();
        let own = ["\0cron\0unknown\0sync\0a", "\0cron\0unknown\0sync\0b", "\0cron\0NOT VALID\0sync\0"];
        let without_schedule = "\0cron\0unknown\0sync2\0";
        for key in own.into_iter().chain([without_schedule]) {
            client.kv().put(key, "").await.unwrap();
        }

        schedules.remove("sync").await.unwrap();
        for key in own {
            assert_eq!(client.kv().get(key).await.unwrap(), None);
        }
        assert!(client.kv().get(without_schedule).await.unwrap().is_some());

        assert!(matches!(schedules.remove("sync2").await, Err(ScheduleError::NotFound(_))));
        assert_eq!(client.kv().get(without_schedule).await.unwrap(), None);
    });
}

/// A schedule cannot be removed during a run, because removing and re-adding it would lose the state that prevents
/// overlapping runs.
#[test]
fn schedule_can_be_replaced_but_not_removed_during_a_run() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = ScheduleClient::new(&client);
        let sync =
            |command| schedule(command, "* * * * *", "UTC", MissedRunPolicy::All, OverlappingRunPolicy::Wait);
        schedules.replace("sync", sync("old"), START_MS).await.unwrap();
        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        schedules.tick(&lock, START_MS + MINUTE_MS).await.unwrap();
        let lease = client.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let run = schedules.pending_runs(None).await.unwrap().items.remove(0);
        let running = schedules.claim(&run, "worker", &lease).await.unwrap().unwrap();
        lock.release().await.unwrap();

        // Two fire times have elapsed without a scheduler tick. The new expression applies after them.
        let mut hourly = sync("new");
        hourly.calendar = "0 * * * *".into();
        let definition = schedules.replace("sync", hourly, START_MS + 3 * MINUTE_MS).await.unwrap();
        assert_eq!(definition.next_ms, START_MS + HOUR_MS);
        let pending = schedules.pending_runs(None).await.unwrap().items;
        let commands: Vec<_> =
            [&running].into_iter().chain(&pending[1..]).map(|run| &*run.schedule.command[0]).collect();
        assert_eq!(commands, ["old", "new", "new"]);
        assert!(
            schedules.claim(&pending[1], "other", &lease).await.unwrap().is_none(),
            "the old one still runs"
        );
        let rejected = schedules.remove("sync").await.unwrap_err();
        assert!(matches!(rejected, ScheduleError::Running { worker, .. } if worker == "worker"));

        execute(&schedules, &running, &lease, 1).await;
        assert!(schedules.history("sync", 10).await.unwrap()[0].outcome.is_failure());
        assert_eq!(schedules.statuses().await.unwrap().items[0].failure_count_since_success(), 1);
        assert_eq!(
            schedules.health().await.unwrap().pending_or_failing.items,
            schedules.statuses().await.unwrap().items
        );
        let next = schedules.claim(&pending[1], "other", &lease).await.unwrap().unwrap();
        execute(&schedules, &next, &lease, 0).await;
        let status = schedules.statuses().await.unwrap().items.remove(0);
        assert_eq!(
            (status.failure_count_since_success(), status.last_success_fire_time_ms),
            (0, Some(pending[1].fire_time_ms))
        );
        schedules.remove("sync").await.unwrap();
        assert_eq!(schedules.pending_runs(None).await.unwrap().items, []);
    });
}

#[test]
fn fire_times_during_a_pause_are_skipped_even_without_a_worker() {
    simulate(1, 1, |cluster| async move {
        let schedules = ScheduleClient::new(&cluster.client().await.unwrap());
        let definition = schedule("a", "* * * * *", "UTC", MissedRunPolicy::All, OverlappingRunPolicy::Wait);
        schedules.add("a", definition, START_MS).await.unwrap();
        schedules
            .tick(&schedules.scheduler_lock().acquire().await.unwrap(), START_MS + MINUTE_MS)
            .await
            .unwrap();
        schedules.pause("a").await.unwrap();
        schedules.resume("a", START_MS + 3 * MINUTE_MS).await.unwrap();
        assert_eq!(schedules.pending_runs(None).await.unwrap().items, [], "the unclaimed run is skipped");

        schedules
            .tick(&schedules.scheduler_lock().acquire().await.unwrap(), START_MS + 4 * MINUTE_MS)
            .await
            .unwrap();
        schedules.pause("a").await.unwrap();
        schedules.resume("a", START_MS + 4 * MINUTE_MS + 1).await.unwrap();
        assert_eq!(
            schedules.pending_runs(None).await.unwrap().items,
            [],
            "the unclaimed run is skipped, although no fire time elapsed during the pause"
        );

        let past = schedules.history("a", 10).await.unwrap();
        assert_eq!(
            past.iter()
                .filter(|past| past.outcome == ScheduledRunOutcome::Skipped(SkipReason::Paused))
                .count(),
            4,
            "{past:?}"
        );
        assert_eq!(schedules.prune_history("a", 1).await.unwrap(), 3);
        assert_eq!(schedules.prune_history("a", 0).await.unwrap(), 1);
    });
}

#[test]
fn each_fire_time_in_a_year_has_exactly_one_outcome() {
    let all = [
        ("nightly", "30 2 * * *", "Europe/Berlin"),
        ("twice", "30 1 * * *", "America/New_York"),
        ("monthly", "0 0 L * *", "Pacific/Apia"),
    ];

    let seed = 1;
    simulate(seed, 3, |cluster| async move {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let client = cluster.client().await.unwrap();
        let schedules = ScheduleClient::new(&client);
        for (name, calendar, zone) in all {
            let definition = schedule(name, calendar, zone, MissedRunPolicy::All, OverlappingRunPolicy::Wait);
            schedules.add(name, definition, START_MS).await.unwrap();
        }

        let mut now_ms = START_MS;
        let mut start_counts = BTreeMap::<_, u32>::new();
        while now_ms < START_MS + YEAR_MS {
            // The next scheduler's clock may be behind.
            now_ms += random.random_range(-HOUR_MS..72 * HOUR_MS);
            let dead =
                if random.random_ratio(1, 20) { Some(cluster.kill_leader().await.unwrap()) } else { None };
            let lock = schedules.scheduler_lock().acquire().await.unwrap();
            schedules.tick(&lock, now_ms).await.unwrap();
            dead.into_iter().for_each(|dead| cluster.restart(dead).unwrap());

            let lease = client.lease(std::time::Duration::from_secs(10)).await.unwrap();
            for run in schedules.pending_runs(None).await.unwrap().items {
                let run = schedules.claim(&run, "worker", &lease).await.unwrap().unwrap();
                *start_counts.entry((run.schedule_name.clone(), run.fire_time_ms)).or_default() += 1;
                execute(&schedules, &run, &lease, 0).await;
            }

            lock.release().await.unwrap();
            lease.revoke().await.unwrap();
        }

        for (name, calendar, zone) in all {
            let calendar = CronExpr::new(calendar, zone).unwrap();
            let mut expected = Vec::new();
            let mut at = START_MS;
            while let Some(next) =
                calendar.first_fire_time_after(at).filter(|next| *next < START_MS + YEAR_MS)
            {
                expected.push(next);
                at = next;
            }

            let past = schedules.history(name, 10_000).await.unwrap();
            let mut run: Vec<_> = past.iter().map(|past| past.fire_time_ms).collect();
            run.retain(|run| *run < START_MS + YEAR_MS);
            assert_eq!(run, expected, "{name}");
            assert!(run.iter().all(|run| start_counts[&(name.to_owned(), *run)] == 1), "{name}");
        }
    });
}

/// Simulates clocks that all jump ten days ahead and are then corrected.
#[test]
fn clock_jump_is_rolled_back_and_no_run_executes_twice() {
    const TEN_DAYS_MS: i64 = 10 * 24 * HOUR_MS;
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = ScheduleClient::new(&client);
        for (name, calendar) in [("often", "* * * * *"), ("daily", "0 3 * * *")] {
            let definition =
                schedule(name, calendar, "UTC", MissedRunPolicy::Last, OverlappingRunPolicy::Skip);
            schedules.add(name, definition, START_MS).await.unwrap();
        }
        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        let lease = client.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let run_pending = async || {
            let mut ran = Vec::new();
            for run in schedules.pending_runs(None).await.unwrap().items {
                let run = schedules.claim(&run, "worker", &lease).await.unwrap().unwrap();
                execute(&schedules, &run, &lease, 0).await;
                ran.push((run.schedule_name.clone(), run.fire_time_ms - START_MS));
            }
            ran
        };
        schedules.tick(&lock, START_MS + TEN_DAYS_MS + 1).await.unwrap();
        let ahead = run_pending().await;
        let last_day_ms = TEN_DAYS_MS - 21 * HOUR_MS;
        assert_eq!(ahead, [("daily".to_owned(), last_day_ms), ("often".to_owned(), TEN_DAYS_MS)]);

        let mut ran = Vec::new();
        for minute in (1..=TEN_DAYS_MS / MINUTE_MS).filter(|minute| minute % 60 <= 1) {
            schedules.tick(&lock, START_MS + minute * MINUTE_MS + 1).await.unwrap();
            ran.extend(run_pending().await);
        }
        let of = |name| ran.iter().filter(|(ran, _)| ran == name).map(|(_, at)| *at).collect::<Vec<_>>();
        let nights: Vec<_> = (0..9).map(|day| (day * 24 + 3) * HOUR_MS).collect();
        assert_eq!(of("daily"), nights, "the tenth night already ran during the clock jump");
        assert_eq!(of("often").len(), 479, "two per hour, except the last, which already ran");
        let past = schedules.history("often", 100_000).await.unwrap();
        assert_eq!(past.len(), 14_400, "each minute has one outcome");
    });
}

/// Workers can have different time zone databases in the days after a country changes its time zone rules.
#[test]
fn fire_time_occurs_once_when_workers_have_different_tzdb_versions() {
    const DAY_MS: i64 = 24 * HOUR_MS;
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = ScheduleClient::new(&client);
        let daily =
            |name| schedule(name, "0 3 * * *", "UTC", MissedRunPolicy::Last, OverlappingRunPolicy::Skip);
        let before = [("later", 4 * HOUR_MS), ("sooner", 2 * HOUR_MS)];
        for (name, fire_time_ms) in before {
            schedules.add(name, daily(name), START_MS).await.unwrap();
            // The previous worker ran the schedule today at a different hour, and stored tomorrow's fire time.
            let next_ms = postcard::to_stdvec(&(1_u8, START_MS + DAY_MS + fire_time_ms)).unwrap();
            client.kv().put(format!("\0cron\0next-fire-time\0{name}\0"), next_ms).await.unwrap();
            schedules.replace(name, daily(name), START_MS + HOUR_MS).await.unwrap();
        }

        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        let lease = client.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let mut ran = Vec::new();
        for hour in 2..72 {
            schedules.tick(&lock, START_MS + hour * HOUR_MS + 1).await.unwrap();
            for run in schedules.pending_runs(None).await.unwrap().items {
                let run = schedules.claim(&run, "worker", &lease).await.unwrap().unwrap();
                execute(&schedules, &run, &lease, 0).await;
                ran.push((run.schedule_name.clone(), run.fire_time_ms - START_MS));
            }
        }

        for (name, fire_time_ms) in before {
            let ran: Vec<_> = ran.iter().filter(|(ran, _)| ran == name).map(|(_, at)| *at).collect();
            assert_eq!(ran, [DAY_MS + fire_time_ms, 2 * DAY_MS + 3 * HOUR_MS], "{name}");
        }
    });
}

#[test]
fn schedule_without_a_command_is_rejected() {
    simulate(1, 1, |cluster| async move {
        let schedules = ScheduleClient::new(&cluster.client().await.unwrap());
        let added = schedules.add("empty", Schedule::new("* * * * *", [""; 0]), START_MS).await;
        assert!(matches!(added, Err(ScheduleError::NoCommand)), "{added:?}");
    });
}

#[test]
fn health_has_only_the_schedules_that_may_need_attention() {
    simulate(1, 1, |cluster| async move {
        let schedules = ScheduleClient::new(&cluster.client().await.unwrap());
        for (name, calendar) in [("due", "* * * * *"), ("idle", "0 0 1 6 *"), ("paused", "* * * * *")] {
            let definition =
                schedule(name, calendar, "UTC", MissedRunPolicy::None, OverlappingRunPolicy::Skip);
            schedules.add(name, definition, START_MS).await.unwrap();
        }

        schedules.pause("paused").await.unwrap();
        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        let lease = schedules.grant_worker_lease(Duration::from_secs(30)).await.unwrap();
        let reported = async || {
            let health = schedules.health().await.unwrap();
            assert_eq!((health.active_count, health.paused_by_restore_count), (2, 0));
            health.pending_or_failing.items.into_iter().map(|status| status.name).collect::<Vec<_>>()
        };
        let run = async |minute, code| {
            schedules.tick(&lock, START_MS + minute * MINUTE_MS + 1).await.unwrap();
            assert_eq!(reported().await, ["due"], "it has a pending run");
            let pending = schedules.pending_runs(None).await.unwrap().items;
            let claimed = schedules.claim(&pending[0], "worker", &lease).await.unwrap().unwrap();
            execute(&schedules, &claimed, &lease, code).await;
            reported().await.len()
        };
        assert_eq!([run(1, 1).await, run(2, 0).await, run(9, 0).await, run(10, 1).await], [1, 0, 0, 1]);

        schedules.prune_history("due", 0).await.unwrap();
        assert_eq!(reported().await, [""; 0]);
        schedules.remove("idle").await.unwrap();
        assert_eq!(schedules.health().await.unwrap().active_count, 1);
    });
}
