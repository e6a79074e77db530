//! What an operator sees of a restore: its points, what it pauses, and how its brokers start under the packaging.

use std::{fs, path::Path};

use serde_json::Value;

use crate::cluster::{
    Cluster, exit_code_of, free_listen_addresses, run_advised_command, sequor, stderr_of, wait_for,
};

/// Runs a command line in the test's directory. Returns its exit code, and its stdout followed by its stderr.
pub(crate) fn run(cluster: &Cluster, line: &str) -> (i32, String) {
    let mut command = sequor();
    command.env("SEQUOR_CONTEXT", "made/context.toml").current_dir(cluster.path(""));
    let output = command.args(shlex::split(line).unwrap()).output().unwrap();
    (exit_code_of(&output), format!("{}{}", String::from_utf8_lossy(&output.stdout), stderr_of(&output)))
}

#[track_caller]
pub(crate) fn expect(cluster: &Cluster, line: &str, code: i32, part: &str) -> String {
    let (found, text) = run(cluster, line);
    assert!(found == code && text.contains(part), "`{line}` exited with {found}: {text}");
    text
}

#[track_caller]
pub(crate) fn ok(cluster: &Cluster, line: &str) -> String {
    expect(cluster, line, 0, "").trim().to_owned()
}

fn append(cluster: &Cluster, topic: &str, lines: &str) {
    assert_eq!(cluster.run_with_input(&["append", "--topic", topic], lines.as_bytes()).0, 0);
}

/// Replaces the cluster's files by a restore of the file `backup`. Returns the output of the restore.
fn restore_files(cluster: &mut Cluster, flags: &str) -> String {
    cluster.kill_all();
    fs::remove_dir_all(cluster.path("made")).unwrap();
    ok(cluster, &format!("restore backup made --listen {} {flags}", free_listen_addresses(3)))
}

fn start(cluster: &mut Cluster) {
    (0..3).for_each(|broker| cluster.launch(broker));
    cluster.wait_for_leader();
}

fn restore(cluster: &mut Cluster, flags: &str) -> String {
    let output = restore_files(cluster, flags);
    start(cluster);
    output
}

/// Returns a call of a task that appends a line to the file `name`.
fn payment(name: &str, flags: &str) -> String {
    format!("once {name} {flags} -- sh -c 'echo paid >> {name}; echo the receipt for the payment {name}'")
}

#[test]
fn ids_are_paused_until_an_operator_skips_the_unknown_ones() {
    let mut cluster = Cluster::start();
    assert_eq!(ok(&cluster, "ids allocate users --range 1000"), "1 1000");
    ok(&cluster, "ids create invoice --start 1");
    let reserved = ok(&cluster, "ids allocate invoice --gapless");
    ok(&cluster, "backup backup");
    let output = restore(&mut cluster, "");
    assert!(output.contains("unconfirmed ids of the sequence invoice from 1 to 1"), "{output}");

    for line in [
        "ids allocate users",
        "ids allocate unknown --start 5000",
        "ids allocate invoice --gapless",
        "ids create other",
    ] {
        expect(&cluster, line, 3, "sequor recovery resume-ids --skip COUNT");
    }
    expect(
        &cluster,
        &format!("ids confirm invoice {}", reserved.split(' ').next_back().unwrap()),
        1,
        "unknown whether it was confirmed",
    );
    expect(&cluster, "check", 1, "paused after a restore");
    expect(&cluster, "recovery finish", 3, "still paused");

    ok(&cluster, "certs add-client made shop");
    ok(&cluster, "access grant shop 'ids *'");
    assert!(
        run(&cluster, "--context made/shop.toml recovery resume-ids users --skip 0").1.contains("`admin`")
    );
    ok(&cluster, "recovery resume-ids invoice --skip 17");
    expect(&cluster, "recovery resume-ids lost --skip 17", 0, "no sequence with this name");
    ok(&cluster, "ids create lost --start 1");
    assert_eq!(ok(&cluster, "ids allocate lost"), "18");
    assert_eq!(ok(&cluster, "ids allocate invoice"), "19");
    expect(&cluster, "--context made/shop.toml ids allocate users", 3, "paused");

    expect(&cluster, "recovery resume-ids --skip 500", 0, "resumed 1 id sequence ");
    expect(&cluster, "recovery resume-ids --skip 900", 3, "nothing was skipped");
    let take = |arguments| ok(&cluster, &format!("--context made/shop.toml ids allocate {arguments}"));
    let taken = ["invoice", "users", "unknown", "started --start 5000", "started --start 5000"].map(take);
    assert_eq!(taken, ["20", "1501", "501", "5500", "5501"]);
    expect(&cluster, "ids alter users --start 9000 --max 9100", 3, "would reach its maximum");
    ok(&cluster, "ids alter users --start 9000");
    assert_eq!(take("users"), "9500");

    ok(&cluster, "recovery resume-tasks");
    ok(&cluster, "recovery finish");
    assert_eq!(take("new"), "1");
    expect(&cluster, "access history", 0, "cluster restored");
}

