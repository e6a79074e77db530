//! `sequor lock`, `elect`, `lease`, `guard` and `ids` on a cluster of processes, some of which are killed or
//! frozen.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, getpgrp, kill_process};
use serde_json::Value;

use crate::cluster::{Cluster, send, sequor, wait_for};

/// The program under test, for the commands that it starts.
const SEQUOR: &str = env!("CARGO_BIN_EXE_sequor");

/// The exit code of a command, what it printed, and what it said.
fn run(cluster: &Cluster, args: &[&str]) -> (i32, String, String) {
    let output = cluster.run(args);
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

fn ok(cluster: &Cluster, args: &[&str]) -> String {
    String::from_utf8(cluster.ok(args)).unwrap().trim().to_owned()
}

/// Starts a command whose standard output is read.
fn start(command: &mut Command) -> (Child, BufReader<std::process::ChildStdout>) {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let stdout = BufReader::new(child.stdout.take().unwrap());
    (child, stdout)
}

fn line(from: &mut impl std::io::BufRead) -> String {
    let mut line = String::new();
    from.read_line(&mut line).unwrap();
    line.trim().to_owned()
}

/// As under cron or systemd, the script leads a session without a terminal.
#[test]
fn the_end_of_a_command_does_not_hang_up_on_a_frozen_process_of_the_same_script() {
    let cluster = Cluster::start();
    let script = r#"sleep 60 & kill -STOP $!; "$0" lock l -- sleep 0.3; kill -KILL $!; wait $!; echo $?"#;
    let mut session = Command::new("setsid");
    session
        .args(["--wait", "sh", "-c", script, SEQUOR])
        .env("SEQUOR_CONTEXT", cluster.path("made/context.toml"));
    assert_eq!(String::from_utf8(session.output().unwrap().stdout).unwrap(), "137\n");
}

#[test]
fn a_lock_runs_one_command_at_a_time_and_passes_its_code_on() {
    let cluster = Cluster::start();
    let (code, printed, _) = run(&cluster, &["lock", "l", "--", "sh", "-c", "echo $SEQUOR_TOKEN; exit 7"]);
    assert!(code == 7 && printed.trim().parse::<u64>().unwrap() > 0, "{printed}");

    let (mut holder, mut said) =
        start(&mut cluster.command(&["lock", "l", "--", "sh", "-c", "echo ready; read line"]));
    assert_eq!(line(&mut said), "ready");
    let (code, _, why) = run(&cluster, &["lock", "l", "--no-wait", "--", "true"]);
    assert!(code == 3 && why.contains(&format!("process {} has it", holder.id())), "{why}");
    let shown = ok(&cluster, &["lock", "l", "--show", "-o", "json"]);
    let shown: Value = serde_json::from_str(&shown).unwrap();
    assert!(shown["value"].as_str().unwrap().ends_with(&holder.id().to_string()));
    drop(holder.stdin.take());
    assert!(!holder.wait().unwrap().success(), "there was no line to read");
    assert_eq!(run(&cluster, &["lock", "l", "--no-wait", "--", "true"]).0, 0, "it is free at once");
    assert_eq!(run(&cluster, &["lock", "l", "--", "/no/such/program"]).0, 127, "as a shell says it");

    // As in a sandbox, where the group of processes at the terminal has no number. Not every machine allows that.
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
        let told = String::from_utf8(group.stdout).unwrap();
        assert_eq!(told.trim(), getpgrp().to_string(), "it can read from the terminal");
    }
}

#[test]
fn a_holder_that_was_frozen_writes_nothing_any_more() {
    let cluster = Cluster::start();
    let write = |who: &str| format!("{SEQUOR} kv put g/a {who}");
    let script = format!("echo ready; read line; {}; echo $?; sleep 60", write("first"));
    let lock = ["lock", "l", "--ttl", "3s", "--guard", "g/", "--"];
    let (mut first, mut said) = start(&mut cluster.command(&[&lock[..], &["sh", "-c", &script]].concat()));
    assert_eq!(line(&mut said), "ready");
    // Its command runs on, and does not know that nobody keeps the lease alive.
    freeze(&first);
    assert_eq!(run(&cluster, &[&lock[..], &["sh", "-c", &write("second")]].concat()).0, 0);
    drop(first.stdin.take());
    assert_eq!(line(&mut said), "3", "it is refused");
    assert_eq!(ok(&cluster, &["kv", "get", "g/a"]), "second");
    assert_eq!(run(&cluster, &["kv", "put", "g/a", "third"]).0, 3, "nobody has the lock");
    wake(&first);
    assert_eq!(first.wait().unwrap().code(), Some(3), "it ends its command, and says so");

    assert!(ok(&cluster, &["guard", "list"]).contains("nobody may write there"));
    ok(&cluster, &["guard", "remove", "g/", "--yes"]);
    ok(&cluster, &["kv", "put", "g/a", "third"]);
}

