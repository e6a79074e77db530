//! A year of schedules: each due time has one outcome, whoever decides, and whatever clocks do.

use std::collections::BTreeMap;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use sequor_broker::testing::simulate;
use sequor_jobs::{Calendar, CatchUp, Interrupted, Outcome, Overlap, Schedule, ScheduleError, Schedules};

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 3_600_000;
/// 2027-01-01, in UTC. Milliseconds since 1970.
const START_MS: i64 = 1_798_761_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

fn schedule(name: &str, calendar: &str, zone: &str, catch_up: CatchUp, overlap: Overlap) -> Schedule {
    let interrupted = Interrupted::Again;
    Schedule { zone: zone.to_owned(), catch_up, overlap, interrupted, ..Schedule::new(calendar, [name]) }
}

/// What a worker says whose command has ended with this code.
fn ended(code: i32) -> Outcome {
    Outcome::Ran { worker: "worker".into(), code, took_ms: 1, last_line: String::new(), interruptions: 0 }
}

/// The minutes that run, and those that are skipped, when nobody works from minute 2 on, and somebody again in minute
/// 5.
#[test]
fn what_came_while_no_worker_ran_follows_the_rule() {
    let rules = [
        ("none", CatchUp::None, vec![5], vec![2, 3, 4]),
        ("last", CatchUp::Last, vec![5], vec![2, 3, 4]),
        ("all", CatchUp::All, vec![2, 3, 4, 5], vec![]),
    ];
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = Schedules::new(&client);
        for (name, rule, ..) in &rules {
            let made = schedule(name, "* * * * *", "UTC", *rule, Overlap::Skip);
            schedules.add(name, made, START_MS + MINUTE_MS).await.unwrap();
        }
        let lock = schedules.lead().acquire().await.unwrap();
        // The last worker takes nothing any more, but still decides.
        schedules.decide(&lock, START_MS + 2 * MINUTE_MS + 1).await.unwrap();
        schedules.decide(&lock, START_MS + 5 * MINUTE_MS + 1).await.unwrap();
        let minute = |due_ms: i64| (due_ms - START_MS) / MINUTE_MS;
        let open = schedules.open().await.unwrap();
        for (name, _, runs, skipped) in rules {
            let due: Vec<_> =
                open.iter().filter(|due| due.name == name).map(|due| minute(due.due_ms)).collect();
            assert_eq!(due, runs, "{name}");
            let past = schedules.history(name, 100).await.unwrap();
            let is_late = |past: &Outcome| matches!(past, Outcome::Late | Outcome::Untaken { .. });
            assert!(past.iter().all(|past| is_late(&past.outcome)), "{past:?}");
            assert_eq!(past.iter().map(|past| minute(past.due_ms)).collect::<Vec<_>>(), skipped, "{name}");
        }
    });
}

/// A command that runs since minute 1, and what becomes of the newest due time when somebody decides in minute 2, or
/// only an hour later.
#[test]
fn catch_up_comes_before_overlap() {
    let rules = [
        ("all", CatchUp::All, 2, None),
        ("last", CatchUp::Last, 2, Some(Outcome::Overlapped)),
        ("none", CatchUp::None, 2, Some(Outcome::Overlapped)),
        ("late, all", CatchUp::All, 60, None),
        ("late, last", CatchUp::Last, 60, None),
        ("late, none", CatchUp::None, 60, Some(Outcome::Late)),
    ];
    simulate(1, 1, |cluster| async move {
        let schedules = Schedules::new(&cluster.client().await.unwrap());
        let lock = schedules.lead().acquire().await.unwrap();
        let lease = schedules.lease(std::time::Duration::from_secs(30)).await.unwrap();
        for (name, rule, minute, outcome) in rules {
            schedules
                .add(name, schedule(name, "1,2 * * * *", "UTC", rule, Overlap::Skip), START_MS)
                .await
                .unwrap();
            schedules.decide(&lock, START_MS + MINUTE_MS).await.unwrap();
            let first = schedules.next().await.unwrap().remove(0);
            let first = schedules.claim(&first, "worker", &lease).await.unwrap().unwrap();
            for _ in 0..2 {
                schedules.decide(&lock, START_MS + minute * MINUTE_MS).await.unwrap();
            }
            let past = schedules.history(name, 10).await.unwrap().pop();
            assert_eq!(past.map(|past| past.outcome), outcome, "{name}");
            let open = schedules.next().await.unwrap();
            assert_eq!(open.len(), 1 + usize::from(outcome.is_none()), "{name}");
            for waiting in &open[1..] {
                assert_eq!(schedules.claim(waiting, "worker", &lease).await.unwrap(), None, "{name}");
            }
            schedules.end(&first, ended(0)).await.unwrap();
            schedules.remove(name).await.unwrap();
        }
    });
}

