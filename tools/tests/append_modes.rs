//! Tests for the modes of `append`: binary records, keys, `--verify`, `--continue`, `--missing` and acks.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    process::Stdio,
};

use serde_json::Value;

use crate::cluster::{
    Cluster,
    append_process::{append, assert_log_is},
    sequor,
};

/// Encodes records with length prefixes.
fn encode_length_prefixed(records: &[&[u8]]) -> Vec<u8> {
    records.iter().flat_map(|record| [&(record.len() as u32).to_be_bytes()[..], record].concat()).collect()
}

/// Returns the raw output of `tail` from an offset on.
fn tail_raw(cluster: &Cluster, from: &str, framing: &[&str]) -> Vec<u8> {
    cluster.run_ok(&[&["tail", "--from", from, "-o", "raw"], framing].concat())
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn tail_json(cluster: &Cluster) -> Vec<Value> {
    json_lines(&String::from_utf8(cluster.run_ok(&["tail", "--from", "0", "-o", "json"])).unwrap())
}

#[test]
fn input_round_trips_byte_for_byte_in_every_framing() {
    let cluster = Cluster::start_single();
    let big = [b'x'; 300_000];
    let binary = encode_length_prefixed(&[
        b"",
        b"a\nb",
        b"\0\xff:",
        b":",
        b"k:v:w\n",
        b"none",
        &big,
        b"\xe2\x86\x92",
        b"end",
    ]);

    let lines: &[u8] = b"k:v\n:v\nk:\nk:v:w\nnone\n\n\0:\xff\nlast:without line feed";
    let framings: [(&[&str], &[u8]); 5] = [
        (&["--length-prefixed"], &binary),
        (&["--length-prefixed", "--key-separator", ":"], &binary),
        (&["--length-prefixed", "--key-separator", r"\x0a"], &binary),
        (&["--key-separator", ":"], lines),
        (&["--key-separator", r"\0"], lines),
    ];

    let mut start = 0;
    for (number, (framing, input)) in framings.iter().enumerate() {
        let producer = format!("import/{number}");
        let last: &[&str] = if *input == lines { &["--partial-line", "accept"] } else { &[] };
        let args = [&["--producer", &producer, "--batch", "2", "-o", "json"], *framing, last].concat();
        let (code, printed, stderr) = append(&cluster, &args, input);
        assert_eq!(code, 0, "{stderr}");
        let from = start.to_string();
        start += printed
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap()["records"].as_u64().unwrap())
            .sum::<u64>();
        assert!(tail_raw(&cluster, &from, framing) == *input, "{framing:?}");

        let (code, printed, stderr) = append(&cluster, &args, input);
        assert_eq!((code, printed.as_str()), (0, ""), "{stderr}");
        let args = [&args[..], &["--verify"]].concat();
        assert_eq!(append(&cluster, &args, input).0, 0, "the whole history matches");
    }
}

#[test]
fn rerun_with_a_different_key_is_rejected() {
    let cluster = Cluster::start_single();
    let args = ["--producer", "p", "--key-separator", ":"];
    assert_eq!(append(&cluster, &args, b"a:1\n:2\n3\n").0, 0);
    let expected: Vec<_> =
        tail_json(&cluster).iter().map(|r| (r["key"].clone(), r["value"].clone())).collect();
    assert_eq!(expected, [("a".into(), "1".into()), ("".into(), "2".into()), (Value::Null, "3".into())]);

    for verify in [&[][..], &["--verify"]] {
        for (input, line) in [(&b"b:1\n:2\n3\n"[..], 1), (b"a:1\n2\n3\n", 2), (b"a:1\n:2\n:3\n", 3)] {
            let (code, _, stderr) = append(&cluster, &[&args, verify].concat(), input);
            assert_eq!(code, 3, "{stderr}");
            assert!(stderr.contains(&format!("line {line} is not what producer \"p\" wrote")), "{stderr}");
        }
        let (code, _, stderr) = append(&cluster, &[&["--producer", "p"], verify].concat(), b"a:1\n:2\n3\n");
        assert_eq!(code, 3, "the separator is missing: {stderr}");
    }
    assert_log_is(&cluster, b"1\n2\n3\n");
}