#[test]
fn a_lock_that_is_stopped_for_too_long_loses_its_command() {
    let cluster = Cluster::start();
    let file = cluster.path("work").display().to_string();
    let script = format!("echo ready; while :; do echo . >> {file}; sleep 0.05; done");
    let lock = ["lock", "l", "--ttl", "2s", "--", "sh", "-c"];
    let work = |script| [&lock[..], &[script]].concat();
    let (mut first, mut said) = start(&mut cluster.command(&work(&script)));
    assert_eq!(line(&mut said), "ready");
    send(&first, Signal::STOP);
    let looks = format!("wc -l < {file}; sleep 0.5; wc -l < {file}");
    let (_, seen, _) = run(&cluster, &work(&looks));
    let seen: Vec<_> = seen.lines().collect();
    assert_eq!(seen[0], seen[1], "two work at a time");
    send(&first, Signal::CONT);
    assert_eq!(first.wait().unwrap().code(), Some(3), "the lock is lost");

    // What has ended under the lock counts, however late its holder hears of it.
    let (mut short, mut said) =
        start(&mut cluster.command(&["lock", "l", "--ttl", "5s", "--", "sh", "-c", "echo ready; cat"]));
    assert_eq!(line(&mut said), "ready");
    send(&short, Signal::STOP);
    drop(short.stdin.take());
    assert_eq!(run(&cluster, &work("true")).0, 0, "its lease has ended");
    send(&short, Signal::CONT);
    assert_eq!(short.wait().unwrap().code(), Some(0));
}

/// Stops a holder of a lock and the process beside its command. The command runs on.
pub(crate) fn freeze(holder: &Child) {
    // A holder wakes its watchdog with each renewal.
    send(holder, Signal::STOP);
    watchdog(holder).for_each(|watchdog| kill_process(watchdog, Signal::STOP).unwrap());
}

pub(crate) fn wake(holder: &Child) {
    send(holder, Signal::CONT);
}

pub(crate) fn watchdog(holder: &Child) -> impl Iterator<Item = Pid> {
    processes(&["watchdog", &holder.id().to_string()]).into_iter()
}

/// The processes that have these words on their command line, behind the name of the program.
pub(crate) fn processes(words: &[&str]) -> Vec<Pid> {
    let found = fs::read_dir("/proc").unwrap().flatten().filter_map(|process| {
        let line = fs::read(process.path().join("cmdline")).ok()?;
        let is_one = line
            .split(|byte| *byte == 0)
            .skip(1)
            .take(words.len())
            .eq(words.iter().map(|word| word.as_bytes()));
        is_one.then(|| process.file_name().to_str()?.parse().ok())?
    });
    found.filter_map(Pid::from_raw).collect()
}

#[test]
fn a_command_that_ended_after_its_lock_was_lost_is_no_success() {
    const COMMAND: &str = "echo ready; read line; exit 0";
    let cluster = Cluster::start();
    // Which news a process hears first when it wakes up is chance.
    for _ in 0..4 {
        let (mut holder, mut said) =
            start(&mut cluster.command(&["lock", "l", "--ttl", "3s", "--", "sh", "-c", COMMAND]));
        assert_eq!(line(&mut said), "ready");
        freeze(&holder);
        assert_eq!(run(&cluster, &["lock", "l", "--", "true"]).0, 0, "others have had the lock");
        drop(holder.stdin.take());
        wait_for("the command's end", || processes(&["-c", COMMAND]).is_empty().then_some(()));
        watchdog(&holder).for_each(|watchdog| kill_process(watchdog, Signal::CONT).unwrap());
        wait_for("its watchdog's end", || watchdog(&holder).next().is_none().then_some(()));
        send(&holder, Signal::CONT);
        assert_eq!(holder.wait().unwrap().code(), Some(3));
    }
}

