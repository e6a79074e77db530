//! `sequor lock`, `elect`, `lease` and `fence` against a cluster of processes, some of which are killed or
//! frozen.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, getpgrp, kill_process};
use serde_json::Value;

use crate::cluster::{Cluster, send_signal, sequor, wait_for};

/// The program under test, for the commands that it starts.
const SEQUOR: &str = env!("CARGO_BIN_EXE_sequor");

/// Runs a command. Returns its exit code, stdout and stderr.
fn run(cluster: &Cluster, args: &[&str]) -> (i32, String, String) {
    let output = cluster.run(args);
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

fn run_ok(cluster: &Cluster, args: &[&str]) -> String {
    String::from_utf8(cluster.run_ok(args)).unwrap().trim().to_owned()
}

/// Starts a command with piped stdin and stdout.
fn start(command: &mut Command) -> (Child, BufReader<std::process::ChildStdout>) {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let stdout = BufReader::new(child.stdout.take().unwrap());
    (child, stdout)
}

fn read_line(from: &mut impl std::io::BufRead) -> String {
    let mut line = String::new();
    from.read_line(&mut line).unwrap();
    line.trim().to_owned()
}

/// The script is the leader of a session without a terminal, as under cron or systemd.
#[test]
fn command_exit_does_not_send_sighup_to_a_stopped_process_of_the_same_script() {
    let cluster = Cluster::start_single();
    let script = r#"sleep 60 & kill -STOP $!; "$0" lock l -- sleep 0.3; kill -KILL $!; wait $!; echo $?"#;
    let mut session = Command::new("setsid");
    session
        .args(["--wait", "sh", "-c", script, SEQUOR])
        .env("SEQUOR_CONTEXT", cluster.path("made/context.toml"));
    assert_eq!(String::from_utf8(session.output().unwrap().stdout).unwrap(), "137\n");
}

#[test]
fn lock_runs_one_command_at_a_time_and_propagates_its_exit_code() {
    let cluster = Cluster::start();
    let (code, printed, _) =
        run(&cluster, &["lock", "l", "--", "sh", "-c", "echo $SEQUOR_FENCING_TOKEN; exit 7"]);
    assert!(code == 7 && printed.trim().parse::<u64>().unwrap() > 0, "{printed}");

    let (mut holder, mut child_output) =
        start(&mut cluster.command(&["lock", "l", "--", "sh", "-c", "echo ready; read line"]));
    assert_eq!(read_line(&mut child_output), "ready");
    let (code, _, stderr) = run(&cluster, &["lock", "l", "--no-wait", "--", "true"]);
    assert!(code == 3 && stderr.contains(&format!("process {} holds it", holder.id())), "{stderr}");
    let json = run_ok(&cluster, &["lock", "l", "--show", "-o", "json"]);
    let json: Value = serde_json::from_str(&json).unwrap();
    assert!(json["value"].as_str().unwrap().ends_with(&holder.id().to_string()));
    drop(holder.stdin.take());
    assert!(!holder.wait().unwrap().success(), "there was no line to read");
    assert_eq!(run(&cluster, &["lock", "l", "--no-wait", "--", "true"]).0, 0, "the lock is free immediately");
    assert_eq!(
        run(&cluster, &["lock", "l", "--", "/no/such/program"]).0,
        127,
        "the exit code matches a shell's"
    );

    // Run in a PID namespace, as in a sandbox, where the terminal's process group has no id. Not every machine allows
    // that.
    let context = cluster.path("made/context.toml");
    let sandbox = |args: &[&str]| {
        let mut unshare = Command::new("unshare");
        unshare.args(["--user", "--map-root-user", "--pid", "--fork", "--kill-child"]);
        unshare.args(args).env("SEQUOR_CONTEXT", &context).output()
    };
    if sandbox(&["true"]).is_ok_and(|tried| tried.status.success()) {
        let group =
            sandbox(&[SEQUOR, "lock", "l", "--", "cut", "-d", " ", "-f", "5", "/proc/self/stat"]).unwrap();
        assert!(group.status.success(), "{group:?}");
        let message = String::from_utf8(group.stdout).unwrap();
        assert_eq!(message.trim(), getpgrp().to_string(), "the command can read from the terminal");
    } else {
        sequor_test_support::mark_skipped("creating a PID namespace is not permitted here");
    }
}

#[test]
fn frozen_holder_is_fenced() {
    let cluster = Cluster::start();
    let write = |who: &str| format!("{SEQUOR} kv put g/a {who}");
    let script = format!("echo ready; read line; {}; echo $?; sleep 60", write("first"));
    let lock = ["lock", "l", "--ttl", "3s", "--fence", "g/", "--"];
    let (mut first, mut child_output) =
        start(&mut cluster.command(&[&lock[..], &["sh", "-c", &script]].concat()));
    assert_eq!(read_line(&mut child_output), "ready");
    // Freeze the lock holder. Its command keeps running, unaware that the lease is no longer renewed.
    freeze(&first);
    assert_eq!(run(&cluster, &[&lock[..], &["sh", "-c", &write("second")]].concat()).0, 0);
    drop(first.stdin.take());
    assert_eq!(read_line(&mut child_output), "3", "the write is rejected");
    assert_eq!(run_ok(&cluster, &["kv", "get", "g/a"]), "second");
    assert_eq!(run(&cluster, &["kv", "put", "g/a", "third"]).0, 3, "the lock has no holder");
    unfreeze(&first);
    assert_eq!(
        first.wait().unwrap().code(),
        Some(3),
        "the holder stops its command, and reports the lost lock"
    );

    assert!(run_ok(&cluster, &["fence", "list"]).contains("not held: all writes are rejected"));
    run_ok(&cluster, &["fence", "remove", "g/", "--yes"]);
    run_ok(&cluster, &["kv", "put", "g/a", "third"]);
}

#[test]
fn command_is_killed_if_its_lock_holder_is_stopped_for_too_long() {
    let cluster = Cluster::start();
    let file = cluster.path("work").display().to_string();
    let script = format!("echo ready; while :; do echo . >> {file}; sleep 0.05; done");
    let lock = ["lock", "l", "--ttl", "2s", "--", "sh", "-c"];
    let work = |script| [&lock[..], &[script]].concat();
    let (mut first, mut child_output) = start(&mut cluster.command(&work(&script)));
    assert_eq!(read_line(&mut child_output), "ready");
    send_signal(&first, Signal::STOP);
    let count_twice = format!("wc -l < {file}; sleep 0.5; wc -l < {file}");
    let (_, seen, _) = run(&cluster, &work(&count_twice));
    let seen: Vec<_> = seen.lines().collect();
    assert_eq!(seen[0], seen[1], "two commands run at the same time");
    send_signal(&first, Signal::CONT);
    assert_eq!(first.wait().unwrap().code(), Some(3), "the lock is lost");

    // A command that exited while the lock was held counts as a success, however late its holder notices.
    let (mut short, mut child_output) =
        start(&mut cluster.command(&["lock", "l", "--ttl", "5s", "--", "sh", "-c", "echo ready; cat"]));
    assert_eq!(read_line(&mut child_output), "ready");
    send_signal(&short, Signal::STOP);
    drop(short.stdin.take());
    assert_eq!(run(&cluster, &work("true")).0, 0, "its lease has ended");
    send_signal(&short, Signal::CONT);
    assert_eq!(short.wait().unwrap().code(), Some(0));
}

/// Stops a lock holder and its watchdog. The command keeps running.
pub(crate) fn freeze(holder: &Child) {
    // On a busy machine, the search takes long enough for the watchdog of a stopped holder to kill the command.
    let watchdogs: Vec<_> = watchdog_pids(holder).collect();
    // Stop the lock holder first, because it wakes its watchdog with each renewal.
    send_signal(holder, Signal::STOP);
    for watchdog in watchdogs {
        kill_process(watchdog, Signal::STOP).unwrap();
    }
}

pub(crate) fn unfreeze(holder: &Child) {
    send_signal(holder, Signal::CONT);
}

pub(crate) fn watchdog_pids(holder: &Child) -> impl Iterator<Item = Pid> {
    find_processes(&["watchdog", &holder.id().to_string()]).into_iter()
}

/// Returns the processes whose arguments start with `words`.
pub(crate) fn find_processes(words: &[&str]) -> Vec<Pid> {
    let found = fs::read_dir("/proc").unwrap().flatten().filter_map(|process| {
        let line = fs::read(process.path().join("cmdline")).ok()?;
        let is_match = line
            .split(|byte| *byte == 0)
            .skip(1)
            .take(words.len())
            .eq(words.iter().map(|word| word.as_bytes()));
        is_match.then(|| process.file_name().to_str()?.parse().ok())?
    });
    found.filter_map(Pid::from_raw).collect()
}

#[test]
fn command_that_exits_after_its_lock_was_lost_is_not_a_success() {
    const COMMAND: &str = "echo ready; read line; exit 0";

    let cluster = Cluster::start();
    // Repeat, because the order in which a resumed process sees its pending events is random.
    for _ in 0..4 {
        let (mut holder, mut child_output) =
            start(&mut cluster.command(&["lock", "l", "--ttl", "3s", "--", "sh", "-c", COMMAND]));
        assert_eq!(read_line(&mut child_output), "ready");
        freeze(&holder);
        assert_eq!(run(&cluster, &["lock", "l", "--", "true"]).0, 0, "another process has held the lock");
        drop(holder.stdin.take());
        wait_for("the command to exit", || find_processes(&["-c", COMMAND]).is_empty().then_some(()));
        watchdog_pids(&holder).for_each(|watchdog| kill_process(watchdog, Signal::CONT).unwrap());
        wait_for("the watchdog to exit", || watchdog_pids(&holder).next().is_none().then_some(()));
        send_signal(&holder, Signal::CONT);
        assert_eq!(holder.wait().unwrap().code(), Some(3));
    }
}

#[test]
fn lock_is_released_when_the_last_process_of_its_command_has_exited() {
    let cluster = Cluster::start_single();
    let script = "exec 3<&0; (read line <&3; sleep 0.1) & echo started; exit 7";
    for (option, is_free) in [(None, false), (Some("--leave-running"), true)] {
        let args: Vec<_> =
            ["lock", "l"].into_iter().chain(option).chain(["--", "sh", "-c", script]).collect();
        let (mut holder, mut child_output) = start(cluster.command(&args).stderr(Stdio::piped()));
        assert_eq!(read_line(&mut child_output), "started");

        if is_free {
            assert_eq!(holder.wait().unwrap().code(), Some(7));
        } else {
            let message = read_line(&mut BufReader::new(holder.stderr.take().unwrap()));
            assert!(
                message.starts_with("sequor: waiting for processes that the command started: sh, process "),
                "{message}"
            );
        }

        assert_eq!(run(&cluster, &["lock", "l", "--no-wait", "--", "true"]).0, if is_free { 0 } else { 3 });
        drop(holder.stdin.take());
        assert_eq!(holder.wait().unwrap().code(), Some(7));
        assert_eq!(run(&cluster, &["lock", "l", "--no-wait", "--", "true"]).0, 0);
    }
}

#[test]
fn all_descendants_of_a_command_exit_before_the_next_holder_gets_the_lock() {
    let cluster = Cluster::start_single();
    for (at, killed) in ["sequor lock", "its watchdog", "its lease", "its command"].into_iter().enumerate() {
        // The sleep duration identifies these processes on the machine.
        let long = format!("{}.{at}", 1_000_000 + std::process::id());
        let script = format!("setsid sh -c 'sleep {long} & sleep {long}' & sleep {long}");
        let mut holder =
            cluster.command(&["lock", "l", "--ttl", "5s", "--", "sh", "-c", &script]).spawn().unwrap();
        wait_for("all to run", || (find_processes(&[&long]).len() == 3).then_some(()));

        let own = holder.id().to_string();
        let code = match killed {
            "sequor lock" => {
                holder.kill().unwrap();
                None
            }
            "its watchdog" => {
                find_processes(&["watchdog", &own])
                    .into_iter()
                    .for_each(|one| kill_process(one, Signal::KILL).unwrap());
                Some(137)
            }
            "its lease" => {
                let json: Value =
                    serde_json::from_str(&run_ok(&cluster, &["lock", "l", "--show", "-o", "json"])).unwrap();
                run_ok(&cluster, &["lease", "revoke", &json["lease"].to_string()]);
                Some(3)
            }
            _ => {
                send_signal(&holder, Signal::TERM);
                Some(143)
            }
        };
        assert_eq!(run(&cluster, &["lock", "l", "--", "true"]).0, 0);

        if killed != "its lease" {
            assert_eq!(find_processes(&[&long]), [], "{killed}");
        }
        assert_eq!(holder.wait().unwrap().code(), code, "{killed}");
        assert_eq!(find_processes(&[&long]), [], "{killed}");
    }
}

#[test]
fn waiter_keeps_waiting_through_an_outage() {
    let mut cluster = Cluster::start();
    let (mut holder, mut child_output) = start(&mut cluster.command(&["lock", "l"]));
    assert!(read_line(&mut child_output).starts_with("acquired with fencing token "));

    let mut waiting = cluster.command(&["--request-timeout", "1s", "lock", "l", "--ttl", "3s", "--", "true"]);
    let mut waiting = waiting.stderr(Stdio::piped()).spawn().unwrap();
    let mut message = BufReader::new(waiting.stderr.take().unwrap());
    assert!(read_line(&mut message).starts_with("waiting for l: "));

    cluster.kill_all();
    // The message is printed after ten seconds, which exceeds both the waiter's TTL and its request timeout.
    assert!(read_line(&mut message).starts_with("lost the cluster"));

    (0..3).for_each(|broker| cluster.launch(broker));
    holder.kill().unwrap();
    holder.wait().unwrap();
    assert_eq!(waiting.wait().unwrap().code(), Some(0));
}

#[test]
fn waiter_names_the_holder_and_self_deadlock_is_detected() {
    let cluster = Cluster::start();
    let (mut holder, mut child_output) = start(&mut cluster.command(&["lock", "l"]));
    assert!(read_line(&mut child_output).starts_with("acquired with fencing token "));
    let (mut waiting, _) = start(cluster.command(&["lock", "l", "--", "true"]).stderr(Stdio::piped()));
    let message = read_line(&mut BufReader::new(waiting.stderr.take().unwrap()));
    assert!(
        message.starts_with("waiting for l: ")
            && message.ends_with(&format!("process {} holds it", holder.id())),
        "{message}"
    );
    let (code, _, stderr) = run(&cluster, &["lock", "l", "--no-wait", "-E", "75", "--", "true"]);
    assert!(code == 75 && stderr.contains("holds it"), "{stderr}");
    let (code, _, stderr) = run(&cluster, &["lock", "l", "--slots", "2", "--", "true"]);
    assert!(code == 2 && stderr.contains("the lock is in use with 1 slot"), "{stderr}");
    send_signal(&holder, Signal::TERM);
    holder.wait().unwrap();
    assert!(waiting.wait().unwrap().success());

    let inner = format!("{SEQUOR} lock l -- true");
    let (code, _, stderr) = run(&cluster, &["lock", "l", "--", "sh", "-c", &inner]);
    assert!(code == 2 && stderr.contains("would deadlock"), "{stderr}");
    let other = format!("{SEQUOR} lock m -- true");
    assert_eq!(run(&cluster, &["lock", "l", "--", "sh", "-c", &other]).0, 0);
}

#[test]
fn observer_sees_the_elected_leader() {
    let cluster = Cluster::start();
    let (mut observer, mut seen) = start(&mut cluster.command(&["elect", "e", "--observe"]));
    assert_eq!(read_line(&mut seen), "no leader");
    let (mut leader, mut child_output) = start(&mut cluster.command(&["elect", "e", "me"]));
    assert!(read_line(&mut child_output).starts_with("acquired with fencing token "));
    assert_eq!(read_line(&mut seen), "me");

    send_signal(&leader, Signal::TERM);
    assert_eq!(leader.wait().unwrap().code(), Some(143));
    assert_eq!(read_line(&mut seen), "no leader");
    observer.kill().unwrap();
    observer.wait().unwrap();
}

#[test]
fn keys_are_deleted_with_their_lease() {
    let cluster = Cluster::start_single();
    let lease = run_ok(&cluster, &["lease", "grant", "1min"]);
    run_ok(&cluster, &["kv", "put", "a", "1", "--lease", &lease]);
    run_ok(&cluster, &["kv", "put", "b", "2", "--ttl", "600ms"]);
    let json: Value =
        serde_json::from_str(&run_ok(&cluster, &["lease", "ttl", &lease, "-o", "json"])).unwrap();
    assert_eq!((&json["ttl_ms"], &json["keys"][0]), (&60_000.into(), &"a".into()));
    assert!(run_ok(&cluster, &["lease", "list"]).contains(&lease));

    run_ok(&cluster, &["lease", "keepalive", &lease, "--once"]);
    run_ok(&cluster, &["lease", "revoke", &lease]);
    assert_eq!(run(&cluster, &["kv", "get", "a"]).0, 3);

    wait_for("the other key to expire", || (run(&cluster, &["kv", "get", "b"]).0 == 3).then_some(()));
    for unknown in [
        &["lease", "ttl", &lease][..],
        &["kv", "put", "a", "1", "--lease", &lease],
        &["lease", "revoke", "99999"],
    ] {
        let (code, _, child_output) = run(&cluster, unknown);
        assert!(
            code == 3 && child_output.contains("not found: it has expired"),
            "{unknown:?}: {code} {child_output}"
        );
    }

    assert_ne!(run(&cluster, &["lease", "grant", "0s"]).0, 0);
    assert_ne!(run(&cluster, &["lease", "grant", "11years"]).0, 0);
    for value in ["1", "2", "3"] {
        run_ok(&cluster, &["kv", "put", "link", value, "--ttl", "30days"]);
    }

    let leases = run_ok(&cluster, &["lease", "list", "-o", "json"]);
    let long = format!("\"ttl_ms\":{}", 30 * 86_400_000_u64);
    assert_eq!(leases.matches(&long).count(), 1, "rewriting a key uses no additional lease: {leases}");
    assert_eq!(run_ok(&cluster, &["kv", "get", "link"]), "3");
}

#[test]
fn keepalive_renews_through_an_outage_until_the_lease_is_revoked() {
    let mut cluster = Cluster::start();
    let lease = run_ok(&cluster, &["lease", "grant", "20s"]);
    let left = |cluster: &Cluster| {
        let json: Value =
            serde_json::from_str(&run_ok(cluster, &["lease", "ttl", &lease, "-o", "json"])).unwrap();
        json["remaining_ms"].as_u64().unwrap()
    };
    let mut previous = left(&cluster);
    let mut keepalive = cluster.command(&["--request-timeout", "5s", "lease", "keepalive", &lease]);
    let mut keepalive = keepalive.stderr(Stdio::piped()).spawn().unwrap();
    let mut child_output = String::new();
    wait_for("the lease to be renewed", || {
        let current = left(&cluster);
        (current > std::mem::replace(&mut previous, current)).then_some(())
    });

    // The command renews every third of the TTL, and gets no response within its timeout.
    cluster.kill_all();
    let mut message = BufReader::new(keepalive.stderr.take().unwrap());
    while !child_output.contains("lost the cluster") {
        assert!(message.read_line(&mut child_output).unwrap() > 0, "keepalive has exited: {child_output}");
    }

    (0..3).for_each(|broker| cluster.launch(broker));
    while !child_output.contains("the cluster is reachable again") {
        assert!(message.read_line(&mut child_output).unwrap() > 0, "keepalive has exited: {child_output}");
    }
    run_ok(&cluster, &["lease", "revoke", &lease]);
    assert_eq!(keepalive.wait().unwrap().code(), Some(3), "{child_output}");
}

#[test]
fn invalid_usage_is_rejected_before_connecting() {
    for wrong in [&["lock"][..], &["elect"], &["fence", "remove", "x"]] {
        assert_eq!(sequor().args(wrong).output().unwrap().status.code(), Some(2), "{wrong:?}");
    }
}

#[test]
fn invalid_lock_options_and_reserved_names_are_usage_errors() {
    let cluster = Cluster::start_single();
    assert_eq!(run(&cluster, &["lock", "l", "--slots", "0", "--", "true"]).0, 2);
    assert_eq!(run(&cluster, &["lock", "l", "--slots", "2", "--fence", "a/", "--", "true"]).0, 2);
    assert_eq!(run(&cluster, &["lock", "l", "--fence", "keys:", "--", "true"]).0, 0, "`keys:` is explicit");

    // Internal lock names are reserved: a user who held such a lock would block the schedules, a job or another
    // feature.
    for own in ["@job/close-month/2026-12", "@group/bills"] {
        for word in ["lock", "elect"] {
            let (code, _, stderr) = run(&cluster, &[word, own, "--", "true"]);
            assert!(
                code == 2 && stderr.contains("Choose a name that does not start with @"),
                "{word} {own}: {stderr}"
            );
        }
    }
}

#[test]
fn unused_leases_are_identified_and_revoked_in_bulk() {
    let cluster = Cluster::start_single();
    let lease = || run_ok(&cluster, &["lease", "grant", "1h"]);
    let used = lease();
    let unused = [lease(), lease()];
    run_ok(&cluster, &["kv", "put", "alive", "yes", "--lease", &used]);
    let listed = || -> Vec<String> {
        let text = run_ok(&cluster, &["lease", "list", "-o", "json"]);
        text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["lease"].to_string()).collect()
    };
    assert_eq!(listed(), [&[used.clone()][..], &unused[..]].concat());

    let all = run_ok(&cluster, &["lock", "l", "--", SEQUOR, "lease", "list", "--all", "-o", "json"]);
    assert!(all.lines().count() > 3, "a lock has a lease, too");
    let (code, _, stderr) = run(&cluster, &["lease", "revoke", "--unused"]);
    assert!(code == 2 && stderr.contains("--yes"), "{stderr}");
    assert_eq!(run_ok(&cluster, &["lease", "revoke", "--unused", "--yes"]), "2 leases revoked");
    assert_eq!(listed(), [used]);
    assert_eq!(run_ok(&cluster, &["kv", "get", "alive"]), "yes");
}
