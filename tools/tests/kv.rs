//! `sequor kv` against a cluster of processes: the output and the exit code of each command.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::Stdio,
};

use serde_json::{Value, json};

use crate::cluster::Cluster;

/// Runs a command with `input` on stdin. Returns its exit code, stdout and stderr.
fn run_kv_with_input(cluster: &Cluster, args: &[&str], input: &[u8]) -> (i32, String, String) {
    cluster.run_with_input(&[&["kv"], args].concat(), input)
}

fn run_kv(cluster: &Cluster, args: &[&str]) -> (i32, String, String) {
    run_kv_with_input(cluster, args, b"")
}

/// Runs a command that must succeed, and returns its stdout.
fn run_ok(cluster: &Cluster, args: &[&str]) -> String {
    let (code, printed, stderr) = run_kv(cluster, args);
    assert_eq!(code, 0, "{args:?}: {stderr}");
    printed
}

#[test]
fn a_value_is_put_and_read_byte_for_byte() {
    let cluster = Cluster::start_single();
    run_ok(&cluster, &["put", "a", "1"]);
    assert_eq!(run_ok(&cluster, &["get", "a"]), "1\n");
    assert_eq!(run_kv_with_input(&cluster, &["put", "b", "-"], b"two\nlines\n").0, 0);
    assert_eq!(run_ok(&cluster, &["get", "b", "-o", "raw"]), "two\nlines\n");
    let item: Value = serde_json::from_str(&run_ok(&cluster, &["get", "a", "-o", "json"])).unwrap();
    assert_eq!(
        item,
        json!({"key": "a", "value": "1", "created": 2, "modified": 2, "version": 1, "current_revision": 3})
    );

    run_ok(&cluster, &["put", "a", "-2"]);
    assert_eq!(run_ok(&cluster, &["get", "a", "--at", "2"]), "1\n");
    let history = run_ok(&cluster, &["history", "a", "-o", "json"]);
    let values: Vec<Value> = history.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((&values[0]["value"], &values[1]["value"]), (&json!("-2"), &json!("1")));
    assert_eq!(run_ok(&cluster, &["range", "--count"]), "2\n");
    let listed = run_ok(&cluster, &["range", "a", "b", "-o", "json"]);
    assert!(listed.lines().count() == 1 && listed.contains("\"key\":\"a\""), "{listed}");

    run_ok(&cluster, &["compact", "4"]);
    let (code, _, stderr) = run_kv(&cluster, &["get", "a", "--at", "2"]);
    assert!(code != 0 && stderr.contains("compacted"), "{stderr}");
    let (code, _, stderr) = run_kv(&cluster, &["get", "a", "--at", "99"]);
    assert!(code != 0 && stderr.contains("revision 99"), "{stderr}");
    run_ok(&cluster, &["del", "--prefix", "a"]);
    assert_eq!(run_kv(&cluster, &["get", "a"]).0, 3, "it is gone");
}

#[test]
fn prefix_selects_keys_as_in_etcdctl() {
    let cluster = Cluster::start_single();
    for (key, value) in [("a/1", "x"), ("a/2", "y"), ("b", "z")] {
        run_ok(&cluster, &["put", key, value]);
    }
    assert_eq!(run_ok(&cluster, &["get", "--prefix", "a/"]), "a/1\nx\na/2\ny\n");
    assert_eq!(run_ok(&cluster, &["get", "", "--prefix", "--keys-only"]), "a/1\na/2\nb\n");
    assert_eq!(run_ok(&cluster, &["get", "a/", "--prefix", "-o", "json"]).lines().count(), 2);

    for invalid in [
        &["get"][..],
        &["del"],
        &["del", ""],
        &["del", "--prefix"],
        &["del", "", "--prefix"],
        &["del", "b", "--prefix", "a/"],
    ] {
        assert_eq!(run_kv(&cluster, invalid).0, 2, "{invalid:?}");
    }

    run_ok(&cluster, &["del", "a/", "--prefix"]);
    assert_eq!(run_ok(&cluster, &["get", "--prefix", "a/"]), "");
    assert_eq!(run_ok(&cluster, &["get", "b"]), "z\n");
}

#[test]
fn failed_compare_exits_with_code_3() {
    let cluster = Cluster::start_single();
    run_ok(&cluster, &["create", "lock", "me"]);
    let (code, _, stderr) = run_kv(&cluster, &["create", "lock", "you"]);
    assert!(code == 3 && stderr.contains("lock has \"me\" since revision 2"), "{stderr}");
    assert_eq!(run_kv(&cluster, &["cas", "lock", "you", "them"]).0, 3);
    assert_eq!(run_kv(&cluster, &["update", "lock", "them", "--revision", "1"]).0, 3);
    run_ok(&cluster, &["update", "lock", "them", "--revision", "2"]);
    run_ok(&cluster, &["cas", "lock", "them", "us"]);
    run_ok(&cluster, &["cas", "count", "--absent", "1"]);
    assert_eq!(run_ok(&cluster, &["get", "lock"]), "us\n");

    let take = b"when\n value lock = us\nthen\n put lock me\n append 'it is mine'\nelse\n get lock\n";
    let (code, printed, stderr) = run_kv_with_input(&cluster, &["txn", "-o", "json"], take);
    let done: Value = serde_json::from_str(&printed).unwrap_or_else(|_| panic!("{printed}{stderr}"));
    assert_eq!((code, &done["succeeded"], &done["offset"]), (0, &json!(true), &json!(0)));
    let (code, printed, stderr) = run_kv_with_input(&cluster, &["txn"], take);
    assert!(code == 3 && printed.contains("me"), "the ops below `else` are applied: {printed}{stderr}");
    let (code, _, stderr) = run_kv_with_input(&cluster, &["txn"], b"then\n del --prefix l");
    assert!(code == 2 && stderr.contains("no newline"), "truncated input is rejected: {stderr}");
    let (code, _, stderr) = run_kv_with_input(&cluster, &["txn"], b"then\n put lock\n");
    assert!(code == 2 && stderr.contains("line 2: expected: put KEY VALUE"), "{code}: {stderr}");
    assert_eq!(String::from_utf8(cluster.run_ok(&["tail", "-n", "1"])).unwrap().trim(), "it is mine");
}