#[test]
fn common_skip_count_exhausts_no_small_sequence() {
    let mut cluster = Cluster::start();
    ok(&cluster, "ids create small --max 100");
    ok(&cluster, "backup backup");
    restore(&mut cluster, "");
    for (line, name) in [("recovery resume-ids --skip 500", "small"), ("ids create new --max 100", "new")] {
        let refused = expect(&cluster, line, 3, "would reach its maximum").replace("COUNT", "0");
        assert!(run_advised_command(&cluster, &refused, "--skip 0").status.success());
        ok(&cluster, line);
        assert_eq!(ok(&cluster, &format!("ids allocate {name}")), "1");
    }
}

#[test]
fn tasks_that_ran_after_the_backup_are_checked_or_resolved_instead_of_repeated() {
    let mut cluster = Cluster::start();
    let checked = |name: &str| payment(name, &format!("--check 'test -e {name}'"));
    ok(&cluster, &payment("known", ""));
    ok(&cluster, "backup backup");
    ok(&cluster, &checked("lost"));
    ok(&cluster, &payment("unchecked", ""));
    let job = "name = 'close'\n[[step]]\nname = 'pay'\ncommand = ['sh', '-c', 'echo paid >> step']\n";
    fs::write(cluster.path("job.toml"), job).unwrap();
    ok(&cluster, "run job.toml --id 1");
    restore(&mut cluster, "");

    expect(&cluster, &payment("known", ""), 0, "the receipt");
    let paused = expect(&cluster, &checked("lost"), 3, "nothing was run");
    ok(&cluster, "once unchecked --resolve done");
    expect(&cluster, "run job.toml --id 1", 3, "resume-tasks");
    ok(&cluster, "run job.toml --id 1 --resolve pay=done");
    assert!(run_advised_command(&cluster, &paused, "resume-tasks").status.success());

    let unknown = expect(&cluster, &payment("undecided", "--check 'exit 9'"), 3, "Its check failed");
    assert!(run_advised_command(&cluster, &unknown, "again").status.success());
    for line in
        [checked("lost"), payment("unchecked", ""), checked("new"), payment("undecided", "--check 'exit 9'")]
    {
        ok(&cluster, &line);
    }
    ok(&cluster, "run job.toml --id 1");
    for name in ["known", "step", "lost", "unchecked", "new", "undecided"] {
        assert_eq!(fs::read_to_string(cluster.path(name)).unwrap(), "paid\n", "{name}");
    }
}

#[test]
fn restore_keeps_the_retention_rules_of_its_point() {
    let mut cluster = Cluster::start();
    ok(&cluster, "retention set 30d --default --yes");
    ok(&cluster, "retention set forever --topic 'account/*'");
    let rules = ok(&cluster, "retention list");
    append(&cluster, "account/1", "kept\n");
    append(&cluster, "other", "mistake\n");
    ok(&cluster, "retention set 1ms --topic 'account/*' --yes");
    ok(&cluster, "backup backup");

    restore(&mut cluster, "--until 1");
    assert_eq!(ok(&cluster, "retention list"), rules);
    assert_eq!(ok(&cluster, "tail --topic account/1 --from 0 -o raw"), "kept");
}

