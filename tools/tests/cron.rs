//! Cron schedules with worker processes, some of which are killed.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::{Child, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_client::{Client, Config};
use sequor_jobs::{
    MissedRunPolicy, OverlappingRunPolicy, Schedule, ScheduleClient, ScheduleHistoryEntry,
    ScheduledRunOutcome,
};

use crate::{
    cluster::{Cluster, env_or, wait_for},
    monitoring::get,
};

const MINUTE_MS: i64 = 60_000;

fn now_ms() -> i64 {
    i64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap()
}

#[test]
fn each_scheduled_run_executes_at_most_once_despite_killed_workers() {
    let mut cluster = Cluster::start();
    cluster.leader();
    let (ran, count) = (cluster.path("ran"), env_or("SEQUOR_TEST_RUNS", 30));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let schedules = ScheduleClient::new(&runtime.block_on(Client::connect(&config)).unwrap());
    let script = format!(
        "echo begun $SEQUOR_FIRE_TIME >> {0}; sleep 0.1; echo ended $SEQUOR_FIRE_TIME >> {0}",
        ran.display()
    );
    let (catch_up, overlap) = (MissedRunPolicy::All, OverlappingRunPolicy::Wait);
    let schedule = Schedule { catch_up, overlap, ..Schedule::new("* * * * *", ["sh", "-c", &script]) };
    // Backdate the schedule, so that `count` runs are due at once.
    let created_ms = now_ms() - i64::try_from(count).unwrap() * MINUTE_MS;
    runtime.block_on(schedules.add("minutely", schedule, created_ms)).unwrap();

    let start =
        |cluster: &Cluster| cluster.command(&["cron", "run", "--allow-any", "--ttl", "1s"]).spawn().unwrap();
    let mut workers: Vec<Child> = (0..3).map(|_| start(&cluster)).collect();
    let history = || runtime.block_on(schedules.history("minutely", 100_000)).unwrap();
    let mut killed = 0;
    wait_for("each scheduled run to have an outcome", || {
        let done = history().len() as u64;
        if done > (killed + 1) * count / 4 && killed < 3 {
            let mut victim = workers.remove(0);
            victim.kill().unwrap();
            victim.wait().unwrap();
            workers.push(start(&cluster));
            if killed == 1 {
                let leader = cluster.leader();
                cluster.kill(leader);
                cluster.launch(leader);
            }
            killed += 1;
        }
        (done >= count && runtime.block_on(schedules.pending_runs()).unwrap().is_empty()).then_some(())
    });
    for mut worker in workers {
        worker.kill().unwrap();
        worker.wait().unwrap();
    }
    let mut lines: BTreeMap<String, u32> = BTreeMap::new();
    fs::read_to_string(&ran)
        .unwrap()
        .lines()
        .for_each(|line| *lines.entry(line.to_owned()).or_default() += 1);
    assert!(lines.values().all(|times| *times == 1), "{lines:?}");
    let runs = history();
    assert!(runs.windows(2).all(|two| two[1].fire_time_ms - two[0].fire_time_ms == MINUTE_MS), "{runs:?}");
    let ended = lines.keys().filter(|line| line.starts_with("ended")).count();
    let ran =
        runs.iter().filter(|run| matches!(run.outcome, ScheduledRunOutcome::Ran { code: 0, .. })).count();
    let interrupted =
        runs.iter().filter(|runs| matches!(runs.outcome, ScheduledRunOutcome::Interrupted { .. })).count();
    assert_eq!(ran + interrupted, runs.len(), "{runs:?}");
    assert!(ran <= ended && ended <= runs.len(), "{ran} ran, {ended} ended");
}

#[test]
fn a_schedule_is_added_listed_paused_and_removed() {
    let cluster = Cluster::start();
    let text = |args: &[&str]| String::from_utf8(cluster.ok(args)).unwrap();
    let add = [
        "cron",
        "add",
        "report",
        "30 2 * * *",
        "--timezone",
        "Europe/Berlin",
        "--",
        "/bin/report",
        "--daily",
    ];
    assert!(text(&add).starts_with("report next runs at 20"));
    let again = cluster.run(&add);
    assert_eq!(again.status.code(), Some(3), "{again:?}");
    let list = text(&["cron", "list"]);
    assert!(list.contains("Europe/Berlin") && list.contains("/bin/report --daily"), "{list}");
    text(&["cron", "pause", "report"]);
    assert!(text(&["cron", "list"]).contains("paused"));
    text(&["cron", "resume", "report"]);
    text(&["cron", "remove", "report"]);
    assert_eq!(cluster.run(&["cron", "history", "report"]).status.code(), Some(3));
    for wrong in ["0 0 30 2 *", "@reboot", "61 * * * *", "0 0 * *"] {
        let rejected = cluster.run(&["cron", "add", "wrong", wrong, "--", "true"]);
        assert_eq!(rejected.status.code(), Some(2), "{wrong}: {rejected:?}");
    }
}