#[test]
fn what_has_begun_is_never_called_skipped() {
    simulate(1, 1, |cluster| async move {
        let schedules = Schedules::new(&cluster.client().await.unwrap());
        let lock = schedules.lead().acquire().await.unwrap();
        let lease = schedules.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let daily = schedule("a", "0 1 * * *", "UTC", CatchUp::None, Overlap::Skip);
        schedules.add("a", daily, START_MS).await.unwrap();
        schedules.decide(&lock, START_MS + HOUR_MS).await.unwrap();
        let due = schedules.next().await.unwrap().remove(0);
        schedules.abandon(&schedules.claim(&due, "worker", &lease).await.unwrap().unwrap()).await.unwrap();
        for _ in 0..2 {
            schedules.decide(&lock, START_MS + 2 * HOUR_MS).await.unwrap();
        }
        assert_eq!(schedules.next().await.unwrap().len(), 1, "it is late, and begins again all the same");
        schedules.pause("a").await.unwrap();
        schedules.decide(&lock, START_MS + 2 * HOUR_MS).await.unwrap();
        let past = schedules.history("a", 10).await.unwrap();
        assert_eq!(past[0].outcome, Outcome::Interrupted { worker: "worker".into() });
    });
}

#[test]
fn what_waits_its_turn_does_not_expire_and_what_is_cancelled_does_not_begin_again() {
    simulate(1, 1, |cluster| async move {
        let schedules = Schedules::new(&cluster.client().await.unwrap());
        let lock = schedules.lead().acquire().await.unwrap();
        let lease = schedules.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let hourly = schedule("a", "0 * * * *", "UTC", CatchUp::All, Overlap::Wait);
        schedules.add("a", hourly, START_MS).await.unwrap();
        let now_ms = START_MS + 2 * HOUR_MS;
        schedules.decide(&lock, now_ms).await.unwrap();
        let open = schedules.next().await.unwrap();
        let first = schedules.claim(&open[0], "worker", &lease).await.unwrap().unwrap();
        schedules.refuse(&open[1], "another machine", START_MS).await.unwrap();
        schedules.expire(&lock, now_ms, HOUR_MS).await.unwrap();
        schedules.end(&first, ended(0)).await.unwrap();
        schedules.expire(&lock, now_ms, HOUR_MS).await.unwrap();

        let second = schedules.claim(&open[1], "worker", &lease).await.unwrap().expect("it has not expired");
        schedules.cancel("a").await.unwrap();
        schedules.abandon(&second).await.unwrap();
        schedules.decide(&lock, now_ms).await.unwrap();
        assert_eq!(schedules.next().await.unwrap(), []);
    });
}

