//! Five months of an office in virtual time, from November to April.
//!
//! A server runs three nightly schedules. Each run writes a report, and a group on a laptop counts the reports. The
//! brokers keep records for a week. The clocks change in all three time zones. The laptop sleeps each weekend, with the
//! lock of the schedules and with its group. And each weekend has a trouble of its own ([`Weekend`]).
//!
//! `SEQUOR_TEST_SEEDS=100..200` runs other seeds.

use std::{
    error::Error,
    sync::{Arc, Mutex},
    time::Duration,
};

use jiff::{Timestamp, civil::DateTime};
use sequor_broker::testing::{SimulatedCluster, SimulatedProcess, Simulation};
use sequor_client::{Client, Consumer, Record};
use sequor_jobs::{CatchUp, Outcome, Schedule, Schedules};
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3600);
const HOUR_MS: i64 = 3_600_000;
const WEEK_MS: i64 = 7 * 24 * HOUR_MS;
const WEEKS: u32 = 22;
/// From the beginning of the world, a Tuesday night, to Friday evening; and from there to Monday morning.
const UNTIL_FRIDAY: Duration = Duration::from_hours(68);
const WEEKEND: Duration = Duration::from_hours(62);
const WEEK: Duration = Duration::from_hours(7 * 24);
/// Each schedule is due at 02:30. That time is missing once in the first two zones, and comes twice in the third.
const ZONES: [&str; 3] = ["America/New_York", "Europe/Berlin", "Australia/Sydney"];
const DAYS_WITHOUT: [&str; 2] = ["2024-03-10", "2024-03-31"];

/// Each run that has begun: its zone, its due time, and when it began. Milliseconds since 1970.
type Runs = Arc<Mutex<Vec<(String, i64, i64)>>>;

#[derive(Clone, Copy, Debug)]
enum Weekend {
    /// The leader loses power for an hour.
    PowerCut,
    /// The leader sleeps, and the others go on.
    LeaderSleeps,
    /// All machines sleep.
    AllSleep,
    /// The server's certificate has expired, and nobody notices until its connections break.
    Expiry,
}

impl Weekend {
    fn of(week: u32) -> Self {
        match week % 11 {
            2 => Self::LeaderSleeps,
            4 | 9 => Self::AllSleep,
            6 => Self::Expiry,
            _ => Self::PowerCut,
        }
    }

    async fn passes(self, cluster: &SimulatedCluster, server: &SimulatedProcess, client: &Client) {
        let (over, leader) = (sleep(WEEKEND), cluster.leader().await.unwrap());
        let mut sleepers = Vec::new();
        match self {
            Self::PowerCut => {
                cluster.cut_power(leader).unwrap();
                sleep(HOUR).await;
                cluster.restart(leader).unwrap();
            }
            Self::LeaderSleeps => sleepers.push(leader),
            Self::AllSleep => {
                server.freeze();
                sleepers = cluster.brokers();
            }
            Self::Expiry => {
                server.expire_certificate(true);
                sleep(30 * HOUR).await;
                client.end().await.expect("a connection that stands goes on");
                cluster.break_connections();
                sleep(3 * HOUR).await;
                let trouble = client.health().borrow().trouble().unwrap().to_string();
                assert!(trouble.contains("it has expired"), "{trouble}");
                server.expire_certificate(false);
            }
        }
        sleepers.iter().for_each(|id| cluster.pause(*id).unwrap());
        over.await;
        sleepers.iter().for_each(|id| cluster.resume(*id).unwrap());
        server.thaw();
    }
}

/// Runs the schedules. It holds their lock only while it works, because months of renewals would take minutes.
async fn work(client: Client, runs: Runs) {
    loop {
        sleep(run_what_is_due(&client, &runs).await.unwrap_or(HOUR)).await;
    }
}

/// Returns the time until the next due time.
async fn run_what_is_due(client: &Client, runs: &Runs) -> Result<Duration, Box<dyn Error + Send + Sync>> {
    let (schedules, now_ms) = (Schedules::new(client), client.time_ms().await?);
    let lock = schedules.lead().acquire().await?;
    let next_ms = schedules.decide(&lock, now_ms).await?.next_ms.unwrap();
    for due in schedules.open().await? {
        let due = schedules.claim(&due, "worker", lock.lease()).await?.unwrap();
        runs.lock().unwrap().push((due.name.clone(), due.due_ms, client.wall_clock_ms()));
        client.producer("reports").open().await?.append(Record::new(vec![b'x'; 100_000])).await?;
        let (worker, last_line) = (String::new(), String::new());
        schedules
            .end(&due, Outcome::Ran { worker, code: 0, took_ms: 0, last_line, interruptions: 0 })
            .await?;
    }
    Ok(Duration::from_millis((next_ms - now_ms) as u64))
}

