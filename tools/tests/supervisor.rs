//! The commands that sequor starts, on real processes. `tools/supervisor` has the same in virtual time.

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
use sequor_jobs::{CatchUp, Interrupted, Schedule};

use crate::{
    cluster::{Cluster, is_ignored, send, sequor, wait_for},
    cron::{due_now, rules},
    locks::{processes, watchdog},
    unread::{full_pipe, product_lines},
};

/// It ignores SIGTERM, and has a process in another session. Both sleep for as long as `$LONG` says.
const STUBBORN: &str = "#!/bin/sh\ntrap '' TERM\nsetsid sleep $LONG &\nsleep $LONG\n";

/// Each way in which sequor starts a command, with `work` as that command. It is also called `gzip`.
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

fn text(cluster: &Cluster, args: &[&str]) -> String {
    String::from_utf8(cluster.run(args).stdout).unwrap()
}

fn end(mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
}

/// Starts all [`HOLDERS`], lets something happen to each, and looks what is left of its command when its lease is gone.
fn nothing_outlives_its_lease(case: u32, happens: fn(&Child)) -> Cluster {
    let cluster = Cluster::start();
    for name in ["work", "gzip"] {
        fs::write(cluster.path(name), STUBBORN).unwrap();
        fs::set_permissions(cluster.path(name), Permissions::from_mode(0o755)).unwrap();
    }
    for log in ["told.log", "packed.log", "packed.log-20260101"] {
        fs::write(cluster.path(log), "a line\n").unwrap();
    }
    fs::write(cluster.path("job.toml"), "name = 'j'\n[[step]]\nname = 's'\ncommand = ['work']").unwrap();
    due_now(&cluster, "due", &["work"], rules());
    let path = format!("{}:{}", cluster.path("").display(), std::env::var("PATH").unwrap());
    let holders = HOLDERS.iter().enumerate().map(|(at, words)| {
        // No other lease has this time to live, and no other process of this machine sleeps for so long.
        let (ttl_ms, long) = (5001 + at, format!("{}.{case}{at}", 2_000_000 + std::process::id()));
        let words = words.replace("TTL", &format!("--ttl {ttl_ms}ms"));
        let mut command = cluster.command(&words.split(' ').collect::<Vec<_>>());
        let holder =
            command.current_dir(cluster.path("")).env("PATH", &path).env("LONG", &long).spawn().unwrap();
        wait_for(&words, || (processes(&[&long]).len() == 2).then_some(()));
        happens(&holder);
        (holder, ttl_ms, long, words)
    });
    for (holder, ttl_ms, long, words) in holders.collect::<Vec<_>>() {
        let leases = || String::from_utf8(cluster.ok(&["lease", "list", "--all", "-o", "json"])).unwrap();
        wait_for("its lease to end", || (!leases().contains(&format!("\"ttl_ms\":{ttl_ms}"))).then_some(()));
        assert_eq!(processes(&[&long]), [], "{words}");
        end(holder);
    }
    cluster
}

#[test]
fn no_command_outlives_the_lease_of_a_frozen_holder() {
    nothing_outlives_its_lease(1, |holder| send(holder, Signal::STOP));
}

#[test]
fn no_command_outlives_a_killed_holder_though_its_watchdog_was_stopped() {
    let cluster = nothing_outlives_its_lease(2, |holder| {
        send(holder, Signal::STOP);
        watchdog(holder).for_each(|watchdog| kill_process(watchdog, Signal::STOP).unwrap());
        send(holder, Signal::KILL);
    });
    // The next rotation has a real `gzip`.
    let mut next = cluster.command(&["rotate", "packed", "packed.log", "--compress"]);
    assert!(next.current_dir(cluster.path("")).status().unwrap().success());
    let unpacked =
        Command::new("gzip").arg("-dc").arg(cluster.path("packed.log-20260101.gz")).output().unwrap();
    assert_eq!(unpacked.stdout, b"a line\n");
    let names = fs::read_dir(cluster.path("")).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().contains("20260101")).count(), 1);
}