#[test]
fn run_that_no_worker_may_execute_expires_with_the_reason() {
    let cluster = Cluster::start();
    cluster.leader();
    let allowed = cluster.path("allowed");
    fs::write(&allowed, "/bin/true\n").unwrap();
    cluster.ok(&["cron", "add", "report", "* * * * *", "--", "/bin/report"]);
    let text = |args: &[&str]| String::from_utf8(cluster.ok(args)).unwrap();
    assert!(
        text(&["cron", "list"]).contains("blocked: no worker (`sequor cron run`) is running"),
        "{}",
        text(&["cron", "list"])
    );

    // Add the schedule again, backdated, so that a run is due now.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let schedules = ScheduleClient::new(&runtime.block_on(Client::connect(&config)).unwrap());
    let (_, schedule) = runtime.block_on(schedules.list()).unwrap().remove(0);
    cluster.ok(&["cron", "remove", "report"]);
    runtime.block_on(schedules.add("report", schedule, now_ms() - MINUTE_MS)).unwrap();

    let run = ["cron", "run", "--expire", "3s", "--allow", allowed.to_str().unwrap()];
    let mut worker = cluster.command(&run).spawn().unwrap();
    let waits = wait_for("the reason why it waits", || {
        Some(text(&["cron", "list"])).filter(|list| list.contains("blocked: the command is not allowed on "))
    });
    assert!(waits.contains("/bin/report"), "{waits}");
    let history = wait_for("an outcome", || {
        Some(text(&["cron", "history", "report"])).filter(|history| history.contains("expired: "))
    });
    assert!(history.contains("expired: the command is not allowed on "), "{history}");
    let outcomes = runtime.block_on(schedules.history("report", 10)).unwrap();
    // An earlier run may have been due a minute before.
    let expired = |runs: &ScheduleHistoryEntry| matches!(&runs.outcome, ScheduledRunOutcome::Expired { rejected_by } if rejected_by.len() == 1);
    assert!(outcomes.iter().any(expired), "{outcomes:?}");
    worker.kill().unwrap();
    worker.wait().unwrap();
}

/// Adds a schedule with one run that is due now, and the next at the top of the hour. All other fields come from
/// `settings`.
pub(crate) fn add_due_schedule(cluster: &Cluster, name: &str, command: &[&str], settings: Schedule) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let schedules = ScheduleClient::new(&runtime.block_on(Client::connect(&config)).unwrap());
    let command = command.iter().map(ToString::to_string).collect();
    let schedule = Schedule { calendar: "0 * * * *".into(), command, ..settings };
    runtime.block_on(schedules.add(name, schedule, now_ms() - 60 * MINUTE_MS)).unwrap();
}

pub(crate) fn default_schedule() -> Schedule {
    Schedule::new("", [""; 0])
}

/// Returns the metrics of the worker whose stderr is in `log`.
pub(crate) fn metrics(log: &Path) -> String {
    let stderr = fs::read_to_string(log).unwrap();
    let address = stderr.split_once("serving http://").unwrap().1.split_once("/metrics").unwrap().0;
    get(address.parse().unwrap(), "/metrics").1
}