#[test]
fn what_no_worker_takes_says_what_is_known_of_the_reason() {
    simulate(1, 1, |cluster| async move {
        let schedules = Schedules::new(&cluster.client().await.unwrap());
        let lock = schedules.lead().acquire().await.unwrap();
        let lease = schedules.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let hourly = schedule("a", "0 * * * *", "UTC", CatchUp::Last, Overlap::Skip);
        schedules.add("a", hourly, START_MS).await.unwrap();
        schedules.decide(&lock, START_MS + HOUR_MS).await.unwrap();
        let due = schedules.next().await.unwrap().remove(0);
        schedules.put_off(&due, "busy", &lease).await.unwrap();
        schedules.refuse(&due, "another machine", START_MS).await.unwrap();
        schedules.expire(&lock, START_MS + HOUR_MS, 1).await.unwrap();
        for hours in [2, 3] {
            schedules.decide(&lock, START_MS + hours * HOUR_MS).await.unwrap();
        }
        let past: Vec<_> =
            schedules.history("a", 10).await.unwrap().into_iter().map(|it| it.outcome).collect();
        assert_eq!(past, [vec!["busy".to_owned()], Vec::new()].map(|full| Outcome::Untaken { full }));
    });
}

#[test]
fn a_worker_reads_only_the_next_few_of_a_schedule_that_is_far_behind() {
    simulate(1, 1, |cluster| async move {
        let schedules = Schedules::new(&cluster.client().await.unwrap());
        for (name, calendar) in [("a", "* * * * *"), ("a b", "0 1 * * *"), ("b", "* * * * *")] {
            let made = schedule(name, calendar, "UTC", CatchUp::All, Overlap::Skip);
            schedules.add(name, made, START_MS).await.unwrap();
        }
        let (lock, now_ms) = (schedules.lead().acquire().await.unwrap(), START_MS + 5 * HOUR_MS);
        schedules.decide(&lock, now_ms).await.unwrap();
        let (open, next) = (schedules.open().await.unwrap(), schedules.next().await.unwrap());
        assert_eq!(open.len(), 601);
        assert_eq!(next, [&open[..64], &open[300..365]].concat());
        schedules.pause("a").await.unwrap();
        schedules.resume("a", now_ms).await.unwrap();
        assert_eq!(schedules.open().await.unwrap().len(), 301);
    });
}

/// Who may write the keys of schedules can write a due time. What runs is in the history of changes all the same.
#[test]
fn a_due_time_that_somebody_has_written_runs_the_command_of_its_schedule() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let (schedules, kv) = (Schedules::new(&client), client.kv());
        for name in ["backup", "other"] {
            let made = schedule(name, "* * * * *", "UTC", CatchUp::Last, Overlap::Skip);
            schedules.add(name, made, START_MS).await.unwrap();
        }
        let lock = schedules.lead().acquire().await.unwrap();
        schedules.decide(&lock, START_MS + 60_001).await.unwrap();
        let open = |name: &str| format!("\0cron\0\0open\0{name}\0{:016x}", START_MS + 60_000);
        let of_other = kv.get(open("other")).await.unwrap().unwrap().value.unwrap();
        kv.put(open("backup"), of_other.clone()).await.unwrap();
        kv.put(open("no schedule"), of_other).await.unwrap();
        let due = schedules.open().await.unwrap();
        let commands: Vec<_> = due.iter().map(|due| (&*due.name, &*due.schedule.command[0])).collect();
        assert_eq!(commands, [("backup", "backup"), ("other", "other")]);

        // Nor does one that was read before its schedule changed.
        let lease = client.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let changed = Schedule { command: vec!["changed".into()], ..due[0].schedule.clone() };
        kv.put("\0cron\0\0schedule\0backup", postcard::to_stdvec(&changed).unwrap()).await.unwrap();
        assert_eq!(schedules.claim(&due[0], "worker", &lease).await.unwrap(), None);
        let due = schedules.open().await.unwrap();
        let running = schedules.claim(&due[0], "worker", &lease).await.unwrap().unwrap();
        assert_eq!(running.schedule.command, ["changed"]);
    });
}