/// Counts the new reports, in the state of a group. Returns the member, and the count.
async fn count(client: &Client) -> (Consumer, u64) {
    let mut member = client.consumer("count").join().await.unwrap();
    let mut counted = member.state().map_or(0, |state| u64::from_le_bytes(state[..].try_into().unwrap()));
    let end = client.end().await.unwrap().end;
    while let Some(report) = member.next_before(end).await.unwrap() {
        assert_eq!(report.offset.0, counted, "a report is skipped or doubled");
        counted += 1;
    }
    member.set_state(counted.to_le_bytes().to_vec());
    member.commit([]).await.unwrap();
    (member, counted)
}

async fn live(cluster: SimulatedCluster) {
    let (server, laptop, runs) = (cluster.process(), cluster.process(), Runs::default());
    let (client, on_laptop) = (server.client().await.unwrap(), laptop.client().await.unwrap());
    let begin_ms = client.time_ms().await.unwrap();
    for zone in ZONES {
        let nightly = Schedule::new("30 2 * * *", ["report"]);
        let nightly = Schedule { zone: zone.into(), catch_up: CatchUp::All, ..nightly };
        Schedules::new(&client).add(&zone.replace('/', "."), nightly, begin_ms).await.unwrap();
    }
    let worker = server.spawn(work(client.clone(), runs.clone()));
    sleep(UNTIL_FRIDAY).await;
    for week in 0..WEEKS {
        let (mut member, counted) = count(&on_laptop).await;
        assert_eq!(counted, runs.lock().unwrap().len() as u64, "week {week}: each run writes one report");
        let lock = Schedules::new(&on_laptop).lead().acquire().await.unwrap();
        laptop.freeze();
        Weekend::of(week).passes(&cluster, &server, &client).await;
        // Brokers that have slept spare all leases for a moment. A laptop that wakes with them may keep its lock.
        sleep(HOUR).await;
        laptop.thaw();
        assert_eq!(lock.lease().left(), Duration::ZERO, "week {week}");
        assert!(lock.kv().transact(lock.transaction()).await.unwrap().unmet.is_some(), "the lock is lost");
        member.commit([Record::new("late")]).await.expect_err("the group is lost");
        drop((lock, member));
        count(&on_laptop).await;
        sleep(WEEK - WEEKEND - HOUR).await;

        assert!(!worker.is_finished(), "the worker has ended in week {week}: see above");
        let first = client.end().await.unwrap().first.0 as usize;
        let age_ms = |offset: usize| client.wall_clock_ms() - runs.lock().unwrap()[offset].2;
        assert!(first == 0 || age_ms(first - 1) > WEEK_MS, "week {week}: a young record was trimmed");
        // A segment holds the reports of a week.
        assert!(age_ms(first) < 2 * WEEK_MS + 72 * HOUR_MS, "week {week}: an old record was kept");
    }
    ZONES.into_iter().for_each(|zone| judge(zone, &runs.lock().unwrap()));
}

/// Each day has one run, at 02:30 if the day has that time. No run is early, and none is later than a weekend.
fn judge(zone: &str, runs: &[(String, i64, i64)]) {
    let runs: Vec<_> = runs.iter().filter(|(name, ..)| *name == zone.replace('/', ".")).collect();
    let local = |due_ms| Timestamp::from_millisecond(due_ms).unwrap().in_tz(zone).unwrap().datetime();
    let times: Vec<DateTime> = runs.iter().map(|(_, due_ms, _)| local(*due_ms)).collect();
    assert!(times.len() >= 7 * WEEKS as usize, "{zone}: {times:?}");
    for (before, time) in times.iter().zip(&times[1..]) {
        assert_eq!(time.date(), before.date().tomorrow().unwrap(), "{zone}");
        let is_without = ZONES.iter().zip(DAYS_WITHOUT).any(|it| it == (&zone, &time.date().to_string()));
        assert_eq!((time.hour(), time.minute()), if is_without { (3, 0) } else { (2, 30) }, "{zone}: {time}");
    }
    let late_ms = || runs.iter().map(|(_, due_ms, begun_ms)| begun_ms - due_ms);
    assert!(late_ms().all(|late_ms| (0..67 * HOUR_MS).contains(&late_ms)), "{runs:?}");
    assert!(late_ms().any(|late_ms| late_ms > 24 * HOUR_MS), "no weekend has held a run up");
}

#[test]
fn each_night_of_five_months_has_one_run_and_each_report_is_counted_once() {
    for seed in super::seeds(0..1) {
        Simulation::new(seed).limit(WEEK * (WEEKS + 1)).keep(WEEK).run(live);
    }
}