#[test]
fn failing_command_shows_in_list_history_check_log_and_metrics() {
    let cluster = Cluster::start();
    cluster.leader();
    let text = |args: &[&str]| String::from_utf8(cluster.run(args).stdout).unwrap();
    add_due_schedule(
        &cluster,
        "report",
        &["sh", "-c", "echo reads; echo no disk >&2; exit 3"],
        default_schedule(),
    );
    add_due_schedule(&cluster, "typo", &["/bin/reprot"], default_schedule());
    let unserved = text(&["check"]);
    assert!(unserved.contains("WARNING no worker is running for 2 schedules"), "{unserved}");

    let log = cluster.path("worker");
    let mut worker = cluster.command(&["cron", "run", "--allow-any", "--http", "127.0.0.1:0"]);
    let mut worker = worker.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    let list = wait_for("both to have failed", || {
        Some(text(&["cron", "list"])).filter(|list| list.matches("ran, exit code").count() == 2)
    });
    assert!(list.contains("exit code 3") && list.contains("exit code 127"), "{list}");
    let history = text(&["cron", "history", "report"]) + &text(&["cron", "history", "typo"]);
    assert!(history.contains("  no disk\n") && history.contains("cannot start /bin/reprot"), "{history}");
    let warned = text(&["check"]);
    assert!(
        warned.contains("WARNING the schedule report has failed 1 time since its last success"),
        "{warned}"
    );
    assert!(warned.contains("exit code 3: no disk") && warned.contains("the schedule typo"), "{warned}");

    let stderr = fs::read_to_string(&log).unwrap();
    assert!(
        stderr.contains("sequor cron: report, scheduled for ") && stderr.contains("exit code 3: no disk"),
        "{stderr}"
    );
    assert!(
        stderr.lines().any(|line| line == "no disk"),
        "the command's own output is passed through: {stderr}"
    );
    let metrics = metrics(&log);
    assert!(metrics.contains("sequor_schedule_failures{schedule=\"report\"} 1\n"), "{metrics}");

    for name in ["report", "typo"] {
        assert_eq!(text(&["cron", "delete-history", name]), "1 outcome deleted\n");
    }
    assert!(text(&["check"]).starts_with("OK"), "{}", text(&["check"]));
    worker.kill().unwrap();
    worker.wait().unwrap();
}

#[test]
fn command_ends_on_timeout_on_cancel_and_with_its_worker() {
    let cluster = Cluster::start();
    cluster.leader();
    let text = |args: &[&str]| String::from_utf8(cluster.run(args).stdout).unwrap();
    let history = |name: &str, words: &str| {
        wait_for(words, || Some(text(&["cron", "history", name])).filter(|history| history.contains(words)));
    };
    let run = ["cron", "run", "--allow-any", "--grace", "0s"];
    let mut worker = cluster.command(&run).stderr(Stdio::null()).spawn().unwrap();
    add_due_schedule(
        &cluster,
        "slow",
        &["sleep", "600"],
        Schedule { timeout: Some(Duration::from_millis(100)), ..default_schedule() },
    );
    history("slow", "stopped: timed out after 100 ms");
    assert_eq!(cluster.run(&["cron", "cancel", "slow"]).status.code(), Some(3), "nothing runs");

    add_due_schedule(&cluster, "sync", &["sleep", "600"], default_schedule());
    history("sync", "running on ");
    let rejected = cluster.run(&["cron", "remove", "sync"]);
    assert_eq!(rejected.status.code(), Some(3), "{rejected:?}");
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("sequor cron cancel sync"), "{rejected:?}");
    let cancelled = text(&["cron", "cancel", "sync"]);
    assert!(cancelled.contains(", was stopped on "), "{cancelled}");
    history("sync", "stopped: cancelled by a user");
    cluster.ok(&["cron", "remove", "sync"]);

    add_due_schedule(&cluster, "last", &["sleep", "600"], default_schedule());
    history("last", "running on ");
    let pid = Pid::from_raw(i32::try_from(worker.id()).unwrap()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    assert!(worker.wait().unwrap().success());
    let mut worker = cluster.command(&run).stderr(Stdio::null()).spawn().unwrap();
    history("last", "interrupted");
    worker.kill().unwrap();
    worker.wait().unwrap();
}

#[test]
fn missing_worker_or_flags_produce_helpful_messages() {
    let cluster = Cluster::start();
    cluster.leader();
    let added = cluster.run(&["cron", "add", "report", "0 0 1 1 *", "--", "true"]);
    let stderr = String::from_utf8_lossy(&added.stderr);
    assert!(
        added.status.success() && stderr.contains("no worker is running") && stderr.contains("--allow-any"),
        "{stderr}"
    );
    let run = cluster.run(&["cron", "run"]);
    let stderr = String::from_utf8_lossy(&run.stderr);
    assert_eq!(run.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("--allow FILE") && stderr.contains("--allow-any"), "{stderr}");
    let rejected = cluster.run(&["cron", "add", "report", "0 1 1 1 *", "--", "true"]);
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("--replace"), "{rejected:?}");
    let changed = cluster.ok(&["cron", "add", "report", "0 1 1 1 *", "--replace", "--", "true"]);
    assert!(String::from_utf8_lossy(&changed).contains("-01-01T01:00:00Z"), "{changed:?}");
}
