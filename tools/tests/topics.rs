//! `sequor topic`, and the `--topic` flag of the other commands, against real brokers.

use serde_json::{Value, json};

use crate::cluster::Cluster;

/// Runs a command whose words are separated by spaces. Returns its exit code, stdout and stderr.
fn run(cluster: &Cluster, command: &str, input: &str) -> (i32, String, String) {
    cluster.run_with_input(&command.split(' ').collect::<Vec<_>>(), input.as_bytes())
}

pub(crate) fn run_ok(cluster: &Cluster, command: &str, input: &str) -> String {
    let (code, stdout, stderr) = run(cluster, command, input);
    assert_eq!(code, 0, "{command}: {stderr}");
    stdout
}

/// Runs a command that must exit with `code`, and print `expected` on stderr. Returns its stderr.
pub(crate) fn assert_fails(
    cluster: &Cluster,
    (command, input): (&str, &str),
    code: i32,
    expected: &str,
) -> String {
    let (found, _, stderr) = run(cluster, command, input);
    assert!(found == code && stderr.contains(expected), "{command}: exit code {found}: {stderr}");
    stderr
}

#[test]
fn commands_write_read_consume_and_manage_a_topic() {
    let cluster = Cluster::start_single();
    run_ok(&cluster, "append", "no topic\n");
    for _ in 0..2 {
        run_ok(&cluster, "append --topic orders --producer import --verify", "a\nb\nc\n");
    }
    assert_fails(
        &cluster,
        ("append --topic other --producer import", "a\nb\nc\nd\n"),
        3,
        "has the topic orders",
    );
    assert_fails(
        &cluster,
        ("append --topic other --producer import --missing", "a\nb\nc\n"),
        3,
        "are in another topic",
    );
    assert_fails(
        &cluster,
        ("append --topic orders --expect-offset 2 --topic-id 1", "d\n"),
        3,
        "would get offset 3, not 2",
    );
    run_ok(&cluster, "append --topic orders --expect-offset 3 --topic-id 1", "d\n");
    let script = "when\n end = 4 --topic orders --topic-id 1\n\
                  then\n append e --topic orders\n append f --topic audit\n";
    assert!(run_ok(&cluster, "kv txn", script).contains("topic offsets 4, 0"));
    assert_fails(&cluster, ("kv txn", script), 3, "the end offset of the topic is now 5");

    assert_eq!(run_ok(&cluster, "tail --topic orders --from 2", ""), "c\nd\ne\n");
    assert_eq!(run_ok(&cluster, "tail --topic orders --since 1h -n 1", ""), "a\n");
    let newest: Value =
        serde_json::from_str(&run_ok(&cluster, "tail --topic orders -1 -o json", "")).unwrap();
    assert_eq!(
        ["offset", "topic", "log_offset"].map(|field| newest[field].clone()),
        [json!(4), json!("orders"), json!(5)]
    );
    assert_fails(&cluster, ("tail --topic missing", ""), 3, "does not exist");
    assert_fails(&cluster, ("consumer run typo --topic missing --until-end -- cat", ""), 3, "does not exist");
    assert_fails(&cluster, ("tail --topic a*b", ""), 2, "invalid name");

    let bill =
        r#"sed -u 's/^{"offset":\([0-9]*\).*/{"ack":\1,"results":[{"topic":"invoices","value":"\1"}]}/'"#;
    cluster.run_ok(&[
        "consumer",
        "run",
        "billing",
        "--topic",
        "orders",
        "--until-end",
        "--",
        "sh",
        "-c",
        bill,
    ]);
    assert_eq!(run_ok(&cluster, "tail --topic invoices", ""), "0\n1\n2\n3\n4\n");
    assert_fails(&cluster, ("consumer run billing --change-filter -- cat", ""), 3, "reads the topic orders");

    assert_eq!(run_ok(&cluster, "topic trim orders --before 4", ""), "4\n");
    assert_fails(&cluster, ("tail --topic orders --from 3", ""), 3, "starts at offset 4");
    assert_fails(&cluster, ("topic create orders --retention 1d", ""), 3, "sequor topic alter");
    assert_fails(&cluster, ("topic alter orders --retention 1d", ""), 2, "--yes");
    run_ok(&cluster, "topic alter orders --retention 1d --yes", "");
    let listed: Value = serde_json::from_str(&run_ok(&cluster, "topic list ord -o json", "")).unwrap();
    assert_eq!([&listed["records"], &listed["retention_ms"]], [1, 86_400_000]);
    let in_use = assert_fails(&cluster, ("topic delete orders --yes", ""), 3, "group billing");
    run_ok(
        &cluster,
        &format!("{} --yes", in_use.split('`').nth(1).unwrap().trim_start_matches("sequor ")),
        "",
    );
    run_ok(&cluster, "topic delete orders --yes", "");
    assert_fails(&cluster, ("topic describe orders", ""), 3, "does not exist");
}

