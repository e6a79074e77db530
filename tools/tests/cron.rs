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
    ScheduledRunOutcome, SkipReason,
};

use crate::{
    cluster::{CHECK, Cluster, env_number_or, sequor, wait_for},
    monitoring::get,
};

const MINUTE_MS: i64 = 60_000;

fn now_ms() -> i64 {
    i64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap()
}

#[test]
fn each_scheduled_run_executes_at_most_once_despite_killed_workers() {
    let mut cluster = Cluster::start();
    cluster.wait_for_leader();
    let ran = cluster.path("ran");
    let count = env_number_or("SEQUOR_TEST_RUNS", 30);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let schedules = ScheduleClient::new(&runtime.block_on(Client::connect(&config)).unwrap());
    let script = format!(
        "echo begun $SEQUOR_FIRE_TIME >> {0}; sleep 0.1; echo ended $SEQUOR_FIRE_TIME >> {0}",
        ran.display()
    );
    let mut schedule = Schedule::new("* * * * *", ["sh", "-c", &script]);
    schedule.catch_up = MissedRunPolicy::All;
    schedule.overlap = OverlappingRunPolicy::Wait;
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
                let leader = cluster.wait_for_leader();
                cluster.kill(leader);
                cluster.launch(leader);
            }
            killed += 1;
        }

        (done >= count && runtime.block_on(schedules.pending_runs(None)).unwrap().items.is_empty())
            .then_some(())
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
    let ran = runs.iter().filter(|run| run.outcome.is_done()).count();
    let interrupted = runs.iter().filter(|run| run.outcome.is_failure()).count();
    assert_eq!(ran + interrupted, runs.len(), "{runs:?}");
    assert!(ran <= ended && ended <= runs.len(), "{ran} ran, {ended} ended");
}

#[test]
fn a_schedule_is_added_listed_paused_and_removed() {
    let cluster = Cluster::start_single();
    let text = |args: &[&str]| String::from_utf8(cluster.run_ok(args)).unwrap();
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
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let allowed = cluster.path("allowed");
    fs::write(&allowed, "report: /bin/true\nother: /bin/report\n").unwrap();
    cluster.run_ok(&["cron", "add", "report", "* * * * *", "--", "/bin/report"]);
    let text = |args: &[&str]| String::from_utf8(cluster.run_ok(args)).unwrap();
    assert!(
        text(&["cron", "list"]).contains("blocked: no worker (`sequor cron run`) is running"),
        "{}",
        text(&["cron", "list"])
    );

    // Add the schedule again, backdated, so that a run is due now.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let schedules = ScheduleClient::new(&runtime.block_on(Client::connect(&config)).unwrap());
    let (_, schedule) = runtime.block_on(schedules.list()).unwrap().items.remove(0);
    cluster.run_ok(&["cron", "remove", "report"]);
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
    let expired = |run: &ScheduleHistoryEntry| match &run.outcome {
        ScheduledRunOutcome::Skipped(SkipReason::Expired { rejected_by }) => rejected_by.len() == 1,
        _ => false,
    };
    assert!(outcomes.iter().any(expired), "{outcomes:?}");
    worker.kill().unwrap();
    worker.wait().unwrap();
}

/// Adds a schedule with one run that is due now, and the next at the top of the hour. All other fields come from
/// `schedule`.
pub(crate) fn add_due_schedule(cluster: &Cluster, name: &str, command: &[&str], mut schedule: Schedule) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let schedules = ScheduleClient::new(&runtime.block_on(Client::connect(&config)).unwrap());
    schedule.command = command.iter().map(ToString::to_string).collect();
    schedule.calendar = "0 * * * *".into();
    runtime.block_on(schedules.add(name, schedule, now_ms() - 60 * MINUTE_MS)).unwrap();
}

pub(crate) fn default_schedule() -> Schedule {
    Schedule::new("", [""; 0])
}

pub(crate) fn schedule_with(change: impl FnOnce(&mut Schedule)) -> Schedule {
    let mut schedule = default_schedule();
    change(&mut schedule);
    schedule
}

/// Returns the metrics of the worker whose stderr is in `log`.
pub(crate) fn metrics(log: &Path) -> String {
    let stderr = fs::read_to_string(log).unwrap();
    let address = stderr.split_once("serving http://").unwrap().1.split_once("/metrics").unwrap().0;
    get(address.parse().unwrap(), "/metrics").1
}