#[test]
fn point_in_time_restore_undoes_removals_but_keeps_later_ids_and_tasks() {
    let mut cluster = Cluster::start();
    ok(&cluster, "topic create audit --retention forever");
    append(&cluster, "audit", "old\n");
    ok(&cluster, "trim --before 1");
    append(&cluster, "audit", "a\nb\n");
    ok(&cluster, "access grant former 'read log'");
    ok(&cluster, "kv put licence abc --ttl 365d");
    ok(&cluster, &payment("deleted", ""));
    ok(&cluster, "ids allocate kept");
    ok(&cluster, "once again -- true");

    append(&cluster, "other", "mistake\n");
    ok(&cluster, "topic delete audit --yes");
    ok(&cluster, "access revoke former 'read log'");
    ok(&cluster, "once deleted --delete");
    ok(&cluster, "ids delete kept --yes");
    ok(&cluster, "once again --delete");
    expect(&cluster, "once again --retry-on any -- false", 1, "");
    ok(&cluster, "ids allocate invoice --gapless");
    ok(&cluster, "ids allocate users --range 1000 --idempotency-key first");
    ok(&cluster, &payment("later", ""));
    ok(&cluster, "backup backup");
    expect(&cluster, "restore backup other --until 5", 3, "its latest point is offset 4");
    expect(&cluster, "restore backup other --until-time 2100-01-01T00:00:00Z", 3, "the backup ends before");

    let output = restore(&mut cluster, "--until 3");
    let back =
        "now back:\n  the topic audit: 3 records (offsets 0 to 2)\n  the ACL rule `read log` of former\n";
    assert!(output.contains("that were done:\n  once again\n\n"), "{output}");
    assert!(output.contains(back) && output.contains("invoice from 1 to 1"), "{output}");
    assert_eq!(ok(&cluster, "tail --topic audit --from 0 -o raw"), "old\na\nb");
    assert_eq!(ok(&cluster, "kv get licence"), "abc");
    for name in ["deleted", "later"] {
        expect(&cluster, &payment(name, ""), 0, &format!("the receipt for the payment {name}"));
    }
    ok(&cluster, "recovery resume-ids --skip 0");
    assert_eq!(ok(&cluster, "ids allocate users --range 1000 --idempotency-key first"), "1 1000");
    assert_eq!(ok(&cluster, "ids allocate users"), "1001");
    assert_eq!(ok(&cluster, "ids allocate kept --must-exist"), "2");

    // The backup of a restored cluster does not reach into the old timeline.
    ok(&cluster, "backup backup --overwrite");
    expect(&cluster, "restore backup other --until-revision 2", 3, "does not reach back");
    assert!(!cluster.path("other").exists());
}

#[test]
fn clock_behind_the_fencing_tokens_is_refused_until_the_operator_names_a_time() {
    let mut cluster = Cluster::start();
    let token =
        |cluster: &Cluster| ok(cluster, "lock db -- printenv SEQUOR_FENCING_TOKEN").parse::<u64>().unwrap();
    ok(&cluster, "backup backup");
    restore(&mut cluster, "--restore-time 2050-01-01T00:00:00Z");
    ok(&cluster, "backup backup --overwrite");
    let earlier = token(&cluster);

    expect(
        &cluster,
        "restore backup other",
        3,
        "pass `--restore-time` with a time after 2050-01-01T00:00:00",
    );
    restore(&mut cluster, "--restore-time 2050-01-02T00:00:00Z");
    assert!(token(&cluster) > earlier);
}