#[test]
fn a_lock_is_free_when_the_last_process_of_its_command_has_ended() {
    let cluster = Cluster::start();
    let script = "exec 3<&0; (read line <&3; sleep 0.1) & echo started; exit 7";
    for (option, is_free) in [(None, false), (Some("--leave-running"), true)] {
        let args: Vec<_> =
            ["lock", "l"].into_iter().chain(option).chain(["--", "sh", "-c", script]).collect();
        let (mut holder, mut said) = start(cluster.command(&args).stderr(Stdio::piped()));
        assert_eq!(line(&mut said), "started");
        if is_free {
            assert_eq!(holder.wait().unwrap().code(), Some(7));
        } else {
            let told = line(&mut BufReader::new(holder.stderr.take().unwrap()));
            assert!(
                told.starts_with("sequor: waits for what its command has started: sh, process "),
                "{told}"
            );
        }
        assert_eq!(run(&cluster, &["lock", "l", "--no-wait", "--", "true"]).0, if is_free { 0 } else { 3 });
        drop(holder.stdin.take());
        assert_eq!(holder.wait().unwrap().code(), Some(7));
        assert_eq!(run(&cluster, &["lock", "l", "--no-wait", "--", "true"]).0, 0);
    }
}

#[test]
fn whoever_is_killed_all_that_a_command_has_started_ends_before_the_next_one_has_the_lock() {
    let cluster = Cluster::start();
    for (at, killed) in ["sequor lock", "its watchdog", "its lease", "its command"].into_iter().enumerate() {
        // No other process of this machine sleeps for so long.
        let long = format!("{}.{at}", 1_000_000 + std::process::id());
        let script = format!("setsid sh -c 'sleep {long} & sleep {long}' & sleep {long}");
        let mut holder =
            cluster.command(&["lock", "l", "--ttl", "5s", "--", "sh", "-c", &script]).spawn().unwrap();
        wait_for("all to run", || (processes(&[&long]).len() == 3).then_some(()));
        let own = holder.id().to_string();
        let code = match killed {
            "sequor lock" => {
                holder.kill().unwrap();
                None
            }
            "its watchdog" => {
                processes(&["watchdog", &own])
                    .into_iter()
                    .for_each(|one| kill_process(one, Signal::KILL).unwrap());
                Some(137)
            }
            "its lease" => {
                let shown: Value =
                    serde_json::from_str(&ok(&cluster, &["lock", "l", "--show", "-o", "json"])).unwrap();
                ok(&cluster, &["lease", "revoke", &shown["lease"].to_string()]);
                Some(3)
            }
            _ => {
                send(&holder, Signal::TERM);
                Some(143)
            }
        };
        assert_eq!(run(&cluster, &["lock", "l", "--", "true"]).0, 0);
        if killed != "its lease" {
            assert_eq!(processes(&[&long]), [], "{killed}");
        }
        assert_eq!(holder.wait().unwrap().code(), code, "{killed}");
        assert_eq!(processes(&[&long]), [], "{killed}");
    }
}

#[test]
fn who_waits_for_a_lock_waits_through_an_outage() {
    let mut cluster = Cluster::start();
    let (mut holder, mut said) = start(&mut cluster.command(&["lock", "l"]));
    assert!(line(&mut said).starts_with("it is yours until Ctrl-C"));
    let mut waiting = cluster.command(&["--deadline", "1s", "lock", "l", "--ttl", "3s", "--", "true"]);
    let mut waiting = waiting.stderr(Stdio::piped()).spawn().unwrap();
    let mut told = BufReader::new(waiting.stderr.take().unwrap());
    assert!(line(&mut told).starts_with("waiting for l: "));
    cluster.kill_all();
    // That is said after ten seconds: longer than its lease lives, and than it waits for an answer.
    assert!(line(&mut told).starts_with("lost the cluster"));
    (0..3).for_each(|broker| cluster.launch(broker));
    holder.kill().unwrap();
    holder.wait().unwrap();
    assert_eq!(waiting.wait().unwrap().code(), Some(0));
}

