//! Tests of command supervision with real processes. `tools/supervisor` tests the same behaviour in virtual time.

use std::{
    fs::{self, File, Permissions},
    io::{BufRead as _, BufReader, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Child, Command, Stdio},
};

use rustix::{
    process::{Signal, kill_process},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
};
use sequor_jobs::{MissedRunPolicy, RetryOn};
use sequor_test_support::python;

use crate::{
    cluster::{Cluster, send_signal, sequor, wait_for},
    cron::{add_due_schedule, default_schedule, schedule_with},
    locks::{find_processes, watchdog_pids},
    stalled_stdout::{full_pipe, production_lines},
};

/// A script that ignores SIGTERM, and has a child in another session. Both sleep for `$LONG` seconds.
const STUBBORN: &str = "#!/bin/sh\ntrap '' TERM\nsetsid sleep $LONG &\nsleep $LONG\n";

/// Every way in which sequor starts a command, with `work` as that command. The same script is also installed as
/// `gzip`.
const HOLDERS: [&str; 9] = [
    "once o TTL -- work",
    "lock l TTL -- work",
    "elect e TTL -- work",
    "instance shop --version 1 TTL -- work",
    "cron run --allow-any TTL",
    "run job.toml TTL",
    "consumer run g TTL -- work",
    "rotate told told.log TTL -- work",
    "rotate packed packed.log --compress TTL",
];

fn run_text(cluster: &Cluster, args: &[&str]) -> String {
    String::from_utf8(cluster.run(args).stdout).unwrap()
}

fn kill_and_wait(mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
}

/// Starts all [`HOLDERS`], applies `inject_fault` to each, and asserts that no process of its command is left once its
/// lease has expired.
fn assert_nothing_outlives_its_lease(case: u32, inject_fault: fn(&Child)) -> Cluster {
    let cluster = Cluster::start();
    for name in ["work", "gzip"] {
        fs::write(cluster.path(name), STUBBORN).unwrap();
        fs::set_permissions(cluster.path(name), Permissions::from_mode(0o755)).unwrap();
    }

    for log in ["told.log", "packed.log", "packed.log-20260101"] {
        fs::write(cluster.path(log), "a line\n").unwrap();
    }
    fs::write(cluster.path("job.toml"), "name = 'j'\n[[step]]\nname = 's'\ncommand = ['work']").unwrap();
    add_due_schedule(&cluster, "due", &["work"], default_schedule());

    let path = format!("{}:{}", cluster.path("").display(), std::env::var("PATH").unwrap());
    let holders = HOLDERS.iter().enumerate().map(|(at, words)| {
        // The TTL identifies this lease, and the sleep duration identifies these processes on the machine.
        let ttl_ms = 5001 + at;
        let long = format!("{}.{case}{at}", 2_000_000 + std::process::id());
        let words = words.replace("TTL", &format!("--ttl {ttl_ms}ms"));
        let mut command = cluster.command(&words.split(' ').collect::<Vec<_>>());
        let holder =
            command.current_dir(cluster.path("")).env("PATH", &path).env("LONG", &long).spawn().unwrap();
        wait_for(&words, || (find_processes(&[&long]).len() == 2).then_some(()));
        inject_fault(&holder);
        (holder, ttl_ms, long, words)
    });

    for (holder, ttl_ms, long, words) in holders.collect::<Vec<_>>() {
        let leases = || String::from_utf8(cluster.run_ok(&["lease", "list", "--all", "-o", "json"])).unwrap();
        wait_for("the lease to expire", || {
            (!leases().contains(&format!("\"ttl_ms\":{ttl_ms}"))).then_some(())
        });
        assert_eq!(find_processes(&[&long]), [], "{words}");
        kill_and_wait(holder);
    }
    cluster
}

#[test]
fn no_command_outlives_the_lease_of_a_frozen_holder() {
    assert_nothing_outlives_its_lease(1, |holder| send_signal(holder, Signal::STOP));
}

#[test]
fn no_command_outlives_a_killed_holder_even_if_its_watchdog_was_stopped() {
    let cluster = assert_nothing_outlives_its_lease(2, |holder| {
        send_signal(holder, Signal::STOP);
        watchdog_pids(holder).for_each(|watchdog| kill_process(watchdog, Signal::STOP).unwrap());
        send_signal(holder, Signal::KILL);
    });

    // The next rotation uses the real `gzip` instead of the test script.
    let mut next = cluster.command(&["rotate", "packed", "packed.log", "--compress"]);
    assert!(next.current_dir(cluster.path("")).status().unwrap().success());
    let unpacked =
        Command::new("gzip").arg("-dc").arg(cluster.path("packed.log-20260101.gz")).output().unwrap();
    assert_eq!(unpacked.stdout, b"a line\n");
    let names = fs::read_dir(cluster.path("")).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().contains("20260101")).count(), 1);
}