#[test]
fn nothing_else_starts_a_process() {
    let allowed = [
        "tools/src/supervisor/command.rs",
        "tools/src/supervisor/watchdog.rs",
        // These start sequor itself, under no lock: brokers, `dev --detach`, `sequor-migrate` and `sequor-gateway`.
        "tools/src/local/cluster.rs",
        "tools/src/local/dev/background.rs",
        "tools/src/command_line/companion.rs",
        "tools/src/gateway.rs",
    ];
    let starts = |line: &str| {
        [".spawn()", ".exec()", ".output()", "process::Command"].iter().any(|word| line.contains(word))
    };
    let imports = |line: &str| line.contains("process::{") && line.contains("Command");
    let is_other = |path: &Path| !allowed.iter().any(|file| path.ends_with(file));
    let mut found = product_lines();
    found.retain(|(_, line)| starts(line) || imports(line));
    assert!(allowed.iter().all(|file| found.iter().any(|(path, _)| path.ends_with(file))), "{found:#?}");
    found.retain(|(path, _)| is_other(path));
    assert!(found.is_empty(), "use `supervisor` of tools/src instead: {found:#?}");
}

#[test]
fn a_worker_that_loses_its_rule_ends_and_another_one_goes_on() {
    let cluster = Cluster::start();
    assert!(
        sequor()
            .args(["certs", "add-client"])
            .arg(cluster.path("made"))
            .arg("one")
            .status()
            .unwrap()
            .success()
    );
    cluster.ok(&["access", "grant", "one", "cron, read state"]);
    let (begun, said) = (cluster.path("begun"), cluster.path("said"));
    let first = |then: &str| format!("[ -e {0}$0 ] || {{ touch {0}$0; {then}; }}", begun.display());
    let again = Schedule { interrupted: Interrupted::Again, ..rules() };
    let until_told = format!("while [ ! -e {}-to-end ]; do sleep 0.05; done", begun.display());
    due_now(&cluster, "ends", &["sh", "-c", &first(&until_told), "-ends"], again.clone());
    due_now(&cluster, "hangs", &["sh", "-c", &first("sleep 600"), "-hangs"], again);
    // Nobody could wait for the end of this lease.
    let run = ["cron", "run", "--allow-any", "--ttl", "1h"];
    let mut one = sequor();
    one.arg("--context").arg(cluster.path("made/one.toml")).args(run).stderr(File::create(&said).unwrap());
    let mut one = one.spawn().unwrap();
    let have_begun = || ["begun-ends", "begun-hangs"].iter().all(|name| cluster.path(name).exists());
    wait_for("both commands", || have_begun().then_some(()));
    cluster.ok(&["access", "revoke", "one", "cron"]);
    fs::write(cluster.path("begun-to-end"), "").unwrap();
    assert_eq!(wait_for("its end", || one.try_wait().unwrap()).code(), Some(6));
    let said = fs::read_to_string(said).unwrap();
    assert!(
        said.contains("ends: cannot write what became of it") && said.contains("hangs: stopped"),
        "{said}"
    );
    let two = cluster.command(&run).spawn().unwrap();
    let have_run = || text(&cluster, &["cron", "list"]).matches("ran, after 1 interruption").count() == 2;
    wait_for("the next worker to run both", || have_run().then_some(()));
    end(two);
}

#[test]
fn a_full_worker_is_called_full_and_a_frozen_one_is_not_guessed_at() {
    let cluster = Cluster::start();
    let said = cluster.path("said");
    let mut worker = cluster.command(&["cron", "run", "--allow-any", "--max-commands", "1", "--ttl", "1h"]);
    let worker = worker.stderr(File::create(&said).unwrap()).spawn().unwrap();
    let shown =
        |args: &[&str], words: &str| wait_for(words, || text(&cluster, args).contains(words).then_some(()));
    due_now(&cluster, "hangs", &["sleep", "600"], rules());
    shown(&["cron", "list"], "runs on ");
    due_now(&cluster, "backup", &["true"], Schedule { catch_up: CatchUp::All, ..rules() });
    shown(&["cron", "list"], "waits: other commands take all places (--max-commands) on ");
    shown(&["check"], "`sequor cron cancel` ends what hangs");
    assert!(fs::read_to_string(said).unwrap().contains("work waits, and this worker runs 1 command already"));
    cluster.ok(&["cron", "cancel", "hangs"]);
    shown(&["cron", "history", "backup"], "  ran  ");

    due_now(&cluster, "frozen", &["sleep", "600"], rules());
    shown(&["cron", "history", "frozen"], "runs on ");
    send(&worker, Signal::STOP);
    let told = String::from_utf8(cluster.run(&["cron", "cancel", "frozen"]).stderr).unwrap();
    assert!(told.contains("still lives") && told.contains("`sequor lease ttl "), "{told}");
    end(worker);
}

#[test]
fn a_command_that_prints_into_a_stuck_log_comes_to_its_end() {
    let cluster = Cluster::start();
    let (_unread, stdout) = full_pipe();
    due_now(&cluster, "talks", &["seq", "1000000"], rules());
    let worker = cluster.command(&["cron", "run", "--allow-any"]).stdout(stdout).spawn().unwrap();
    wait_for("its outcome", || {
        text(&cluster, &["cron", "history", "talks"]).contains("  ran  ").then_some(())
    });
    end(worker);
}

