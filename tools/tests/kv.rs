//! `sequor kv` on a cluster of processes: what each command prints, and with which code it ends.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::Stdio,
};

use serde_json::{Value, json};

use crate::cluster::Cluster;

/// Runs a command that reads `input`. Returns its exit code, its output and its errors.
fn kv_with(cluster: &Cluster, args: &[&str], input: &[u8]) -> (i32, String, String) {
    cluster.feed(&[&["kv"], args].concat(), input)
}

fn kv(cluster: &Cluster, args: &[&str]) -> (i32, String, String) {
    kv_with(cluster, args, b"")
}

/// What a command prints that has to succeed.
fn printed(cluster: &Cluster, args: &[&str]) -> String {
    let (code, printed, said) = kv(cluster, args);
    assert_eq!(code, 0, "{args:?}: {said}");
    printed
}

#[test]
fn a_value_is_put_and_read_byte_for_byte() {
    let cluster = Cluster::start();
    printed(&cluster, &["put", "a", "1"]);
    assert_eq!(printed(&cluster, &["get", "a"]), "1\n");
    assert_eq!(kv_with(&cluster, &["put", "b", "-"], b"two\nlines\n").0, 0);
    assert_eq!(printed(&cluster, &["get", "b", "-o", "raw"]), "two\nlines\n");
    let item: Value = serde_json::from_str(&printed(&cluster, &["get", "a", "-o", "json"])).unwrap();
    assert_eq!(
        item,
        json!({"key": "a", "value": "1", "created": 2, "modified": 2, "version": 1, "newest": 3})
    );

    printed(&cluster, &["put", "a", "-2"]);
    assert_eq!(printed(&cluster, &["get", "a", "--at", "2"]), "1\n");
    let history = printed(&cluster, &["history", "a", "-o", "json"]);
    let values: Vec<Value> = history.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((&values[0]["value"], &values[1]["value"]), (&json!("-2"), &json!("1")));
    assert_eq!(printed(&cluster, &["range", "--count"]), "2\n");
    let listed = printed(&cluster, &["range", "a", "b", "-o", "json"]);
    assert!(listed.lines().count() == 1 && listed.contains("\"key\":\"a\""), "{listed}");

    printed(&cluster, &["compact", "4"]);
    let (code, _, said) = kv(&cluster, &["get", "a", "--at", "2"]);
    assert!(code != 0 && said.contains("compacted"), "{said}");
    let (code, _, said) = kv(&cluster, &["get", "a", "--at", "99"]);
    assert!(code != 0 && said.contains("revision 99"), "{said}");
    printed(&cluster, &["del", "--prefix", "a"]);
    assert_eq!(kv(&cluster, &["get", "a"]).0, 3, "it is gone");
}

#[test]
fn a_condition_that_does_not_hold_ends_with_code_3() {
    let cluster = Cluster::start();
    printed(&cluster, &["create", "lock", "me"]);
    let (code, _, said) = kv(&cluster, &["create", "lock", "you"]);
    assert!(code == 3 && said.contains("lock has \"me\" since revision 2"), "{said}");
    assert_eq!(kv(&cluster, &["cas", "lock", "you", "them"]).0, 3);
    assert_eq!(kv(&cluster, &["update", "lock", "them", "--revision", "1"]).0, 3);
    printed(&cluster, &["update", "lock", "them", "--revision", "2"]);
    printed(&cluster, &["cas", "lock", "them", "us"]);
    printed(&cluster, &["cas", "count", "--absent", "1"]);
    assert_eq!(printed(&cluster, &["get", "lock"]), "us\n");

    let take = b"when\n value lock = us\nthen\n put lock me\n append 'it is mine'\nelse\n get lock\n";
    let (code, printed, said) = kv_with(&cluster, &["txn", "-o", "json"], take);
    let done: Value = serde_json::from_str(&printed).unwrap_or_else(|_| panic!("{printed}{said}"));
    assert_eq!((code, &done["done"], &done["offset"]), (0, &json!(true), &json!(0)));
    let (code, printed, said) = kv_with(&cluster, &["txn"], take);
    assert!(code == 3 && printed.contains("me"), "what is below else is done: {printed}{said}");
    let (code, _, said) = kv_with(&cluster, &["txn"], b"then\n del --prefix l");
    assert!(code == 2 && said.contains("no line feed"), "its writer has died: {said}");
    let (code, _, said) = kv_with(&cluster, &["txn"], b"then\n put lock\n");
    assert!(code == 2 && said.contains("line 2: it has to be: put KEY VALUE"), "{code}: {said}");
    assert_eq!(String::from_utf8(cluster.ok(&["tail", "-n", "1"])).unwrap().trim(), "it is mine");
}