#[test]
fn conditional_append_notices_a_topic_that_was_deleted_and_created_again() {
    let cluster = Cluster::start_single();
    let describe_id = || {
        let described = run_ok(&cluster, "topic describe a -o json", "");
        serde_json::from_str::<Value>(&described).unwrap()["id"].as_u64().unwrap()
    };
    let script = |flags: &str| format!("when\n end = 1 --topic a{flags}\nthen\n append stale --topic a\n");
    run_ok(&cluster, "append --topic a --expect-offset 0", "old\n");
    let stale = format!(" --topic-id {}", describe_id());
    run_ok(&cluster, "topic delete a --yes", "");
    run_ok(&cluster, "append --topic a --expect-offset 0", "new\n");

    for command in ["append --topic a --expect-offset 1", "append --atomic --topic a --expect-offset 1"] {
        assert_fails(&cluster, (command, "stale\n"), 2, "sequor topic describe");
        assert_fails(&cluster, (&format!("{command}{stale}"), "stale\n"), 3, "was deleted");
    }
    assert_fails(&cluster, ("kv txn", &script("")), 2, "sequor topic describe");
    assert_fails(&cluster, ("kv txn", &script(&stale)), 3, &format!("its id is {}", describe_id()));

    run_ok(&cluster, &format!("append --topic a --expect-offset 1 --topic-id {}", describe_id()), "next\n");
    assert_eq!(run_ok(&cluster, "tail --topic a", ""), "new\nnext\n");
}

#[test]
fn describe_top_and_check_report_a_trimmed_topic() {
    let cluster = Cluster::start_single();
    run_ok(&cluster, "append --topic orders", "a\nb\nc\n");
    let ack = r#"sed -u 's/^{"offset":\([0-9]*\).*/{"ack":\1}/'"#;
    cluster.run_ok(&[
        "consumer",
        "run",
        "billing",
        "--topic",
        "orders",
        "--until-end",
        "--",
        "sh",
        "-c",
        ack,
    ]);
    run_ok(&cluster, "append --topic orders", "d\ne\n");
    run_ok(&cluster, "topic trim orders --before 4 --yes", "");

    let top = run_ok(&cluster, "top", "");
    assert!(top.lines().any(|line| line.split_whitespace().take(3).eq(["orders", "1", "5"])), "{top}");
    let (_, findings, _) = run(&cluster, "check", "");
    assert!(findings.contains("the topic orders removed them before"), "{findings}");

    let described = run_ok(&cluster, "topic describe orders", "");
    assert!(described.contains("in new backups for up to about 3"), "{described}");
    let described: Value =
        serde_json::from_str(&run_ok(&cluster, "topic describe orders -o json", "")).unwrap();
    assert_eq!(
        (&described["erasure"], &described["erasure_delayed_by"]),
        (&json!("scheduled"), &Value::Null)
    );

    run_ok(&cluster, "topic create audit --retention forever", "");
    run_ok(&cluster, "append --topic audit", &format!("{}\n", "x".repeat(10_000)).repeat(500));
    assert!(run_ok(&cluster, "topic describe orders", "").contains("MiB in the topic audit"));
    run_ok(&cluster, "topic trim audit --before 500", "");
    assert!(!run_ok(&cluster, "topic describe orders", "").contains("audit"));
}