#[test]
fn an_outage_sets_only_a_few_records_aside_and_one_process_takes_them_up_again() {
    const PAY: &str = r#"echo >> starts; while read -r line; do [ -e up ] || exit 9; line=${line#*:}; echo "{\"ack\":${line%%,*}}"; done"#;
    let cluster = Cluster::start();
    fs::write(cluster.path("orders"), "order\n".repeat(20)).unwrap();
    cluster.ok(&["append", "--producer", "orders", cluster.path("orders").to_str().unwrap()]);
    let member = |more: &[&str]| {
        let run = ["consumer", "run", "g", "--set-aside-after", "1", "--set-aside-in-a-row", "3"];
        let mut member = cluster.command(&[&run[..], more, &["--", "sh", "-c", PAY]].concat());
        member.current_dir(cluster.path(""));
        member
    };
    let aside = || text(&cluster, &["consumer", "set-aside", "g", "-o", "json"]).lines().count();
    // The next member knows of the row, too.
    for _ in 0..2 {
        let ended = member(&["--until-end"]).output().unwrap();
        let said = String::from_utf8(ended.stderr).unwrap();
        assert!(ended.status.code() == Some(9) && said.contains("Offset 3 is not set aside"), "{said}");
        assert_eq!(aside(), 3);
    }
    let mut waits = member(&[]).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(waits.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(said.any(|line| line.contains("again in") && line.contains("Offset 3 is not set aside")));
    fs::write(cluster.path("up"), "").unwrap();
    let is_through = || text(&cluster, &["consumer", "lag", "g", "-o", "json"]).contains("\"lag\":0");
    wait_for("the group to go on by itself", || is_through().then_some(()));
    send(&waits, Signal::TERM);
    waits.wait().unwrap();

    fs::write(cluster.path("starts"), "").unwrap();
    cluster.ok(&["consumer", "set-aside", "g", "--retry"]);
    assert!(member(&["--until-end"]).status().unwrap().success());
    assert_eq!(
        (aside(), fs::read(cluster.path("starts")).unwrap().len()),
        (0, 2),
        "those three, and the log"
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
    if is_ignored(2) {
        return;
    }
    let cluster = Cluster::start();
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    grantpt(&terminal).and_then(|()| unlockpt(&terminal)).unwrap();
    let name = ptsname(&terminal, Vec::new()).unwrap().into_string().unwrap();
    let mut holder = Command::new("setsid");
    holder.args(["--ctty", env!("CARGO_BIN_EXE_sequor"), "lock", "l", "--", "python3", "-c", COUNTS]);
    holder.env("SEQUOR_CONTEXT", cluster.path("made/context.toml")).stdout(Stdio::piped());
    let mut holder =
        holder.stdin(File::options().read(true).write(true).open(name).unwrap()).spawn().unwrap();
    let (mut keys, mut said) = (File::from(terminal), BufReader::new(holder.stdout.take().unwrap()).lines());
    keys.write_all(b"a line\n").unwrap();
    assert_eq!(said.next().unwrap().unwrap(), "read a line");
    for _ in 0..20 {
        // A holder that is slow finds both signals at once, and takes them in any order.
        send(&holder, Signal::STOP);
        keys.write_all(b"\x03").unwrap();
        assert_eq!(said.next().unwrap().unwrap(), "SIGINT");
        // It comes by way of the holder, as a second SIGINT would.
        send(&holder, Signal::USR1);
        send(&holder, Signal::CONT);
        assert_eq!(said.next().unwrap().unwrap(), "SIGUSR1");
        send(&holder, Signal::USR1);
        assert_eq!(said.next().unwrap().unwrap(), "SIGUSR1");
    }
    send(&holder, Signal::INT);
    assert_eq!(said.next().unwrap().unwrap(), "SIGINT", "no terminal has sent this one");
    send(&holder, Signal::TERM);
    assert_eq!(holder.wait().unwrap().code(), Some(143));
}

#[test]
fn a_rotation_makes_room_before_it_compresses_and_can_leave_a_daemon_running() {
    let cluster = Cluster::start();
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
    let said = String::from_utf8(ended.stderr).unwrap();
    assert!(ended.status.code() == Some(1) && said.contains("a.log-20260102 stays as it is"), "{said}");
    assert!(!cluster.path("a.log-20260101").exists() && cluster.path("a.log-20260102").exists());
}