#[test]
fn each_broker_is_restored_from_a_pipe_by_its_own_plan() {
    let mut cluster = Cluster::start();
    ok(&cluster, "backup older");
    append(&cluster, "orders", "a\n");
    ok(&cluster, "backup backup");
    restore_files(&mut cluster, "--per-machine");
    expect(&cluster, "serve --config made/broker-1.toml", 3, "is not restored yet");
    expect(&cluster, "restore older data --plan made/broker-1", 3, "another backup");
    expect(&cluster, "restore backup made --plan made/broker-1", 3, "is not empty");

    let backup = fs::read(cluster.path("backup")).unwrap();
    for id in 1..=3 {
        let dir = cluster.path(&format!("made/broker-{id}"));
        let dir = dir.to_str().unwrap();
        let pipe = |bytes| cluster.run_with_input(&["restore", "-", dir, "--plan", dir], bytes);
        assert!(pipe(&backup[..backup.len() - 1]).2.contains("truncated"));
        // A killed restore leaves its marker, and a part of the data.
        for name in ["restore.unfinished", "vote"] {
            fs::write(Path::new(dir).join(name), "").unwrap();
        }
        assert_eq!(pipe(&backup).0, 0);
    }
    expect(&cluster, "restore backup data --plan made/broker-1", 3, "A plan serves one restore");

    start(&mut cluster);
    append(&cluster, "orders", "b\n");
    cluster.wait_until_converged();
    assert_eq!(ok(&cluster, "tail --topic orders --from 0 -o raw"), "a\nb");
}

#[test]
fn backup_needs_its_own_rule_and_reports_its_age() {
    let cluster = Cluster::start();
    append(&cluster, "orders", "a\nb\n");
    ok(&cluster, "certs add-client made nightly");
    ok(&cluster, "access grant nightly 'read log' 'read state' 'read keys:'");
    let (_, denied) = run(&cluster, "--context made/nightly.toml backup backup");
    ok(&cluster, "access revoke nightly 'read log' 'read state' 'read keys:'");
    assert!(run_advised_command(&cluster, &denied, "'backup'").status.success());

    expect(&cluster, "check --disk-free 0 --backup-age 1h", 1, "no backup is recorded");
    let output = ok(&cluster, "--context made/nightly.toml backup backup");
    assert!(!output.contains("overlap"), "{output}");
    wait_for("a healthy cluster", || {
        (run(&cluster, "check --disk-free 0 --backup-age 1h").0 == 0).then_some(())
    });
    expect(&cluster, "check --disk-free 0 --backup-age 0s", 1, "the last backup is ");

    let described: Value = serde_json::from_str(&ok(&cluster, "backup verify backup -o json")).unwrap();
    assert_eq!([&described["end_offset"], &described["topics"], &described["earliest_offset"]], [2, 1, 0]);
    let mut backup = fs::read(cluster.path("backup")).unwrap();
    *backup.iter_mut().nth_back(20).unwrap() ^= 1;
    let (code, _, message) = cluster.run_with_input(&["backup", "verify", "-"], &backup);
    assert!(code == 1 && message.contains("corrupt"), "{message}");
}

#[test]
fn reports_count_the_records_that_a_topic_keeps_before_the_trimmed_log() {
    let mut cluster = Cluster::start();
    ok(&cluster, "topic create audit --retention forever");
    append(&cluster, "audit", "a\nb\nc\n");
    ok(&cluster, "trim --before 3 --yes");
    ok(&cluster, "backup backup");

    expect(&cluster, "backup verify backup", 0, "records in topics  3\n");
    let output = restore_files(&mut cluster, "");
    assert!(output.contains("1 topic with 3 records"), "{output}");
}

#[test]
fn unknown_key_in_a_context_file_is_a_warning() {
    let cluster = Cluster::start();
    let context = cluster.path("made/context.toml");
    fs::write(&context, fs::read_to_string(&context).unwrap() + "pin = true\n").unwrap();
    expect(&cluster, "kv put a b", 0, "tls.pin");
}