/// Log time stands still while no broker runs. So a lease can go on whose worker has stopped its command.
#[test]
fn a_command_that_its_worker_has_stopped_is_interrupted_at_once() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = Schedules::new(&client);
        let (lock, now_ms) = (schedules.lead().acquire().await.unwrap(), START_MS + 60_001);
        let lease = client.lease(std::time::Duration::from_secs(30)).await.unwrap();
        for (name, interrupted) in [("left", Interrupted::Leave), ("paused", Interrupted::Again)] {
            let made = schedule(name, "* * * * *", "UTC", CatchUp::Last, Overlap::Skip);
            schedules.add(name, Schedule { interrupted, ..made }, START_MS).await.unwrap();
            schedules.decide(&lock, now_ms).await.unwrap();
            let due = schedules.open().await.unwrap().remove(0);
            let due = schedules.claim(&due, "worker", &lease).await.unwrap().unwrap();
            if name == "paused" {
                schedules.pause(name).await.unwrap();
            }
            schedules.decide(&lock, now_ms).await.unwrap();
            assert_eq!(schedules.open().await.unwrap().len(), 1, "it runs");
            schedules.abandon(&due).await.unwrap();
            schedules.decide(&lock, now_ms).await.unwrap();
            assert_eq!(schedules.open().await.unwrap(), []);
            let past = schedules.history(name, 10).await.unwrap();
            assert_eq!(past[0].outcome, Outcome::Interrupted { worker: "worker".into() });
        }
    });
}

/// Whoever had to remove a schedule to change it would lose what keeps its command from running twice at once.
#[test]
fn a_schedule_is_changed_while_its_command_runs_and_removed_only_afterwards() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = Schedules::new(&client);
        let sync = |command| schedule(command, "* * * * *", "UTC", CatchUp::All, Overlap::Wait);
        schedules.replace("sync", sync("old"), START_MS).await.unwrap();
        let lock = schedules.lead().acquire().await.unwrap();
        schedules.decide(&lock, START_MS + MINUTE_MS).await.unwrap();
        let lease = client.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let due = schedules.open().await.unwrap().remove(0);
        let running = schedules.claim(&due, "worker", &lease).await.unwrap().unwrap();
        lock.release().await.unwrap();

        // Two minutes have come, and nobody has decided about them. The new times begin behind them.
        let hourly = Schedule { calendar: "0 * * * *".into(), ..sync("new") };
        let made = schedules.replace("sync", hourly, START_MS + 3 * MINUTE_MS).await.unwrap();
        assert_eq!(made.next_ms, START_MS + HOUR_MS);
        let open = schedules.open().await.unwrap();
        let commands: Vec<_> = open.iter().map(|due| &*due.schedule.command[0]).collect();
        assert_eq!(commands, ["old", "new", "new"]);
        assert!(
            schedules.claim(&open[1], "other", &lease).await.unwrap().is_none(),
            "the old one still runs"
        );
        let refused = schedules.remove("sync").await.unwrap_err();
        assert!(matches!(refused, ScheduleError::Runs { worker, .. } if worker == "worker"));

        assert!(schedules.end(&running, ended(1)).await.unwrap());
        assert_eq!(schedules.history("sync", 10).await.unwrap()[0].outcome, ended(1));
        assert_eq!(schedules.standings().await.unwrap()[0].failures(), 1);
        let next = schedules.claim(&open[1], "other", &lease).await.unwrap().unwrap();
        assert!(schedules.end(&next, ended(0)).await.unwrap());
        let standing = schedules.standings().await.unwrap().remove(0);
        assert_eq!((standing.failures(), standing.success_ms), (0, Some(open[1].due_ms)));
        schedules.remove("sync").await.unwrap();
        assert_eq!(schedules.open().await.unwrap(), []);
    });
}