#[test]
fn failing_command_shows_in_list_history_check_log_and_metrics() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let text = |args: &[&str]| String::from_utf8(cluster.run(args).stdout).unwrap();
    add_due_schedule(
        &cluster,
        "report",
        &["sh", "-c", "echo reads; echo no disk >&2; exit 3"],
        default_schedule(),
    );
    add_due_schedule(&cluster, "typo", &["/bin/reprot"], default_schedule());
    let unserved = text(CHECK);
    assert!(unserved.contains("WARNING no worker is running for 2 schedules"), "{unserved}");

    let log = cluster.path("worker");
    let mut worker = cluster.command(&["cron", "run", "--allow-any", "--http", "127.0.0.1:0"]);
    let mut worker = worker.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    let list = wait_for("both to have failed", || {
        Some(text(&["cron", "list"])).filter(|list| list.matches("it exited with").count() == 2)
    });
    assert!(
        list.contains("unknown: it exited with code 3") && list.contains("failed: it exited with code 127"),
        "{list}"
    );
    let history = text(&["cron", "history", "report"]) + &text(&["cron", "history", "typo"]);
    assert!(history.contains(": no disk\n") && history.contains("cannot start /bin/reprot"), "{history}");
    let warned = text(CHECK);
    assert!(
        warned.contains("WARNING the schedule report has failed 1 time since its last success"),
        "{warned}"
    );
    assert!(
        warned.contains("code 3, last output: no disk") && warned.contains("the schedule typo"),
        "{warned}"
    );

    let stderr = fs::read_to_string(&log).unwrap();
    assert!(
        stderr.contains("sequor cron: the outcome of report at ")
            && stderr.contains("code 3, last output: no disk"),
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
    assert!(text(CHECK).starts_with("OK"), "{}", text(CHECK));
    worker.kill().unwrap();
    worker.wait().unwrap();
}

#[test]
fn command_ends_on_timeout_on_cancel_and_with_its_worker() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let text = |args: &[&str]| String::from_utf8(cluster.run(args).stdout).unwrap();
    let history = |name: &str, words: &str| {
        wait_for(words, || Some(text(&["cron", "history", name])).filter(|history| history.contains(words)));
    };
    let run = ["cron", "run", "--allow-any", "--drain-timeout", "0s"];
    let mut worker = cluster.command(&run).stderr(Stdio::null()).spawn().unwrap();
    add_due_schedule(
        &cluster,
        "slow",
        &["sleep", "600"],
        schedule_with(|schedule| schedule.timeout = Some(Duration::from_millis(100))),
    );
    history("slow", "it timed out after 100 ms");
    assert_eq!(cluster.run(&["cron", "cancel", "slow"]).status.code(), Some(3), "nothing runs");

    add_due_schedule(&cluster, "sync", &["sleep", "600"], default_schedule());
    history("sync", "running on ");
    let rejected = cluster.run(&["cron", "remove", "sync"]);
    assert_eq!(rejected.status.code(), Some(3), "{rejected:?}");
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("sequor cron cancel sync"), "{rejected:?}");
    let cancelled = text(&["cron", "cancel", "sync"]);
    assert!(cancelled.contains(", was stopped on "), "{cancelled}");
    history("sync", "a user cancelled it");
    cluster.run_ok(&["cron", "remove", "sync"]);

    let started = cluster.path("started");
    let script = format!("touch {}; sleep 600", started.display());
    add_due_schedule(&cluster, "last", &["sh", "-c", &script], default_schedule());
    wait_for("the command to start", || started.exists().then_some(()));
    let pid = Pid::from_raw(i32::try_from(worker.id()).unwrap()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    assert!(worker.wait().unwrap().success());
    let mut worker = cluster.command(&run).stderr(Stdio::null()).spawn().unwrap();
    history("last", "  unknown  ");
    worker.kill().unwrap();
    worker.wait().unwrap();
}

#[test]
fn missing_worker_or_flags_produce_helpful_messages() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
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
    let changed = cluster.run_ok(&["cron", "add", "report", "0 1 1 1 *", "--replace", "--", "true"]);
    assert!(String::from_utf8_lossy(&changed).contains("-01-01T01:00:00Z"), "{changed:?}");
}

#[test]
fn failed_run_is_checked_retried_and_resolved_like_any_task() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let text = |args: &[&str]| String::from_utf8(cluster.run_ok(args)).unwrap();
    let history = |name: &str, words: &str| {
        wait_for(words, || {
            text(&["cron", "history", name]).lines().find(|line| line.contains(words)).map(str::to_owned)
        })
    };
    let checked = schedule_with(|schedule| {
        schedule.retry.check = ["test", "-e", "paid"].map(str::to_owned).into();
        schedule.retry.grace = Duration::ZERO;
        schedule.retry.retries = 5;
    });
    add_due_schedule(
        &cluster,
        "pay",
        &["sh", "-c", "[ -e tried ] && touch paid; touch tried; exit 28"],
        checked,
    );
    add_due_schedule(&cluster, "mail", &["test", "-e", "repaired"], default_schedule());
    let mut worker =
        cluster.command(&["cron", "run", "--allow-any"]).current_dir(cluster.path("")).spawn().unwrap();
    history("pay", "done after 2 attempts");

    let unknown = history("mail", "  unknown  ");
    fs::write(cluster.path("repaired"), "").unwrap();
    cluster.run_ok(&["cron", "resolve", "mail", unknown.split_whitespace().next().unwrap(), "again"]);
    history("mail", "done after 2 attempts");
    worker.kill().unwrap();
    worker.wait().unwrap();
}