#[test]
fn empty_prefix_from_an_unset_variable_deletes_nothing() {
    let cluster = Cluster::start_single();
    run_ok(&cluster, &["put", "a", "1"]);
    let (code, _, stderr) = run_kv(&cluster, &["del", "--prefix", ""]);
    assert!(code == 2 && stderr.contains("--yes"), "{code}: {stderr}");
    let (code, _, stderr) = run_kv_with_input(&cluster, &["txn"], b"then\n del --prefix ''\n");
    assert!(code == 2 && stderr.contains("every key"), "{code}: {stderr}");
    assert_eq!(run_ok(&cluster, &["get", "a"]), "1\n");
    run_ok(&cluster, &["del", "--prefix", "", "--yes"]);
    assert_eq!(run_kv(&cluster, &["get", "a"]).0, 3);
}

#[test]
fn empty_key_is_rejected_and_a_watch_reports_waiting_for_a_future_revision() {
    let cluster = Cluster::start_single();
    for wrong in [&["del", ""][..], &["put", "", "1"], &["get", ""], &["watch", ""]] {
        let (code, _, stderr) = run_kv(&cluster, wrong);
        assert!(code == 2 && stderr.contains("Is a shell variable unset?"), "{wrong:?}: {code} {stderr}");
    }
    cluster.run_ok(&["ids", "allocate", "order"]);
    run_ok(&cluster, &["put", "a", "1"]);
    assert_eq!(
        run_ok(&cluster, &["range", "", "-o", "json"]).lines().count(),
        1,
        "internal keys are not listed"
    );

    let mut watch = cluster.command(&["kv", "watch", "a/", "--from", "999999"]);
    let mut watch = watch.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr_lines = BufReader::new(watch.stderr.take().unwrap()).lines().map(Result::unwrap);
    let future = stderr_lines.next().unwrap();
    let slash = stderr_lines.next().unwrap();
    assert!(future.starts_with("waiting for revision 999999: the current revision is "), "{future}");
    assert!(slash.contains("`--prefix a/`"), "{slash}");
    watch.kill().unwrap();
    watch.wait().unwrap();
}

#[test]
fn long_input_and_output_are_not_truncated() {
    let cluster = Cluster::start_single();
    let comment = "#".repeat(1 << 20);
    let transfer = format!("then\n put from 1\n {comment}\n put to 2\n");
    assert_eq!(run_kv_with_input(&cluster, &["txn"], transfer.as_bytes()).0, 0);
    assert_eq!(run_ok(&cluster, &["range", "--count"]), "2\n");
    let (code, _, stderr) = run_kv_with_input(&cluster, &["put", "a", "-"], comment.as_bytes());
    assert!(code == 2 && stderr.contains("more than"), "{code}: {stderr}");

    // Three values that are so large that each response holds only one.
    for letter in ["a", "b", "c"] {
        assert_eq!(run_kv_with_input(&cluster, &["put", "a", "-"], letter.repeat(600_000).as_bytes()).0, 0);
    }
    let history = run_ok(&cluster, &["history", "a", "-o", "json"]);
    assert_eq!(history.lines().count(), 3);
}

#[test]
fn watch_prints_each_change_despite_a_leader_kill() {
    let mut cluster = Cluster::start();
    run_ok(&cluster, &["put", "a/1", "one"]);
    let mut watch = cluster.command(&["kv", "watch", "--prefix", "a/", "--snapshot", "--count", "3"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "2 put a/1 one");

    cluster.kill(cluster.wait_for_leader());
    run_ok(&cluster, &["put", "b", "not watched"]);
    run_ok(&cluster, &["put", "a/2", "two"]);
    run_ok(&cluster, &["del", "a/1"]);
    assert_eq!(lines.collect::<Vec<_>>(), ["4 put a/2 two", "5 del a/1"]);
    assert!(watch.wait().unwrap().success());
}

#[test]
fn append_with_expect_end_succeeds_only_at_that_end_offset() {
    let cluster = Cluster::start_single();
    let append = |end| cluster.run_with_input(&["append", "--expect-end", end], b"a\nb\n");
    assert_eq!(append("0").0, 0);
    let (code, _, stderr) = append("0");
    assert!(code == 3 && stderr.contains("the next record would get offset 2, not 0"), "{stderr}");
    assert_eq!(append("2").0, 0);
    assert_eq!(cluster.run_ok(&["tail"]), b"a\nb\na\nb\n");
}

#[test]
fn unwritable_stdout_does_not_hide_that_the_write_was_applied() {
    let cluster = Cluster::start_single();
    let full = fs::File::create("/dev/full").unwrap();
    let output = cluster.command(&["kv", "create", "deployed", "42"]).stdout(full).output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains("the keys were written, but the result could not be printed"), "{stderr}");
    assert_eq!((output.status.code(), run_ok(&cluster, &["get", "deployed"])), (Some(1), "42\n".to_owned()));
}
