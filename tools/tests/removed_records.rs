//! Commands that read several topics, of which some have removed records.

use std::{io::Read as _, process::Stdio};

use crate::cluster::{Cluster, exit_code_of, stderr_of};

/// Runs a command whose arguments have no spaces, and returns its output.
fn run(cluster: &Cluster, line: &str, input: &str) -> String {
    let (code, stdout, stderr) = cluster.run_with_input(&Vec::from_iter(line.split(' ')), input.as_bytes());
    assert_eq!(code, 0, "{line}: {stderr}");
    stdout
}

#[test]
fn tail_skips_earlier_removals_unless_it_resumes_at_an_offset() {
    let cluster = Cluster::start_single();
    for (topic, lines) in [("a/1", "k 1\n"), ("a/2", "k x\nk x\nk 2\n"), ("a/3", "k x\n")] {
        let lines = lines.replace(' ', "=");
        run(&cluster, &format!("append --producer p --continue --key-separator = --topic {topic}"), &lines);
    }
    run(&cluster, "topic trim a/2 --before 2", "");
    run(&cluster, "topic trim a/3 --before 1", "");

    for window_start in [0, 5] {
        run(&cluster, &format!("trim --before {window_start}"), "");
        for filter in ["", " --producer p", " --key k", " --topic a/*"] {
            for start in ["--from start", "-n 2", "--since 1h", "--from 0 --skip-trimmed"] {
                assert_eq!(run(&cluster, &format!("tail {start}{filter}"), ""), "1\n2\n", "{start}{filter}");
            }
        }
        let resumed = cluster.run(&["tail", "--from", "1"]);
        assert_eq!(exit_code_of(&resumed), 3);
        assert!(stderr_of(&resumed).contains("`--from 1 --skip-trimmed`"), "{resumed:?}");
    }

    let consumed = run(&cluster, "consumer run g --topic a/* --until-end --mode at-most-once -- cat", "");
    assert_eq!(run(&cluster, "consumer lag g", ""), "0 records behind\n", "{consumed}");
}

#[test]
fn tail_of_all_partitions_fails_for_a_removal_during_a_reconnect() {
    let mut cluster = Cluster::start_single();
    run(&cluster, "topic create o --partitions 2", "");
    run(&cluster, "append --topic o#0", &("x".repeat(400_000) + "\n").repeat(90));
    run(&cluster, "append --topic o#1", "last\n");
    let mut command = cluster.command(&["tail", "--topic", "o", "--from", "start"]);
    let mut tail = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    tail.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

    run(&cluster, "topic trim o#0 --before 90", "");
    cluster.kill(1);
    cluster.launch(1);
    let output = tail.wait_with_output().unwrap();
    let stderr = stderr_of(&output);
    assert!(exit_code_of(&output) == 3 && stderr.contains("has removed records"), "{stderr}");
}

#[test]
fn missing_does_not_repeat_removed_lines_after_an_older_record_of_another_topic() {
    let cluster = Cluster::start_single();
    run(&cluster, "append --producer p --topic kept", "old\n");
    run(&cluster, "append --producer p --continue", "1\n2\n3\n5\n");
    run(&cluster, "trim --before 3", "");
    run(&cluster, "append --producer p --missing", "1\n2\n3\n4\n5\n");
    assert_eq!(run(&cluster, "tail --from start", ""), "old\n3\n5\n4\n");
}

#[test]
fn missing_refuses_to_repeat_the_lines_of_a_deleted_topic() {
    let cluster = Cluster::start_single();
    run(&cluster, "append --producer p --topic t", "1\n2\n");
    run(&cluster, "topic delete t --yes", "");
    run(&cluster, "append --producer p --topic t --continue", "3\n");
    let missing = ["append", "--producer", "p", "--topic", "t", "--missing"];
    let (code, _, stderr) = cluster.run_with_input(&missing, b"1\n2\n3\n4\n");
    assert!(code == 3 && stderr.contains("in a deleted topic"), "{stderr}");
    run(&cluster, "append --producer new --topic t", "4\n");
    assert_eq!(run(&cluster, "tail --topic t", ""), "3\n4\n");
}

#[test]
fn missing_does_not_take_the_records_of_another_topic_for_trimmed_lines() {
    let cluster = Cluster::start_single();
    run(&cluster, "append --producer p --topic other", "x\n");
    run(&cluster, "topic trim other --before 1", "");
    run(&cluster, "append --topic t", "old\n");
    run(&cluster, "topic trim t --before 1", "");
    run(&cluster, "append --producer p --topic t --continue", "2\n");
    run(&cluster, "append --producer p --topic t --missing", "1\n2\n");
    assert_eq!(run(&cluster, "tail --topic t", ""), "2\n1\n");
}

#[test]
fn missing_refuses_a_topic_in_which_the_records_are_not_counted() {
    let cluster = Cluster::start_single();
    for topic in 0..=16 {
        run(&cluster, &format!("append --producer p --topic t{topic} --continue"), "1\n");
    }
    let missing = ["append", "--producer", "p", "--topic", "t16", "--missing"];
    let (code, _, stderr) = cluster.run_with_input(&missing, b"1\n2\n");
    assert!(code == 3 && stderr.contains("append the rest with a new producer"), "{stderr}");
    run(&cluster, "append --producer new --topic t16", "2\n");
    assert_eq!(run(&cluster, "tail --topic t16", ""), "1\n2\n");
}

#[test]
fn missing_refuses_a_trimmed_topic_whose_producer_has_written_another_one() {
    let cluster = Cluster::start_single();
    let lines =
        |numbers: std::ops::Range<u32>| numbers.map(|number| number.to_string() + "\n").collect::<String>();
    run(&cluster, "append --producer p --topic other", "x\n");
    run(&cluster, "append --producer p --topic t --continue --batch 1", &lines(1..21));
    run(&cluster, "topic trim t --before 20", "");
    let missing = ["append", "--producer", "p", "--topic", "t", "--missing"];
    let (code, _, stderr) = cluster.run_with_input(&missing, lines(0..22).as_bytes());
    assert!(code == 3 && stderr.contains("were trimmed, or are in another topic"), "{stderr}");
}