#[test]
fn every_supervised_command_has_the_same_options() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let long = format!("{}.9", 2_000_000 + std::process::id());
    let daemon = format!("setsid sleep {long} < /dev/null > /dev/null 2>&1 &");

    let run = |words: &str, script: &str| {
        fs::write(
            cluster.path("job.toml"),
            format!("name = 'j'\n[[step]]\nname = 's'\ncommand = ['sh', '-c', '{script}']"),
        )
        .unwrap();
        let mut command = cluster.command(&words.split(' ').collect::<Vec<_>>());
        command.args((!words.starts_with("run")).then_some(["--", "sh", "-c", script]).into_iter().flatten());
        command.current_dir(cluster.path("")).output().unwrap()
    };

    let holders =
        ["once N", "lock N", "elect N", "instance N --version 1", "run job.toml --id N", "rotate N N.log"];
    for words in holders {
        for name in ["left", "slow"] {
            fs::write(cluster.path(&format!("{name}.log")), "a line\n").unwrap();
        }
        let left = run(&(words.replace('N', "left") + " --leave-running --wait 1min"), &daemon);
        assert!(left.status.success(), "{words}: {left:?}");
        let slow = run(&(words.replace('N', "slow") + " --timeout 50ms"), "sleep 600");
        let is_timed_out = String::from_utf8_lossy(&slow.stderr).contains("timed out after");
        assert!(slow.status.code() == Some(3) && is_timed_out, "{words}: {slow:?}");
    }

    let consumer = run("consumer run g --until-end --leave-running --wait 1min", &daemon);
    assert!(consumer.status.success(), "{consumer:?}");
    add_due_schedule(
        &cluster,
        "due",
        &["sh", "-c", &daemon],
        schedule_with(|schedule| schedule.leave_running = true),
    );

    let worker = cluster.command(&["cron", "run", "--allow-any"]).spawn().unwrap();
    wait_for("the run to end", || {
        run_text(&cluster, &["cron", "history", "due"]).contains("done").then_some(())
    });
    kill_and_wait(worker);
    let daemons =
        wait_for("all daemons", || Some(find_processes(&[&long])).filter(|all| all.len() > holders.len()));
    daemons.into_iter().for_each(|daemon| kill_process(daemon, Signal::KILL).unwrap());
}

#[test]
fn only_allowed_modules_spawn_processes() {
    let allowed = [
        "tools/src/supervisor/command.rs",
        "tools/src/supervisor/watchdog.rs",
        // These files start sequor itself, without a lock: a test's cluster, brokers, `dev --detach` and its gateway.
        "client/src/testing.rs",
        "tools/src/local_cluster/cluster.rs",
        "tools/src/local_cluster/dev/daemonize.rs",
        "tools/src/local_cluster/dev/gateway.rs",
        // This file runs `sysctl`, to describe the host of a benchmark.
        "tools/src/platform/portable/mod.rs",
    ];

    let starts = |line: &str| {
        [".spawn()", ".exec()", ".output()", "process::Command"].iter().any(|word| line.contains(word))
    };
    let imports = |line: &str| line.contains("process::{") && line.contains("Command");
    let is_other = |path: &Path| !allowed.iter().any(|file| path.ends_with(file));
    let mut found = production_lines();
    found.retain(|(_, line)| starts(line) || imports(line));
    assert!(allowed.iter().all(|file| found.iter().any(|(path, _)| path.ends_with(file))), "{found:#?}");
    found.retain(|(path, _)| is_other(path));
    assert!(found.is_empty(), "use `supervisor` of tools/src instead: {found:#?}");
}