#[test]
fn truncated_binary_input_is_appended_up_to_the_last_complete_record() {
    let cluster = Cluster::start_single();
    let whole = encode_length_prefixed(&[b"one", b"two two", b"three"]);
    let args = ["--producer", "p", "--length-prefixed", "--batch", "1"];
    for (cut, message) in [
        (2, "within record 3: it starts at byte 18 and has 3 bytes of 5. Nothing of it was sent"),
        (7, "within record 3: it starts at byte 18 and has 2 bytes of the 4 of its length prefix"),
        (10, "within record 2: it starts at byte 7 and has 6 bytes of 7."),
    ] {
        let (code, _, stderr) = append(&cluster, &args, &whole[..whole.len() - cut]);
        assert_eq!(code, 1, "{stderr}");
        assert!(stderr.contains(message), "{message} is not in {stderr}");
        assert_eq!(
            tail_raw(&cluster, "0", &["--length-prefixed"]),
            encode_length_prefixed(&[b"one", b"two two"])
        );
    }

    let (code, _, stderr) = append(&cluster, &args, &whole);
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("2 records were already there; appended 1 "), "{stderr}");
    assert_eq!(tail_raw(&cluster, "0", &["--length-prefixed"]), whole);
    let shorter = append(&cluster, &args, &encode_length_prefixed(&[b"one"]));
    assert_eq!(shorter.0, 3);
    assert!(shorter.2.contains("ends after 1 record, but"), "{}", shorter.2);
}

#[test]
fn verify_detects_changes_older_than_the_newest_batches() {
    let cluster = Cluster::start_single();
    let input = |lines: u64| (0..lines).map(|number| format!("line {number}\n")).collect::<String>();
    let args = ["--producer", "p", "--batch", "1"];
    for lines in [20, 60] {
        assert_eq!(append(&cluster, &args, input(lines).as_bytes()).0, 0);
        let between = append(&cluster, &["--producer", "another", "--continue"], b"line 0\nof another\n");
        assert_eq!(between.0, 0, "{}", between.2);
    }
    let other = input(70).replace("line 3\n", "line three\n");
    let newest = other.lines().take(60).collect::<Vec<_>>().join("\n") + "\n";
    assert_eq!(append(&cluster, &args, newest.as_bytes()).0, 0, "the newest batches are the same");
    let (code, _, stderr) = append(&cluster, &[&args[..], &["--verify"]].concat(), other.as_bytes());
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("line 4 is not what producer \"p\" wrote as sequence 3 (offset 3)"), "{stderr}");
    let late = input(70).replace("line 30\n", "line thirty\n");
    let (code, _, stderr) = append(&cluster, &[&args[..], &["--verify"]].concat(), late.as_bytes());
    assert_eq!(code, 3, "{stderr}");
    assert!(
        stderr.contains("line 31 is not what producer \"p\" wrote as sequence 30 (offset 32)"),
        "{stderr}"
    );
    let (code, _, stderr) = append(&cluster, &[&args[..], &["--verify"]].concat(), input(59).as_bytes());
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("ends after 59 lines, but producer \"p\" has written 60"), "{stderr}");
    assert_eq!(tail_json(&cluster).len(), 64, "nothing was written");

    let (code, _, stderr) = append(&cluster, &[&args[..], &["--verify"]].concat(), input(62).as_bytes());
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("60 lines were already there; appended 2 "), "{stderr}");
    let (code, _, stderr) = append(&cluster, &["--producer", "new", "--verify"], b"a\n");
    assert_eq!(code, 0, "there is nothing to compare: {stderr}");
}

#[test]
fn continue_appends_after_the_producers_last_record() {
    let cluster = Cluster::start_single();
    for (input, expected) in [
        (&b"a\nb\n"[..], "0 records were already there; appended 2 "),
        (b"c\n", "2 records were already there; appended 1 "),
        (b"", "3 records were already there; nothing appended"),
        (b"a\n", "3 records were already there; appended 1 "),
    ] {
        let (code, _, stderr) = append(&cluster, &["--producer", "p", "--continue"], input);
        assert_eq!(code, 0, "{stderr}");
        assert!(stderr.contains(expected), "{expected} is not in {stderr}");
    }

    assert_log_is(&cluster, b"a\nb\nc\na\n");
    let sequences: Vec<_> =
        tail_json(&cluster).iter().map(|record| record["sequence"].as_u64().unwrap()).collect();
    assert_eq!(sequences, [0, 1, 2, 3]);
    let (code, _, stderr) = append(&cluster, &["--producer", "p", "--verify"], b"a\nb\nc\na\nd\n");
    assert_eq!(code, 0, "the sequence numbers form one stream, regardless of the mode: {stderr}");
}