#[test]
fn what_comes_while_a_schedule_is_paused_is_skipped_though_no_worker_runs() {
    simulate(1, 1, |cluster| async move {
        let schedules = Schedules::new(&cluster.client().await.unwrap());
        let made = schedule("a", "* * * * *", "UTC", CatchUp::All, Overlap::Wait);
        schedules.add("a", made, START_MS).await.unwrap();
        schedules.decide(&schedules.lead().acquire().await.unwrap(), START_MS + MINUTE_MS).await.unwrap();
        schedules.pause("a").await.unwrap();
        schedules.resume("a", START_MS + 3 * MINUTE_MS).await.unwrap();
        assert_eq!(schedules.open().await.unwrap(), [], "one had waited for a worker");
        schedules.decide(&schedules.lead().acquire().await.unwrap(), START_MS + 4 * MINUTE_MS).await.unwrap();
        schedules.pause("a").await.unwrap();
        schedules.resume("a", START_MS + 4 * MINUTE_MS + 1).await.unwrap();
        assert_eq!(schedules.open().await.unwrap(), [], "one had waited, and nothing came meanwhile");
        let past = schedules.history("a", 10).await.unwrap();
        assert_eq!(past.iter().filter(|past| past.outcome == Outcome::Paused).count(), 4, "{past:?}");
        assert_eq!(schedules.forget("a", 1).await.unwrap(), 3);
        assert_eq!(schedules.forget("a", 0).await.unwrap(), 1);
    });
}

#[test]
fn each_due_time_of_a_year_has_one_outcome() {
    let all = [
        ("nightly", "30 2 * * *", "Europe/Berlin"),
        ("twice", "30 1 * * *", "America/New_York"),
        ("monthly", "0 0 L * *", "Pacific/Apia"),
    ];
    let seed = 1;
    simulate(seed, 3, |cluster| async move {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let client = cluster.client().await.unwrap();
        let schedules = Schedules::new(&client);
        for (name, calendar, zone) in all {
            let made = schedule(name, calendar, zone, CatchUp::All, Overlap::Wait);
            schedules.add(name, made, START_MS).await.unwrap();
        }
        let (mut now_ms, mut begun) = (START_MS, BTreeMap::<_, u32>::new());
        while now_ms < START_MS + YEAR_MS {
            // The next one who decides has a clock that may be behind.
            now_ms += random.random_range(-HOUR_MS..72 * HOUR_MS);
            let dead =
                if random.random_ratio(1, 20) { Some(cluster.kill_leader().await.unwrap()) } else { None };
            let lock = schedules.lead().acquire().await.unwrap();
            schedules.decide(&lock, now_ms).await.unwrap();
            dead.into_iter().for_each(|dead| cluster.restart(dead).unwrap());
            let lease = client.lease(std::time::Duration::from_secs(10)).await.unwrap();
            for due in schedules.open().await.unwrap() {
                let due = schedules.claim(&due, "worker", &lease).await.unwrap().unwrap();
                *begun.entry((due.name.clone(), due.due_ms)).or_default() += 1;
                assert!(schedules.end(&due, ended(0)).await.unwrap());
            }
            lock.release().await.unwrap();
            lease.revoke().await.unwrap();
        }
        for (name, calendar, zone) in all {
            let (calendar, mut expected, mut at) =
                (Calendar::new(calendar, zone).unwrap(), Vec::new(), START_MS);
            while let Some(next) = calendar.next(at).filter(|next| *next < START_MS + YEAR_MS) {
                expected.push(next);
                at = next;
            }
            let past = schedules.history(name, 10_000).await.unwrap();
            let mut due: Vec<_> = past.iter().map(|past| past.due_ms).collect();
            due.retain(|due| *due < START_MS + YEAR_MS);
            assert_eq!(due, expected, "{name}");
            assert!(due.iter().all(|due| begun[&(name.to_owned(), *due)] == 1), "{name}");
        }
    });
}