#[test]
fn worker_that_loses_its_acl_rule_exits_and_another_takes_over() {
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

    cluster.run_ok(&["access", "grant", "one", "cron *, read state"]);
    let started = cluster.path("begun");
    let output_text = cluster.path("said");
    let first = |then: &str| format!("[ -e {0}$0 ] || {{ touch {0}$0; {then}; }}", started.display());
    let again = schedule_with(|schedule| schedule.retry.retry_on = Some(RetryOn::Any));
    let until_signalled = format!("while [ ! -e {}-to-end ]; do sleep 0.05; done", started.display());
    add_due_schedule(&cluster, "ends", &["sh", "-c", &first(&until_signalled), "-ends"], again.clone());
    add_due_schedule(&cluster, "hangs", &["sh", "-c", &first("sleep 600"), "-hangs"], again);

    // The TTL is so long that the test cannot pass by waiting for the lease to expire.
    let run = ["cron", "run", "--allow-any", "--ttl", "1h"];
    let mut one = sequor();
    one.arg("--context")
        .arg(cluster.path("made/one.toml"))
        .args(run)
        .stderr(File::create(&output_text).unwrap());

    let mut one = one.spawn().unwrap();
    let have_started = || ["begun-ends", "begun-hangs"].iter().all(|name| cluster.path(name).exists());
    wait_for("both commands", || have_started().then_some(()));
    cluster.run_ok(&["access", "revoke", "one", "cron *"]);
    fs::write(cluster.path("begun-to-end"), "").unwrap();
    assert_eq!(wait_for("the worker to exit", || one.try_wait().unwrap()).code(), Some(6));

    let output_text = fs::read_to_string(output_text).unwrap();
    assert!(
        output_text.contains("ends: cannot record the outcome")
            && output_text.contains("its worker was stopped"),
        "{output_text}"
    );

    let two = cluster.command(&run).spawn().unwrap();
    let have_run = || run_text(&cluster, &["cron", "list"]).matches("done after 2 attempts").count() == 2;
    wait_for("the next worker to run both", || have_run().then_some(()));
    kill_and_wait(two);
}

#[test]
fn saturated_worker_is_reported_and_a_frozen_one_is_not_assumed_dead() {
    let cluster = Cluster::start_single();
    let output_text = cluster.path("said");
    let mut worker = cluster.command(&["cron", "run", "--allow-any", "--max-commands", "1", "--ttl", "1h"]);
    let worker = worker.stderr(File::create(&output_text).unwrap()).spawn().unwrap();
    let wait_for_text = |args: &[&str], words: &str| {
        wait_for(words, || run_text(&cluster, args).contains(words).then_some(()));
    };
    add_due_schedule(&cluster, "hangs", &["sleep", "600"], default_schedule());
    wait_for_text(&["cron", "list"], "running on ");
    add_due_schedule(
        &cluster,
        "backup",
        &["true"],
        schedule_with(|schedule| schedule.catch_up = MissedRunPolicy::All),
    );
    wait_for_text(&["cron", "list"], "blocked: --max-commands is reached on ");
    wait_for_text(&["check"], "`sequor cron cancel` stops a command that hangs");
    assert!(
        fs::read_to_string(output_text)
            .unwrap()
            .contains("runs are waiting, but this worker is already running 1 command")
    );
    cluster.run_ok(&["cron", "cancel", "hangs"]);
    wait_for_text(&["cron", "history", "backup"], "  done  ");

    add_due_schedule(&cluster, "frozen", &["sleep", "600"], default_schedule());
    wait_for_text(&["cron", "history", "frozen"], "running on ");
    send_signal(&worker, Signal::STOP);
    let message = String::from_utf8(cluster.run(&["cron", "cancel", "frozen"]).stderr).unwrap();
    assert!(message.contains("is still alive") && message.contains("`sequor lease ttl "), "{message}");
    kill_and_wait(worker);
}

#[test]
fn command_finishes_even_if_the_workers_stdout_is_blocked() {
    let cluster = Cluster::start_single();
    let (_unread, stdout) = full_pipe();
    add_due_schedule(&cluster, "talks", &["seq", "1000000"], default_schedule());
    let worker = cluster.command(&["cron", "run", "--allow-any"]).stdout(stdout).spawn().unwrap();
    wait_for("its outcome", || {
        run_text(&cluster, &["cron", "history", "talks"]).contains("  done  ").then_some(())
    });
    kill_and_wait(worker);
}