#[test]
fn a_variable_that_is_not_set_deletes_nothing() {
    let cluster = Cluster::start();
    printed(&cluster, &["put", "a", "1"]);
    let (code, _, said) = kv(&cluster, &["del", "--prefix", ""]);
    assert!(code == 2 && said.contains("--yes"), "{code}: {said}");
    let (code, _, said) = kv_with(&cluster, &["txn"], b"then\n del --prefix ''\n");
    assert!(code == 2 && said.contains("every key"), "{code}: {said}");
    assert_eq!(printed(&cluster, &["get", "a"]), "1\n");
    printed(&cluster, &["del", "--prefix", "", "--yes"]);
    assert_eq!(kv(&cluster, &["get", "a"]).0, 3);
}

#[test]
fn an_empty_word_is_no_key_and_a_watch_says_that_it_waits_for_the_future() {
    let cluster = Cluster::start();
    for wrong in [&["del", ""][..], &["put", "", "1"], &["get", ""], &["watch", ""]] {
        let (code, _, said) = kv(&cluster, wrong);
        assert!(code == 2 && said.contains("Is a variable not set?"), "{wrong:?}: {code} {said}");
    }
    cluster.ok(&["ids", "order"]);
    printed(&cluster, &["put", "a", "1"]);
    assert_eq!(printed(&cluster, &["range", "", "-o", "json"]).lines().count(), 1, "no inner keys");

    let mut watch = cluster.command(&["kv", "watch", "a/", "--from", "999999"]);
    let mut watch = watch.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut told = BufReader::new(watch.stderr.take().unwrap()).lines().map(Result::unwrap);
    let (future, slash) = (told.next().unwrap(), told.next().unwrap());
    assert!(future.starts_with("waiting for revision 999999: the newest one is "), "{future}");
    assert!(slash.contains("`--prefix a/`"), "{slash}");
    watch.kill().unwrap();
    watch.wait().unwrap();
}

#[test]
fn what_is_long_is_not_cut_short() {
    let cluster = Cluster::start();
    let remark = "#".repeat(1 << 20);
    let transfer = format!("then\n put from 1\n {remark}\n put to 2\n");
    assert_eq!(kv_with(&cluster, &["txn"], transfer.as_bytes()).0, 0);
    assert_eq!(printed(&cluster, &["range", "--count"]), "2\n");
    let (code, _, said) = kv_with(&cluster, &["put", "a", "-"], remark.as_bytes());
    assert!(code == 2 && said.contains("more than"), "{code}: {said}");

    // Three values, of which an answer of a broker holds one.
    for letter in ["a", "b", "c"] {
        assert_eq!(kv_with(&cluster, &["put", "a", "-"], letter.repeat(600_000).as_bytes()).0, 0);
    }
    let history = printed(&cluster, &["history", "a", "-o", "json"]);
    assert_eq!(history.lines().count(), 3);
}

#[test]
fn a_watcher_prints_each_change_though_the_leader_is_killed() {
    let mut cluster = Cluster::start();
    printed(&cluster, &["put", "a/1", "one"]);
    let mut watch = cluster.command(&["kv", "watch", "--prefix", "a/", "--snapshot", "--count", "3"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "2 put a/1 one");
    cluster.kill(cluster.leader());
    printed(&cluster, &["put", "b", "not watched"]);
    printed(&cluster, &["put", "a/2", "two"]);
    printed(&cluster, &["del", "a/1"]);
    assert_eq!(lines.collect::<Vec<_>>(), ["4 put a/2 two", "5 del a/1"]);
    assert!(watch.wait().unwrap().success());
}

#[test]
fn a_record_is_appended_if_the_log_ends_where_it_should() {
    let cluster = Cluster::start();
    let append = |end| cluster.feed(&["append", "--expect-end", end], b"a\nb\n");
    assert_eq!(append("0").0, 0);
    let (code, _, said) = append("0");
    assert!(code == 3 && said.contains("the log ends at offset 2, not at 0"), "{said}");
    assert_eq!(append("2").0, 0);
    assert_eq!(cluster.ok(&["tail"]), b"a\nb\na\nb\n");
}

#[test]
fn an_answer_that_cannot_be_written_does_not_hide_what_was_done() {
    let cluster = Cluster::start();
    let full = fs::File::create("/dev/full").unwrap();
    let output = cluster.command(&["kv", "create", "deployed", "42"]).stdout(full).output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains("the keys are written, but the answer is not"), "{said}");
    assert_eq!((output.status.code(), printed(&cluster, &["get", "deployed"])), (Some(1), "42\n".to_owned()));
}
