//! Soak test: weeks or months in virtual time, from November on.
//!
//! A server runs three nightly schedules. Each run appends a report, and a consumer group on a laptop counts the
//! reports. The brokers retain records for a week. The laptop is suspended each weekend while it holds the scheduler
//! lock and its group. Each weekend also injects a fault ([`WeekendFault`]).
//!
//! `SEQUOR_TEST_SEEDS=100..200` runs other seeds. `SEQUOR_TEST_WEEKS=22` reaches a DST transition in each time zone.

use std::{
    error::Error,
    sync::{Arc, Mutex},
    time::Duration,
};

use jiff::{Timestamp, civil::DateTime};
use sequor_client::{Client, Consumer, ConsumerError, Record};
use sequor_jobs::{MissedRunPolicy, Schedule, ScheduleClient, TaskAction, TaskResult, WorkOutcome};
use sequor_sim::{SimulatedCluster, SimulatedProcess, SimulationBuilder};
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3600);
const HOUR_MS: i64 = 3_600_000;
const WEEK_MS: i64 = 7 * 24 * HOUR_MS;
/// The default duration, in which each fault occurs once.
const WEEKS: u32 = 4;
/// The time from the start of the simulation (a Tuesday night) to Friday evening. `WEEKEND` lasts until Monday morning.
const UNTIL_FRIDAY: Duration = Duration::from_hours(68);
const WEEKEND: Duration = Duration::from_hours(62);
const WEEK: Duration = Duration::from_hours(7 * 24);
/// Each schedule fires at 02:30. DST skips that time once in the first two zones, and repeats it once in the third.
const ZONES: [&str; 3] = ["America/New_York", "Europe/Berlin", "Australia/Sydney"];
const DST_GAP_DAYS: [&str; 2] = ["2024-03-10", "2024-03-31"];

/// The zone, fire time and start time of each started run. Times are Unix time in milliseconds.
type RunLog = Arc<Mutex<Vec<(String, i64, i64)>>>;

#[derive(Clone, Copy, Debug)]
enum WeekendFault {
    /// The leader loses power for an hour.
    PowerCut,
    /// The leader is suspended while the other brokers continue.
    LeaderSuspended,
    /// All machines are suspended.
    AllSuspended,
    /// The server's certificate expires, which has no effect until its connections break.
    CertificateExpiry,
}

impl WeekendFault {
    fn for_week(week: u32) -> Self {
        match week % 11 {
            1 => Self::LeaderSuspended,
            2 | 9 => Self::AllSuspended,
            3 => Self::CertificateExpiry,
            _ => Self::PowerCut,
        }
    }

    async fn inject(self, cluster: &SimulatedCluster, server: &SimulatedProcess, client: &Client) {
        let over = sleep(WEEKEND);
        let leader = cluster.leader().await.unwrap();
        let mut suspended = Vec::new();
        match self {
            Self::PowerCut => {
                cluster.cut_power(leader).unwrap();
                sleep(HOUR).await;
                cluster.restart(leader).unwrap();
            }
            Self::LeaderSuspended => suspended.push(leader),
            Self::AllSuspended => {
                server.freeze();
                suspended = cluster.brokers();
            }
            Self::CertificateExpiry => {
                server.set_certificate_expired(true);
                sleep(30 * HOUR).await;
                client.end().await.expect("an established connection keeps working");
                cluster.break_connections();
                sleep(3 * HOUR).await;
                let link_error = client.health().borrow().most_serious_link_error().unwrap().to_string();
                assert!(link_error.contains("it has expired"), "{link_error}");
                server.set_certificate_expired(false);
            }
        }

        suspended.iter().for_each(|id| cluster.pause(*id).unwrap());
        over.await;
        suspended.iter().for_each(|id| cluster.resume(*id).unwrap());
        server.thaw();
    }
}

fn week_count() -> u32 {
    std::env::var("SEQUOR_TEST_WEEKS").map_or(WEEKS, |weeks| weeks.parse().unwrap())
}

/// Executes the schedules. Holds the scheduler lock only while working, because months of keep-alives would take
/// minutes to simulate.
async fn run_worker(client: Client, runs: RunLog) {
    loop {
        sleep(execute_pending_runs(&client, &runs).await.unwrap_or(HOUR)).await;
    }
}

/// Executes the pending runs, and returns the time until the next fire time.
async fn execute_pending_runs(
    client: &Client,
    runs: &RunLog,
) -> Result<Duration, Box<dyn Error + Send + Sync>> {
    let schedules = ScheduleClient::new(client);
    let now_ms = client.time_ms().await?;
    let lock = schedules.scheduler_lock().acquire().await?;
    let next_ms = schedules.tick(&lock, now_ms).await?.next_fire_time_ms.unwrap();

    for due in schedules.pending_runs(None).await?.items {
        let due = schedules.claim(&due, "worker", lock.lease()).await?.unwrap();
        let mut attempt = schedules.task_attempt(&due, lock.lease());
        assert_eq!(attempt.next_action().await?, TaskAction::Work);
        runs.lock().unwrap().push((due.schedule_name.clone(), due.fire_time_ms, client.wall_clock_ms()));
        client.producer("reports").open().await?.append(Record::new(vec![b'x'; 100_000])).await?;
        attempt.report_work(WorkOutcome::Done(TaskResult::Absent)).await?;
        schedules.finish_run(&due).await?;
    }
    Ok(Duration::from_millis((next_ms - now_ms) as u64))
}