#[test]
fn outage_dead_letters_only_a_few_records_and_one_process_retries_them() {
    const PAY: &str = r#"echo >> starts; while read -r line; do [ -e up ] || exit 9; line=${line#*:}; echo "{\"ack\":${line%%,*}}"; done"#;
    let cluster = Cluster::start_single();
    fs::write(cluster.path("orders"), "order\n".repeat(20)).unwrap();
    cluster.run_ok(&["append", "--producer", "orders", cluster.path("orders").to_str().unwrap()]);
    let member = |more: &[&str]| {
        let run = ["consumer", "run", "g", "--max-attempts", "1", "--max-consecutive-dead-letters", "3"];
        let mut member = cluster.command(&[&run[..], more, &["--", "sh", "-c", PAY]].concat());
        member.current_dir(cluster.path(""));
        member
    };
    let dead_letters =
        || run_text(&cluster, &["consumer", "dead-letters", "g", "-o", "json"]).lines().count();
    // The count of consecutive failures carries over to the next group member.
    for _ in 0..2 {
        let ended = member(&["--until-end"]).output().unwrap();
        let output_text = String::from_utf8(ended.stderr).unwrap();
        assert!(
            ended.status.code() == Some(9) && output_text.contains("Offset 3 was not made a dead letter"),
            "{output_text}"
        );
        assert_eq!(dead_letters(), 3);
    }
    let mut waits = member(&[]).stderr(Stdio::piped()).spawn().unwrap();
    let mut output_text = BufReader::new(waits.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(
        output_text
            .any(|line| line.contains("retrying in") && line.contains("Offset 3 was not made a dead letter"))
    );
    fs::write(cluster.path("up"), "").unwrap();
    let is_caught_up = || run_text(&cluster, &["consumer", "lag", "g", "-o", "json"]).contains("\"lag\":0");
    wait_for("the group to resume by itself", || is_caught_up().then_some(()));
    send_signal(&waits, Signal::TERM);
    waits.wait().unwrap();

    fs::write(cluster.path("starts"), "").unwrap();
    cluster.run_ok(&["consumer", "dead-letters", "g", "--retry"]);
    assert!(member(&["--until-end"]).status().unwrap().success());
    assert_eq!(
        (dead_letters(), fs::read(cluster.path("starts")).unwrap().len()),
        (0, 2),
        "one start for the three dead letters, and one for the log"
    );
}

#[test]
fn ctrl_c_reaches_a_command_once() {
    const COUNTS: &str = "
import signal
kinds = {signal.SIGINT, signal.SIGUSR1}
signal.pthread_sigmask(signal.SIG_BLOCK, kinds)
print('read', input(), flush=True)
while True:
    print(signal.sigwait(kinds).name, flush=True)";

    let cluster = Cluster::start_single();
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    grantpt(&terminal).and_then(|()| unlockpt(&terminal)).unwrap();
    let name = ptsname(&terminal, Vec::new()).unwrap().into_string().unwrap();
    let mut holder = Command::new("setsid");
    holder.args(["--ctty", env!("CARGO_BIN_EXE_sequor"), "lock", "l", "--", python(), "-c", COUNTS]);
    holder.env("SEQUOR_CONTEXT", cluster.path("made/context.toml")).stdout(Stdio::piped());

    let mut holder =
        holder.stdin(File::options().read(true).write(true).open(name).unwrap()).spawn().unwrap();
    let mut keys = File::from(terminal);
    let mut output_text = BufReader::new(holder.stdout.take().unwrap()).lines();
    keys.write_all(b"a line\n").unwrap();
    assert_eq!(output_text.next().unwrap().unwrap(), "read a line");

    for _ in 0..20 {
        // Suspend the lock holder, so that it finds both signals pending and handles them in any order.
        send_signal(&holder, Signal::STOP);
        keys.write_all(b"\x03").unwrap();
        assert_eq!(output_text.next().unwrap().unwrap(), "SIGINT");
        // Send SIGUSR1 as a marker: the lock holder forwards it, as it would forward a duplicate SIGINT.
        send_signal(&holder, Signal::USR1);
        send_signal(&holder, Signal::CONT);
        assert_eq!(output_text.next().unwrap().unwrap(), "SIGUSR1");
        send_signal(&holder, Signal::USR1);
        assert_eq!(output_text.next().unwrap().unwrap(), "SIGUSR1");
    }

    send_signal(&holder, Signal::INT);
    assert_eq!(
        output_text.next().unwrap().unwrap(),
        "SIGINT",
        "a SIGINT that is not from the terminal is forwarded"
    );
    send_signal(&holder, Signal::TERM);
    assert_eq!(holder.wait().unwrap().code(), Some(143));
}

#[test]
fn rotation_deletes_old_files_before_compressing_and_can_leave_a_daemon_running() {
    let cluster = Cluster::start_single();
    fs::write(cluster.path("gzip"), "#!/bin/sh\nexit 1\n").unwrap();
    fs::set_permissions(cluster.path("gzip"), Permissions::from_mode(0o755)).unwrap();
    for log in ["a.log", "a.log-20260101", "a.log-20260102"] {
        fs::write(cluster.path(log), "a line\n").unwrap();
    }

    let daemon = "while [ -e a.log ]; do sleep 0.05; done > /dev/null 2>&1 &";
    let args =
        ["rotate", "a", "a.log", "--compress", "--keep", "2", "--leave-running", "--", "sh", "-c", daemon];
    let path = format!("{}:{}", cluster.path("").display(), std::env::var("PATH").unwrap());
    let ended = cluster.command(&args).current_dir(cluster.path("")).env("PATH", path).output().unwrap();
    fs::remove_file(cluster.path("a.log")).unwrap();

    let output_text = String::from_utf8(ended.stderr).unwrap();
    assert!(
        ended.status.code() == Some(1) && output_text.contains("a.log-20260102 was not compressed"),
        "{output_text}"
    );
    assert!(!cluster.path("a.log-20260101").exists() && cluster.path("a.log-20260102").exists());
}