/// The clocks of the machines were ten days ahead for a moment, and are right again.
#[test]
fn what_was_decided_ahead_of_time_is_taken_back_and_nothing_runs_twice() {
    const TEN_DAYS_MS: i64 = 10 * 24 * HOUR_MS;
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = Schedules::new(&client);
        for (name, calendar) in [("often", "* * * * *"), ("daily", "0 3 * * *")] {
            let made = schedule(name, calendar, "UTC", CatchUp::Last, Overlap::Skip);
            schedules.add(name, made, START_MS).await.unwrap();
        }
        let lock = schedules.lead().acquire().await.unwrap();
        let lease = client.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let run = async || {
            let mut ran = Vec::new();
            for due in schedules.open().await.unwrap() {
                let due = schedules.claim(&due, "worker", &lease).await.unwrap().unwrap();
                let outcome = ended(0);
                assert!(schedules.end(&due, outcome).await.unwrap());
                ran.push((due.name.clone(), due.due_ms - START_MS));
            }
            ran
        };
        schedules.decide(&lock, START_MS + TEN_DAYS_MS + 1).await.unwrap();
        let ahead = run().await;
        let last_day_ms = TEN_DAYS_MS - 21 * HOUR_MS;
        assert_eq!(ahead, [("daily".to_owned(), last_day_ms), ("often".to_owned(), TEN_DAYS_MS)]);

        let mut ran = Vec::new();
        for minute in (1..=TEN_DAYS_MS / MINUTE_MS).filter(|minute| minute % 60 <= 1) {
            schedules.decide(&lock, START_MS + minute * MINUTE_MS + 1).await.unwrap();
            ran.extend(run().await);
        }
        let of = |name| ran.iter().filter(|(ran, _)| ran == name).map(|(_, at)| *at).collect::<Vec<_>>();
        let nights: Vec<_> = (0..9).map(|day| (day * 24 + 3) * HOUR_MS).collect();
        assert_eq!(of("daily"), nights, "the tenth has run");
        assert_eq!(of("often").len(), 479, "two in each hour, and the last has run");
        let past = schedules.history("often", 100_000).await.unwrap();
        assert_eq!(past.len(), 14_400, "each minute has one outcome");
    });
}

/// As in the days after a country has changed its clocks.
#[test]
fn a_due_time_comes_once_though_the_next_worker_has_other_time_zones() {
    const DAY_MS: i64 = 24 * HOUR_MS;
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let schedules = Schedules::new(&client);
        let daily = |name| schedule(name, "0 3 * * *", "UTC", CatchUp::Last, Overlap::Skip);
        let before = [("later", 4 * HOUR_MS), ("sooner", 2 * HOUR_MS)];
        for (name, due_ms) in before {
            schedules.add(name, daily(name), START_MS).await.unwrap();
            // The worker before has run it today, at another hour, and has written when it is due tomorrow.
            let next_ms = postcard::to_stdvec(&(START_MS + DAY_MS + due_ms)).unwrap();
            client.kv().put(format!("\0cron\0\0schedule\0{name}\0next"), next_ms).await.unwrap();
            schedules.replace(name, daily(name), START_MS + HOUR_MS).await.unwrap();
        }
        let lock = schedules.lead().acquire().await.unwrap();
        let lease = client.lease(std::time::Duration::from_secs(30)).await.unwrap();
        let mut ran = Vec::new();
        for hour in 2..72 {
            schedules.decide(&lock, START_MS + hour * HOUR_MS + 1).await.unwrap();
            for due in schedules.open().await.unwrap() {
                let due = schedules.claim(&due, "worker", &lease).await.unwrap().unwrap();
                assert!(schedules.end(&due, ended(0)).await.unwrap());
                ran.push((due.name.clone(), due.due_ms - START_MS));
            }
        }
        for (name, due_ms) in before {
            let ran: Vec<_> = ran.iter().filter(|(ran, _)| ran == name).map(|(_, at)| *at).collect();
            assert_eq!(ran, [DAY_MS + due_ms, 2 * DAY_MS + 3 * HOUR_MS], "{name}");
        }
    });
}