#[test]
fn undecodable_schedule_is_reported_while_the_others_run() {
    const KEY: &str = r"\x00cron\x00definition\x00bill\x00";

    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    for name in ["bill", "report"] {
        add_due_schedule(&cluster, name, &["true"], default_schedule());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let client = runtime.block_on(Client::connect(&config)).unwrap();
    runtime.block_on(client.kv().put("\0cron\0definition\0bill\0", "\x09")).unwrap();

    let log = cluster.path("worker");
    let mut worker = cluster
        .command(&["cron", "run", "--allow-any"])
        .stderr(fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    wait_for("the other schedule to run", || {
        String::from_utf8_lossy(&cluster.run(&["cron", "list"]).stdout).contains("  done  ").then_some(())
    });
    wait_for("the worker's report", || fs::read_to_string(&log).unwrap().contains(KEY).then_some(()));
    worker.kill().unwrap();
    worker.wait().unwrap();

    for (command, code) in [(&["cron", "list"][..], 0), (&["cron", "history", "bill"], 3)] {
        let output = cluster.run(command);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(KEY), "{output:?}");
    }
}

#[test]
fn rule_of_one_schedule_is_enough_to_manage_it() {
    let cluster = Cluster::start_single();
    assert!(
        sequor()
            .args(["certs", "add-client"])
            .arg(cluster.path("made"))
            .arg("one")
            .status()
            .unwrap()
            .success()
    );
    cluster.run_ok(&["access", "grant", "one", "manage cron nightly"]);
    add_due_schedule(&cluster, "nightly", &["true"], default_schedule());

    for (command, code) in [
        ("add nightly @daily --replace --check true -- true", 0),
        ("history nightly", 0),
        ("cancel nightly", 3),
        ("resolve nightly 2020-01-01T00:00:00Z done", 3),
        ("pause nightly", 0),
        ("resume nightly", 0),
        ("delete-history nightly", 0),
        ("remove nightly", 0),
        ("add nightly2 @daily -- true", 6),
    ] {
        let output = sequor()
            .arg("--context")
            .arg(cluster.path("made/one.toml"))
            .arg("cron")
            .args(command.split(' '))
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(code), "{command}: {output:?}");
    }
}

#[test]
fn scheduled_command_gets_only_the_context_that_the_worker_names() {
    let cluster = Cluster::start_single();
    let context = cluster.path("made/context.toml");
    let program = sequor().get_program().to_str().unwrap().to_owned();
    for (name, flags, outcome) in [
        ("without", vec![], "--command-context"),
        ("with", vec!["--command-context", context.to_str().unwrap()], "  done  "),
    ] {
        add_due_schedule(&cluster, name, &[&program, "kv", "put", name, "x"], default_schedule());
        let mut worker = cluster.command(&[&["cron", "run", "--allow-any"], &flags[..]].concat());
        let mut worker = worker.env("SEQUOR_CONTEXT", &context).spawn().unwrap();
        wait_for(outcome, || {
            String::from_utf8_lossy(&cluster.run(&["cron", "history", name]).stdout)
                .contains(outcome)
                .then_some(())
        });
        kill_process(Pid::from_child(&worker), Signal::TERM).unwrap();
        worker.wait().unwrap();
        assert_eq!(cluster.run(&["kv", "get", name]).status.success(), !flags.is_empty(), "{name}");
    }
}

#[test]
fn pause_ends_the_retries_of_a_run() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let retried = schedule_with(|schedule| {
        schedule.retry.retry_on = "75".parse().ok();
        schedule.retry.retries = 100;
        schedule.retry.backoff = Duration::from_secs(600);
    });
    add_due_schedule(&cluster, "mail", &["sh", "-c", "echo tried >> attempts; exit 75"], retried);
    let mut worker =
        cluster.command(&["cron", "run", "--allow-any"]).current_dir(cluster.path("")).spawn().unwrap();
    wait_for("the first attempt", || cluster.path("attempts").exists().then_some(()));

    cluster.run_ok(&["cron", "pause", "mail"]);
    wait_for("the run to end as failed", || {
        String::from_utf8(cluster.run_ok(&["cron", "history", "mail"]))
            .unwrap()
            .contains("code 75")
            .then_some(())
    });
    worker.kill().unwrap();
    worker.wait().unwrap();
    assert_eq!(fs::read_to_string(cluster.path("attempts")).unwrap(), "tried\n");
}