/// Two `append` processes write the same text as the same producer. The log must have one record per process that
/// succeeded.
#[test]
fn fenced_run_does_not_report_success_for_another_runs_record() {
    let cluster = Cluster::start_single();
    let args = ["append", "--producer", "beat", "--continue"];
    let mut first = cluster.command(&args);
    let mut first = first.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = first.stdin.take().unwrap();
    stdin.write_all(b"start\n").unwrap();
    cluster.wait_for_offset(1);
    assert_eq!(append(&cluster, &args[1..], b"tick\n").0, 0);

    stdin.write_all(b"tick\n").unwrap();
    drop(stdin);
    let output = first.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{stderr}");
    assert!(stderr.contains("another run") && stderr.contains("wrote nothing after line 1"), "{stderr}");
    assert_log_is(&cluster, b"start\ntick\n");
}

#[test]
fn continue_with_an_unknown_outcome_explains_how_to_resolve_it() {
    let mut cluster = Cluster::start();
    assert_eq!(append(&cluster, &["--producer", "p", "--continue"], b"before\n").0, 0);
    let mut child = cluster
        .command(&[
            "--request-timeout",
            "1s",
            "append",
            "--producer",
            "p",
            "--continue",
            "--batch",
            "1",
            "-o",
            "json",
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut acks = BufReader::new(child.stdout.take().unwrap()).lines();
    stdin.write_all(b"first\nsecond\n").unwrap();
    for _ in 0..2 {
        acks.next().unwrap().unwrap();
    }
    cluster.kill_all();
    stdin.write_all(b"third\n").unwrap();
    drop(stdin);
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(4), "{stderr}");
    assert!(stderr.contains("1 record was already there; appended 2 "), "{stderr}");
    assert!(
        stderr.contains("the first 2 lines of this input are written. The outcome of the rest"),
        "{stderr}"
    );
    assert!(
        stderr.contains("`sequor producer show p`")
            && stderr.contains("the first line of this run had sequence number 1"),
        "{stderr}"
    );

    for broker in 0..3 {
        cluster.launch(broker);
    }
    cluster.wait_until_converged();
    let output = String::from_utf8(cluster.run_ok(&["producer", "show", "p"])).unwrap();
    assert!(output.contains("sequence number 2, starting at offset 2, by epoch 2"), "{output}");
    assert_log_is(&cluster, b"before\nfirst\nsecond\n");
}

#[test]
fn conflicting_flags_exit_with_code_2() {
    let cases: [&[&str]; 8] = [
        &["append", "--producer", "p", "--verify", "--continue"],
        &["append", "--producer", "p", "--key-separator", "::"],
        &["append", "--producer", "p", "--key-separator", ""],
        &["append", "--producer", "p", "--key-separator", "\n"],
        &["tail", "-o", "json", "--length-prefixed"],
        &["tail", "-o", "json", "--key-separator", ":"],
        &["tail", "--key-separator", "\n"],
        &["tail", "--key-separator", r"\n"],
    ];
    for args in cases {
        let output = sequor().args(args).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{args:?}: {output:?}");
        assert!(output.stdout.is_empty(), "{args:?}");
    }
}

#[test]
fn each_run_without_a_producer_uses_its_own_session() {
    let cluster = Cluster::start_single();
    for _ in 0..2 {
        let (code, printed, stderr) = append(&cluster, &["-o", "json"], b"a\nb\n");
        assert_eq!(code, 0, "{stderr}");
        assert_eq!(json_lines(&printed)[0]["records"], 2);
        assert!(!stderr.contains("already there"), "an anonymous producer has no earlier records: {stderr}");
        assert!(stderr.contains("anonymous producer #"), "{stderr}");
    }

    assert_eq!(cluster.run_ok(&["tail"]), b"a\nb\na\nb\n");
    let tailed = tail_json(&cluster);
    let producers: Vec<_> = tailed.iter().map(|record| record["producer"].as_str().unwrap()).collect();
    assert_eq!(producers[0], producers[1]);
    assert_ne!(producers[1], producers[2], "the second run is another session");
    assert!(producers[0].starts_with('#'), "an anonymous producer has an id and no name: {producers:?}");
    assert_eq!(
        cluster.run_ok(&["producer", "list", "-o", "json"]),
        b"",
        "anonymous producers are not listed"
    );

    for flag in ["--verify", "--continue"] {
        let (code, _, stderr) = append(&cluster, &[flag], b"a\n");
        assert_eq!(code, 2, "{flag} is about what a producer wrote before: {stderr}");
    }
}

#[test]
fn every_acks_mode_writes_all_records() {
    let cluster = Cluster::start();
    let input: Vec<u8> = (0..5_000).flat_map(|at| format!("line {at}\n").into_bytes()).collect();
    let mut start = 0;
    for acks in ["quorum", "leader", "none"] {
        let args = ["--producer", acks, "--acks", acks, "--batch", "50", "-o", "json"];
        let (code, printed, stderr) = append(&cluster, &args, &input);
        assert_eq!(code, 0, "{stderr}");
        let batches = json_lines(&printed);
        assert_eq!(batches.iter().map(|batch| batch["records"].as_u64().unwrap()).sum::<u64>(), 5_000);

        match acks {
            "quorum" => assert!(batches.iter().all(|batch| batch.get("provisional").is_none())),
            "none" => assert!(batches.iter().all(|batch| batch["first_offset"].is_null())),
            _ => assert!(batches.iter().all(|batch| batch["first_offset"].is_u64())),
        }

        let tailed = tail_raw(&cluster, &start.to_string(), &[]);
        assert!(tailed == input, "with {acks}, {} bytes of {} are there", tailed.len(), input.len());
        start += 5_000;
        let (code, _, stderr) = append(&cluster, &args[..4], &input);
        assert_eq!(code, 0, "{stderr}");
        assert!(stderr.contains("5000 lines were already there"), "{stderr}");
    }
}

#[test]
fn compressed_batches_round_trip_and_match_an_uncompressed_rerun() {
    let cluster = Cluster::start_single();
    let input: Vec<u8> =
        (0..5_000).flat_map(|at| format!("the same again and again {}\n", at % 7).into_bytes()).collect();
    let (code, _, stderr) =
        append(&cluster, &["--producer", "p", "--compress", "lz4", "--batch", "1000"], &input);
    assert_eq!(code, 0, "{stderr}");
    assert!(tail_raw(&cluster, "0", &[]) == input);

    let tailed = cluster.run_ok(&["tail", "--from", "4321", "-n", "2"]);
    let lines: Vec<&[u8]> = input.split_inclusive(|byte| *byte == b'\n').collect();
    assert_eq!(tailed, lines[4321..4323].concat());

    for verify in [&[][..], &["--verify"]] {
        let (code, _, stderr) = append(&cluster, &[&["--producer", "p"], verify].concat(), &input);
        assert_eq!(code, 0, "{stderr}");
        // Without --verify, the number of compared lines depends on how fast the input arrived.
        assert!(stderr.contains("5000 lines were already there"), "{stderr}");
        assert!(stderr.contains("nothing appended"), "{stderr}");
    }
}

#[test]
fn tail_finds_the_newest_records_of_a_producer_anywhere_in_the_log() {
    let cluster = Cluster::start_single();
    let mine = |lines: &[u8]| append(&cluster, &["--producer", "mine", "--key-separator", "="], lines);
    let others: Vec<u8> = (0..12_000).flat_map(|at| format!("{at}\n").into_bytes()).collect();
    assert_eq!(mine(b"a=1\nb=2\na=3\n").0, 0);
    assert_eq!(append(&cluster, &["--producer", "others"], &others).0, 0);
    assert_eq!(mine(b"a=1\nb=2\na=3\nb=4\n").0, 0);

    for (flags, expected) in [
        (&["--producer", "mine", "-n", "1"][..], "4\n"),
        (&["--producer", "mine", "-2"], "3\n4\n"),
        (&["--producer", "mine"], "1\n2\n3\n4\n"),
        (&["--key", "a", "-n", "1"], "3\n"),
        (&["--producer", "mine", "--from", "start", "-n", "1"], "1\n"),
    ] {
        let printed = cluster.run_ok(&[&["tail"], flags].concat());
        assert_eq!(String::from_utf8(printed).unwrap(), expected, "{flags:?}");
    }
}

#[test]
fn trailing_newline_in_the_producer_variable_is_ignored() {
    let cluster = Cluster::start_single();
    let input = cluster.path("input");
    std::fs::write(&input, "once\n").unwrap();
    for name in ["import", "import\r\n"] {
        let mut append = cluster.command(&["append", input.to_str().unwrap()]);
        let output = append.env("SEQUOR_PRODUCER", name).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(tail_json(&cluster).len(), 1);
}

#[test]
fn partial_last_line_is_rejected_from_a_pipe_and_accepted_from_a_file() {
    let cluster = Cluster::start_single();
    let run = |args: &[&str], input: &str| {
        let (code, _, stderr) = append(&cluster, args, input.as_bytes());
        (code, stderr)
    };
    let (code, stderr) = run(&["--producer", "in"], "order 1\nord");
    assert!(code == 1 && stderr.contains("ends within line 2"), "{stderr}");
    assert_eq!(run(&["--producer", "in"], "order 1\norder 2\n").0, 0);
    let (code, stderr) = run(&[], "a\nb");
    assert!(code == 1 && stderr.contains("The first 1 line of this input is written"), "{stderr}");
    let (code, stderr) = run(&[], "alone");
    assert!(code == 0 && stderr.contains("line 1 has no newline"), "{stderr}");

    // A file's last line gets its newline later, and then the file ends in the middle of another line.
    let file = cluster.path("grows");
    let of_file = |text: &str, more: &[&str]| {
        std::fs::write(&file, text).unwrap();
        run(&[&["--producer", "file", file.to_str().unwrap()], more].concat(), "")
    };
    assert_eq!(of_file("one", &[]).0, 0);
    assert_eq!(of_file("one\ntw", &[]).0, 0);
    let (code, stderr) = of_file("one\ntwo\n", &[]);
    assert!(
        code == 3 && stderr.contains("may have been truncated") && stderr.contains("--missing"),
        "{stderr}"
    );
    let (code, stderr) = of_file("one\ntwo\n", &["--missing"]);
    assert!(code == 0 && stderr.contains("has 1 record that this input does not contain"), "{stderr}");
    assert!(
        stderr.contains("1 line was already there; appended 1 "),
        "`tw` is not a line of the input: {stderr}"
    );

    // A skipped oversized line still counts in the reported line numbers.
    let input = format!("x\n{}\ny\nz", "w".repeat(2 << 20));
    let (code, stderr) = run(&["--producer", "live", "--continue", "--skip-too-long"], &input);
    assert!(code == 1 && stderr.contains("line 2 of the input, which starts at byte 2"), "{stderr}");
    assert!(stderr.contains("The first 3 lines of this input are written"), "{stderr}");
    assert_log_is(&cluster, b"order 1\norder 2\na\nalone\none\ntw\ntwo\nx\ny\n");
}

#[test]
fn missing_appends_late_lines_exactly_once() {
    let cluster = Cluster::start_single();
    let plain = ["--producer", "o"];
    let missing = ["--producer", "o", "--missing"];
    assert_eq!(append(&cluster, &plain, b"1\n3\n5\n").0, 0);
    let (code, _, stderr) = append(&cluster, &plain, b"1\n2\n3\n4\n5\n");
    assert!(code == 3 && stderr.contains("add --missing"), "{stderr}");

    let (code, _, stderr) = append(&cluster, &missing, b"1\r\n3\r\n5\r\n");
    assert!(code == 3 && stderr.contains("has written none of the first 3 lines"), "{stderr}");

    // Kill `append` after it has written the first out-of-order line.
    let mut killed = cluster.command(&["append", "-o", "json"]);
    let mut killed = killed.args(missing).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    killed.stdin.as_mut().unwrap().write_all(b"1\n2\n").unwrap();
    BufReader::new(killed.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    killed.kill().unwrap();
    killed.wait().unwrap();
    for _ in 0..2 {
        assert_eq!(append(&cluster, &missing, b"1\n2\n3\n4\n5\n5\n").0, 0);
    }
    assert_log_is(&cluster, b"1\n3\n5\n2\n4\n5\n");

    cluster.run_ok(&["trim", "--before", "2", "--yes"]);
    let (code, _, stderr) = append(&cluster, &missing, b"0\n1\n2\n3\n3.5\n3.7\n4\n5\n5\n");
    assert!(code == 3 && stderr.contains("no longer holds the first 2 records"), "{stderr}");
    let (code, _, stderr) = append(&cluster, &missing, b"1\n2\n3\n4\n5\n5.5\n5\n6\n");
    assert!(code == 0 && stderr.contains("(the newest 4 compared)"), "{stderr}");
    assert_eq!(tail_raw(&cluster, "2", &[]), b"5\n2\n4\n5\n5.5\n6\n");
}