#[test]
fn who_waits_is_told_for_whom_and_nobody_waits_for_itself() {
    let cluster = Cluster::start();
    let (mut holder, mut said) = start(&mut cluster.command(&["lock", "l"]));
    assert!(line(&mut said).starts_with("it is yours until Ctrl-C"));
    let (mut waiting, _) = start(cluster.command(&["lock", "l", "--", "true"]).stderr(Stdio::piped()));
    let told = line(&mut BufReader::new(waiting.stderr.take().unwrap()));
    assert!(
        told.starts_with("waiting for l: ") && told.ends_with(&format!("process {} has it", holder.id())),
        "{told}"
    );
    let (code, _, why) = run(&cluster, &["lock", "l", "--no-wait", "-E", "75", "--", "true"]);
    assert!(code == 75 && why.contains("has it"), "{why}");
    let (code, _, why) = run(&cluster, &["lock", "l", "--slots", "2", "--", "true"]);
    assert!(code == 2 && why.contains("the lock has 1 slot"), "{why}");
    send(&holder, Signal::TERM);
    holder.wait().unwrap();
    assert!(waiting.wait().unwrap().success());

    let inner = format!("{SEQUOR} lock l -- true");
    let (code, _, why) = run(&cluster, &["lock", "l", "--", "sh", "-c", &inner]);
    assert!(code == 2 && why.contains("would wait for itself"), "{why}");
    let other = format!("{SEQUOR} lock m -- true");
    assert_eq!(run(&cluster, &["lock", "l", "--", "sh", "-c", &other]).0, 0);
}

#[test]
fn everybody_sees_who_is_elected() {
    let cluster = Cluster::start();
    let (mut observer, mut seen) = start(&mut cluster.command(&["elect", "e", "--observe"]));
    assert_eq!(line(&mut seen), "nobody");
    let (mut leader, mut said) = start(&mut cluster.command(&["elect", "e", "me"]));
    assert!(line(&mut said).starts_with("it is yours until Ctrl-C"));
    assert_eq!(line(&mut seen), "me");
    send(&leader, Signal::TERM);
    assert_eq!(leader.wait().unwrap().code(), Some(143));
    assert_eq!(line(&mut seen), "nobody");
    observer.kill().unwrap();
    observer.wait().unwrap();
}

#[test]
fn keys_end_with_their_lease() {
    let cluster = Cluster::start();
    let lease = ok(&cluster, &["lease", "grant", "1min"]);
    ok(&cluster, &["kv", "put", "a", "1", "--lease", &lease]);
    ok(&cluster, &["kv", "put", "b", "2", "--ttl", "600ms"]);
    let shown: Value = serde_json::from_str(&ok(&cluster, &["lease", "ttl", &lease, "-o", "json"])).unwrap();
    assert_eq!((&shown["ttl_ms"], &shown["keys"][0]), (&60_000.into(), &"a".into()));
    assert!(ok(&cluster, &["lease", "list"]).contains(&lease));
    ok(&cluster, &["lease", "keepalive", &lease, "--once"]);
    ok(&cluster, &["lease", "revoke", &lease]);
    assert_eq!(run(&cluster, &["kv", "get", "a"]).0, 3);
    wait_for("the other key to end by itself", || (run(&cluster, &["kv", "get", "b"]).0 == 3).then_some(()));
    for unknown in [
        &["lease", "ttl", &lease][..],
        &["kv", "put", "a", "1", "--lease", &lease],
        &["lease", "revoke", "99999"],
    ] {
        let (code, _, said) = run(&cluster, unknown);
        assert!(code == 3 && said.contains("there is no lease"), "{unknown:?}: {code} {said}");
    }
    assert_ne!(run(&cluster, &["lease", "grant", "0s"]).0, 0);
    assert_ne!(run(&cluster, &["lease", "grant", "11years"]).0, 0);
    for value in ["1", "2", "3"] {
        ok(&cluster, &["kv", "put", "link", value, "--ttl", "30days"]);
    }
    let leases = ok(&cluster, &["lease", "list", "-o", "json"]);
    let long = format!("\"ttl_ms\":{}", 30 * 86_400_000_u64);
    assert_eq!(leases.matches(&long).count(), 1, "who puts a key again uses up no more leases: {leases}");
    assert_eq!(ok(&cluster, &["kv", "get", "link"]), "3");
}