/// Counts the new reports, and stores the total as the consumer group's state. Returns the consumer and the total.
async fn count(client: &Client) -> (Consumer, u64) {
    let mut member = client.consumer("count").join().await.unwrap();
    let mut counted = member.state().map_or(0, |state| u64::from_le_bytes(state[..].try_into().unwrap()));
    let end = client.end().await.unwrap().end;
    let mut reports = Vec::new();
    while let Some(report) = member.next_before(end).await.unwrap() {
        assert_eq!(report.offset.0, counted, "a report was skipped or duplicated");
        counted += 1;
        reports.push(report);
    }

    member.set_state(counted.to_le_bytes().to_vec());
    member.commit(&reports).await.unwrap();
    (member, counted)
}

async fn run_scenario(cluster: SimulatedCluster) {
    let server = cluster.process();
    let laptop = cluster.process();
    let runs = RunLog::default();
    let client = server.client().await.unwrap();
    let on_laptop = laptop.client().await.unwrap();

    let start_ms = client.time_ms().await.unwrap();
    for zone in ZONES {
        let mut nightly = Schedule::new("30 2 * * *", ["report"]);
        nightly.zone = zone.into();
        nightly.catch_up = MissedRunPolicy::All;
        ScheduleClient::new(&client).add(&zone.replace('/', "."), nightly, start_ms).await.unwrap();
    }

    let worker = server.spawn(run_worker(client.clone(), runs.clone()));
    sleep(UNTIL_FRIDAY).await;
    for week in 0..week_count() {
        let (mut member, counted) = count(&on_laptop).await;
        assert_eq!(counted, runs.lock().unwrap().len() as u64, "week {week}: each run writes one report");
        let lock = ScheduleClient::new(&on_laptop).scheduler_lock().acquire().await.unwrap();
        laptop.freeze();
        WeekendFault::for_week(week).inject(&cluster, &server, &client).await;
        // Wake the laptop an hour after the brokers. They extend all leases briefly after a suspension, so a laptop
        // that woke at the same time could keep its lock.
        sleep(HOUR).await;
        laptop.thaw();
        assert_eq!(lock.lease().remaining(), Duration::ZERO, "week {week}");
        assert!(
            lock.kv().transact(lock.transaction()).await.unwrap().failed_compare.is_some(),
            "the lock is lost"
        );
        member.set_state("late");
        assert!(matches!(member.commit([]).await, Err(ConsumerError::Superseded | ConsumerError::Write(_))));
        drop((lock, member));
        count(&on_laptop).await;
        sleep(WEEK - WEEKEND - HOUR).await;

        assert!(!worker.is_finished(), "the worker has ended in week {week}: see above");
        let first = client.end().await.unwrap().first.0 as usize;
        let age_ms = |offset: usize| client.wall_clock_ms() - runs.lock().unwrap()[offset].2;
        assert!(
            first == 0 || age_ms(first - 1) > WEEK_MS,
            "week {week}: a record was trimmed before its retention expired"
        );
        // A segment holds the reports of a week.
        assert!(age_ms(first) < 2 * WEEK_MS + 72 * HOUR_MS, "week {week}: an old record was kept");
    }
    ZONES.into_iter().for_each(|zone| check_runs(zone, &runs.lock().unwrap()));
}

/// Checks that each day has one run, at 02:30 if that time exists. No run is early, or delayed by more than a weekend.
fn check_runs(zone: &str, runs: &[(String, i64, i64)]) {
    let runs: Vec<_> = runs.iter().filter(|(name, ..)| *name == zone.replace('/', ".")).collect();
    let local =
        |fire_time_ms| Timestamp::from_millisecond(fire_time_ms).unwrap().in_tz(zone).unwrap().datetime();
    let times: Vec<DateTime> = runs.iter().map(|(_, fire_time_ms, _)| local(*fire_time_ms)).collect();
    assert!(times.len() >= 7 * week_count() as usize, "{zone}: {times:?}");

    for (before, time) in times.iter().zip(&times[1..]) {
        assert_eq!(time.date(), before.date().tomorrow().unwrap(), "{zone}");
        let is_gap_day = ZONES.iter().zip(DST_GAP_DAYS).any(|it| it == (&zone, &time.date().to_string()));
        assert_eq!((time.hour(), time.minute()), if is_gap_day { (3, 0) } else { (2, 30) }, "{zone}: {time}");
    }

    let late_ms = || runs.iter().map(|(_, fire_time_ms, started_ms)| started_ms - fire_time_ms);
    assert!(late_ms().all(|late_ms| (0..67 * HOUR_MS).contains(&late_ms)), "{runs:?}");
    assert!(late_ms().any(|late_ms| late_ms > 24 * HOUR_MS), "no weekend fault delayed a run");
}

#[test]
fn each_night_has_one_run_and_each_report_is_counted_once() {
    for seed in super::seeds(0..1) {
        SimulationBuilder::new(seed).time_limit(WEEK * (week_count() + 1)).retention(WEEK).run(run_scenario);
    }
}