#[test]
fn input_is_compared_with_the_topic_after_the_log_is_trimmed() {
    let cluster = Cluster::start_single();
    run_ok(&cluster, "topic create t --retention forever", "");
    run_ok(&cluster, "append --topic t --producer p", "a\nc\n");
    run_ok(&cluster, "trim --before 2 --no-wait", "");

    run_ok(&cluster, "append --topic t --producer p --verify", "a\nc\n");
    assert_fails(&cluster, ("append --topic t --producer p", "a\nb\nc\n"), 3, "--missing");
    run_ok(&cluster, "append --topic t --producer p --missing", "a\nb\nc\n");
    assert_eq!(run_ok(&cluster, "tail --topic t", ""), "a\nc\nb\n");
}

#[test]
fn consumer_reports_skipped_records_and_stops_at_a_fenced_topic() {
    let cluster = Cluster::start_single();
    let forward = concat!(
        "consumer run g --topic in --until-end --skip-trimmed -- sed -u ",
        r#"s/^{"offset":\([0-9]*\),.*/{"ack":\1,"results":[{"topic":"out","value":"\1"}]}/"#
    );
    run_ok(&cluster, "topic create in", "");
    run_ok(&cluster, forward, "");
    run_ok(&cluster, "append --topic in", "a\nb\nc\n");
    run_ok(&cluster, "topic trim in --before 2 --yes", "");
    let (code, _, stderr) = run(&cluster, forward, "");
    assert!(code == 0 && stderr.contains("2 of the records from offset 0 to 1"), "{stderr}");

    run_ok(&cluster, "lock w --fence topic:out -- true", "");
    run_ok(&cluster, "append --topic in", "d\n");
    assert_fails(&cluster, (forward, ""), 3, "a fence protects the topic");
    assert_eq!(run_ok(&cluster, "tail --topic out", ""), "2\n");
}

#[test]
fn commands_never_show_one_partition_as_the_whole_topic() {
    let cluster = Cluster::start_single();
    run_ok(&cluster, "topic create t --partitions 2 --retention forever", "");
    run_ok(&cluster, "topic alter t --partitions 3", "");
    for (topic, line) in [("t#2", "a\n"), ("other", "-\n"), ("t#0", "b\n"), ("t#1", "c\n")] {
        run_ok(&cluster, &format!("append --compress zstd --topic {topic}"), line);
    }
    run_ok(&cluster, "trim --before 3", "");

    for (flags, expected) in [
        ("t", "a\nb\nc\n"),
        ("t -2", "b\nc\n"),
        ("t --since 1h -n 1", "a\n"),
        ("t#0", "b\n"),
        ("t#* --from 1", "b\nc\n"),
    ] {
        assert_eq!(run_ok(&cluster, &format!("tail --topic {flags}"), ""), expected, "{flags}");
    }
    let table = run_ok(&cluster, "topic list t", "");
    let columns: Vec<_> = table.lines().flat_map(|line| line.split_whitespace().take(2)).collect();
    assert_eq!(columns[..4], ["name", "partitions", "t", "3"]);
    for command in ["topic list t -o json", "topic describe t -o json"] {
        let topic: Value = serde_json::from_str(&run_ok(&cluster, command, "")).unwrap();
        assert_eq!(json!([topic["partitions"], topic["records"], topic["end_offset"]]), json!([3, 3, null]));
    }
    assert!(run_ok(&cluster, "topic describe t", "").contains("cleanup.policy=compact"));
    for command in ["tail --topic t --from 1", "topic trim t --before 1", "consumer run g --topic t -- cat"] {
        assert_fails(&cluster, (command, ""), 3, "has several partitions");
    }
    assert_fails(
        &cluster,
        ("consumer run g --topic t --partitions 2 -- cat", ""),
        3,
        "has several partitions",
    );
    assert_eq!(run_ok(&cluster, "consumer list -o json", ""), "");
    assert_eq!(run_ok(&cluster, "topic trim t#0 --before 1", ""), "1\n");
    assert_fails(&cluster, ("topic alter t --partitions 2", ""), 3, "has 3 partitions");
    assert_fails(&cluster, ("topic delete t", ""), 2, "its 2 records");
}