#[test]
fn a_lease_is_kept_alive_through_an_outage_and_until_it_has_ended() {
    let mut cluster = Cluster::start();
    let lease = ok(&cluster, &["lease", "grant", "20s"]);
    let left = |cluster: &Cluster| {
        let shown: Value =
            serde_json::from_str(&ok(cluster, &["lease", "ttl", &lease, "-o", "json"])).unwrap();
        shown["left_ms"].as_u64().unwrap()
    };
    let before = left(&cluster);
    let mut keeper = cluster.command(&["--deadline", "5s", "lease", "keepalive", &lease]);
    let (mut keeper, mut said) = (keeper.stderr(Stdio::piped()).spawn().unwrap(), String::new());
    wait_for("it to be kept alive", || (left(&cluster) > before).then_some(()));
    // It asks every third of that time, and nobody answers within its deadline.
    cluster.kill_all();
    let mut told = BufReader::new(keeper.stderr.take().unwrap());
    while !said.contains("lost the cluster") {
        assert!(told.read_line(&mut said).unwrap() > 0, "it has given up: {said}");
    }
    (0..3).for_each(|broker| cluster.launch(broker));
    while !said.contains("the cluster is back") {
        assert!(told.read_line(&mut said).unwrap() > 0, "it has given up: {said}");
    }
    ok(&cluster, &["lease", "revoke", &lease]);
    assert_eq!(keeper.wait().unwrap().code(), Some(3), "{said}");
}

#[test]
fn what_makes_no_sense_is_refused_before_anybody_waits() {
    for wrong in
        [&["lock"][..], &["lock", "l", "--slots", "0", "--", "true"], &["elect"], &["guard", "remove", "x"]]
    {
        assert_eq!(sequor().args(wrong).output().unwrap().status.code(), Some(2), "{wrong:?}");
    }
    // Who held one of these would stop all schedules, a job or the like.
    for own in ["cron", "run/close-month/2026-12", "migration/shop", "consumer/bills", "streams/expiry"] {
        for word in ["lock", "elect"] {
            let refused = sequor().args([word, own, "--", "true"]).output().unwrap();
            let why = String::from_utf8_lossy(&refused.stderr);
            assert!(why.contains("Give yours another name than consumer/*, "), "{word} {own}: {why}");
        }
    }
}

#[test]
fn numbers_are_taken_reserved_and_confirmed() {
    let cluster = Cluster::start();
    assert_eq!(ok(&cluster, &["ids", "n"]), "0");
    assert_eq!(ok(&cluster, &["ids", "n", "--range", "10"]), "1..11");
    let reserved = ok(&cluster, &["ids", "d", "--dense"]);
    assert!(reserved.starts_with("0..1/"), "{reserved}");
    ok(&cluster, &["ids", "d", "--return", &reserved]);
    assert_eq!(run(&cluster, &["ids", "d", "--confirm", &reserved]).0, 3);
    let again = ok(&cluster, &["ids", "d", "--dense"]);
    assert!(again.starts_with("0..1/") && again != reserved, "{again}");
    ok(&cluster, &["ids", "d", "--confirm", &again]);
    assert_eq!(
        ok(&cluster, &["ids", "d", "--audit", "-o", "json"]),
        r#"{"next":1,"reserved":[],"free":[],"proven":1,"proven_from":0}"#
    );
    assert_eq!(run(&cluster, &["ids", "d", "--confirm", "0..1"]).0, 2);
}

#[test]
fn forgotten_leases_are_told_from_those_of_others_and_ended_at_once() {
    let cluster = Cluster::start();
    let lease = || ok(&cluster, &["lease", "grant", "1h"]);
    let (used, forgotten) = (lease(), [lease(), lease()]);
    ok(&cluster, &["kv", "put", "alive", "yes", "--lease", &used]);
    let listed = || -> Vec<String> {
        let text = ok(&cluster, &["lease", "list", "-o", "json"]);
        text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["lease"].to_string()).collect()
    };
    assert_eq!(listed(), [&[used.clone()][..], &forgotten[..]].concat());
    let all = ok(&cluster, &["lock", "l", "--", SEQUOR, "lease", "list", "--all", "-o", "json"]);
    assert!(all.lines().count() > 3, "a lock has a lease, too");
    let (code, _, why) = run(&cluster, &["lease", "revoke", "--unused"]);
    assert!(code == 2 && why.contains("--yes"), "{why}");
    assert_eq!(ok(&cluster, &["lease", "revoke", "--unused", "--yes"]), "2 leases ended");
    assert_eq!(listed(), [used]);
    assert_eq!(ok(&cluster, &["kv", "get", "alive"]), "yes");
}
