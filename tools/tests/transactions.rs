//! `append --atomic`, `transaction list` and `transaction abort`, and how `check` and the metrics show transactions.

use std::{
    fs,
    io::Write as _,
    process::{Child, Stdio},
};

use rustix::process::Signal;
use sequor_client::{
    Client, Config, Offset, Op, Record, StagedAction, Transaction, TransactionOwner, protocol::TrimRequest,
};
use serde_json::{Value, json};

use crate::{
    cluster::{CHECK, Cluster, exit_code_of, send_signal, sequor, shell_exit_code, stderr_of, wait_for},
    monitoring::{get, metric_value, monitored_cluster, monitoring_address},
};

const ATOMIC: &[&str] = &["append", "--atomic", "--topic", "orders"];

/// Returns 3,000 lines, which are too large for one request.
fn large_input() -> Vec<u8> {
    (0..3000).flat_map(|number| format!("{number:0999}\n").into_bytes()).collect()
}

fn append_file(cluster: &Cluster, flags: &[&str], input: &[u8]) -> (i32, String, String) {
    let path = cluster.path("input");
    fs::write(&path, input).unwrap();
    cluster.run_with_input(&[ATOMIC, flags, &[path.to_str().unwrap()]].concat(), b"")
}

fn read_log(cluster: &Cluster) -> Vec<u8> {
    cluster.run_ok(&["tail", "--from", "0"])
}

fn list(cluster: &Cluster) -> Vec<Value> {
    let lines = cluster.run_ok(&["transaction", "list", "-o", "json"]);
    serde_json::Deserializer::from_slice(&lines).into_iter().map(Result::unwrap).collect()
}

/// Starts an atomic append whose input stays open, and waits until it has staged a batch.
fn start_staging(cluster: &Cluster, flags: &[&str]) -> Child {
    wait_for("earlier transactions to end", || list(cluster).is_empty().then_some(()));
    let mut command = cluster.command(&[ATOMIC, flags].concat());
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.as_mut().unwrap().write_all(&large_input()).unwrap();
    wait_for("the transaction", || list(cluster).pop());
    child
}

/// Ends the input, and asserts that the command reports a definite failure.
fn assert_writes_nothing(child: Child, code: i32, reason: &str) {
    let output = child.wait_with_output().unwrap();
    let stderr = stderr_of(&output);
    assert_eq!(shell_exit_code(output.status), Some(code), "{stderr}");
    assert!(stderr.contains("nothing was written") && stderr.contains(reason), "{stderr}");
}

#[test]
fn atomic_append_with_an_expected_offset_writes_a_large_file_once() {
    let mut cluster = Cluster::start();
    let input = large_input();
    let (_, json, stderr) = cluster.run_with_input(&["append", "--atomic", "-o", "json"], b"first\n");
    assert!(json.starts_with(r#"{"first_offset":0,"last_offset":0,"records":1,"#), "{json}{stderr}");

    let (code, json, stderr) = append_file(&cluster, &["--expect-offset", "0", "-o", "json"], &input);
    assert!(code == 0 && stderr.contains("3000 lines in one transaction, offsets 0 to 2999"), "{stderr}");
    assert!(json.starts_with(r#"{"first_offset":0,"last_offset":2999,"log_offset":1,"records":3000,"#));
    let (code, _, stderr) = append_file(&cluster, &["--expect-offset", "0"], &input);
    assert!(code == 3 && stderr.contains("offset 3000, not 0"), "{stderr}");

    let (code, _, stderr) = append_file(&cluster, &[], b"");
    assert!(code == 0 && stderr.contains("the input is empty"), "{stderr}");
    let (code, _, stderr) = append_file(&cluster, &["--compress", "zstd"], b"last\n");
    assert!(code == 0 && stderr.contains("log offset 3001"), "{stderr}");
    assert!(read_log(&cluster) == [b"first\n", &input[..], b"last\n"].concat());

    // `wal verify` must count the offsets of a commit between two plain batches.
    for command in [&["append"], ATOMIC, &["append"]] {
        assert_eq!(cluster.run_with_input(command, b"more\n").0, 0);
    }
    cluster.wait_until_converged();
    cluster.kill_all();
    let data = cluster.path("made/broker-1");
    cluster.run_ok(&["wal", "verify", data.to_str().unwrap()]);
    let dump = cluster.run_ok(&["wal", "dump", "--values", data.to_str().unwrap()]);
    let staged_count = String::from_utf8(dump).unwrap().matches("record offset=staged").count();
    assert_eq!(staged_count, 3003, "the rerun stages nothing");
}

#[test]
fn atomic_append_outlasts_its_leader_and_delays_no_other_writer() {
    let mut cluster = Cluster::start();
    let child = start_staging(&cluster, &[]);
    assert_eq!(cluster.run_with_input(&["append", "--topic", "orders"], b"plain\n").0, 0);
    assert_eq!(read_log(&cluster), b"plain\n");

    cluster.kill(cluster.wait_for_leader());
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", stderr_of(&output));
    assert!(read_log(&cluster) == [b"plain\n", &large_input()[..]].concat());
}

#[test]
fn restore_names_the_open_transaction_that_it_drops() {
    let cluster = Cluster::start();
    let child = start_staging(&cluster, &[]);
    let [backup, restored] = ["backup", "restored"].map(|name| cluster.path(name).display().to_string());
    cluster.wait_until_converged();
    cluster.run_ok(&["backup", &backup]);
    let dropped = format!("the open transaction {}, with", list(&cluster)[0]["id"]);

    let (code, stdout, stderr) =
        cluster.run_with_input(&["restore", &backup, &restored, "--brokers", "1"], b"");
    let printed = stdout + &stderr;
    assert!(code == 0 && printed.contains(&dropped), "{printed}");
    assert!(child.wait_with_output().unwrap().status.success());
}

#[test]
fn failed_atomic_append_writes_nothing() {
    let cluster = Cluster::start_single();
    // The input ends together with the signal, as it does after Ctrl-C in a pipeline.
    let interrupted = start_staging(&cluster, &[]);
    send_signal(&interrupted, Signal::INT);
    assert_writes_nothing(interrupted, 130, "SIGINT");

    let mut truncated = start_staging(&cluster, &[]);
    truncated.stdin.as_mut().unwrap().write_all(b"half a line").unwrap();
    assert_writes_nothing(truncated, 1, "ends within line 3001");

    let overtaken = start_staging(&cluster, &["--expect-offset", "0"]);
    assert_eq!(cluster.run_with_input(&["append", "--topic", "orders"], b"plain\n").0, 0);
    assert_writes_nothing(overtaken, 3, "offset 1, not 0");

    let (code, _, stderr) = append_file(&cluster, &[], &[large_input(), vec![b'x'; 2 << 20]].concat());
    assert!(code == 1 && stderr.contains("line 3001 of the input"), "{stderr}");
    let (code, _, stderr) = append_file(&cluster, &["--transaction-timeout", "3h"], b"a\n");
    assert!(code == 2 && stderr.contains("must be between"), "{stderr}");
    assert_eq!(read_log(&cluster), b"plain\n");
}

#[test]
fn atomic_append_rejects_the_flags_of_other_modes() {
    for flags in ["--producer p", "--producer p --continue", "--missing", "--acks leader", "--batch 5"] {
        let output = sequor().args(ATOMIC).args(flags.split(' ')).output().unwrap();
        assert!(
            exit_code_of(&output) == 2 && stderr_of(&output).contains("cannot be used with"),
            "{output:?}"
        );
    }
}

#[test]
fn operator_finds_and_aborts_an_old_transaction() {
    let cluster = monitored_cluster();
    let child = start_staging(&cluster, &["--transaction-timeout", "20min"]);
    let listed = list(&cluster).remove(0);
    assert_eq!(listed["topics"], json!(["orders"]));
    assert_eq!(listed["timeout_ms"], 1_200_000);

    let address = monitoring_address(&cluster, 0);
    let metric =
        |name| metric_value(&get(address, "/metrics").1, &format!("sequor_transactions_{name}")) as u64;
    cluster.wait_until_converged();
    wait_for("the transaction to age", || (metric("oldest_age_seconds") >= 2).then_some(()));
    assert_eq!(metric("open"), 1);
    assert!(metric("staged_bytes") >= listed["bytes"].as_u64().unwrap());

    let id = listed["id"].to_string();
    let is_reported = |flags: &[&str]| {
        let report = cluster.run_with_input(&[CHECK, flags].concat(), b"").1;
        report.contains(&format!("WARNING transaction {id} (owner: producer #"))
    };
    assert!(!is_reported(&[]));
    assert!(is_reported(&["--transaction-age", "1s"]));

    cluster.run_ok(&["transaction", "abort", &id]);
    assert_eq!(list(&cluster)[0]["state"], "aborted");
    assert!(!is_reported(&["--transaction-age", "1s"]));
    wait_for("the metrics to show the abort", || (metric("open") == 0).then_some(()));

    assert_writes_nothing(child, 1, "aborted by an operator");
    wait_for("the transaction to end", || list(&cluster).is_empty().then_some(()));
    assert_eq!(exit_code_of(&cluster.run(&["transaction", "abort", &id])), 3);
    assert_eq!(read_log(&cluster), b"");
}

#[test]
async fn list_shows_keys_as_owners_and_expired_transactions() {
    let cluster = Cluster::start_single();
    let client = Client::connect(&Config::load(cluster.path("made/context.toml")).unwrap()).await.unwrap();
    // A failed transaction stays only while its key exists.
    client.kv().put("a\x1bb", "").await.unwrap();
    for (key, timeout_ms) in [("a\x1bb", 1), ("\0shop\0import\0orders\0", 3_600_000)] {
        let open = Op::Staged(TransactionOwner::Key(key.into()), StagedAction::Open { timeout_ms });
        client.kv().transact(Transaction::new().then(open)).await.unwrap();
    }

    wait_for("the expiry", || (list(&cluster)[0]["state"] == "expired").then_some(()));
    assert_eq!(list(&cluster)[0]["owner"], "key a\x1bb");
    let table = String::from_utf8(cluster.run_ok(&["transaction", "list"])).unwrap();
    assert!(table.contains("shop orders") && table.contains("key a") && !table.contains('\x1b'), "{table}");
}

#[test]
async fn producer_commands_report_no_staged_record_as_written() {
    let cluster = Cluster::start_single();
    let client = Client::connect(&Config::load(cluster.path("made/context.toml")).unwrap()).await.unwrap();
    let producer = client.producer("p").open().await.unwrap();
    let mut transaction = producer.begin().await.unwrap();
    transaction.append(Record::new("a")).await.unwrap();
    transaction.flush().await.unwrap();

    let run = |command: &str| cluster.run_with_input(&Vec::from_iter(command.split(' ')), b"");
    let assert_reported_as = |outcome: &str| {
        assert!(run("producer resolve p 0").1.starts_with(outcome));
        let shown = run("producer show p").1;
        assert!(shown.contains(outcome) && !shown.contains("written"), "{shown}");
        let shown: Value = serde_json::from_str(&run("producer show p -o json").1).unwrap();
        assert_eq!(
            (&shown["batches"][0]["outcome"], &shown["batches"][0]["offset"]),
            (&json!(outcome), &Value::Null)
        );
    };
    assert_reported_as("staged");

    let (code, _, error) = run("producer resolve p 0 --abort --yes");
    assert_eq!(code, 3, "{error}");
    let advice = error.split('`').nth(1).unwrap();
    assert_eq!(run(advice.strip_prefix("sequor ").unwrap()).0, 0);
    assert_reported_as("aborted");
}

#[test]
async fn append_of_missing_lines_takes_no_staged_record_for_a_trimmed_one() {
    let cluster = Cluster::start_single();
    let client = Client::connect(&Config::load(cluster.path("made/context.toml")).unwrap()).await.unwrap();
    let append_missing = |name| cluster.run_with_input(&["append", "--producer", name, "--missing"], b"a\n");
    let producer = client.producer("p").open().await.unwrap();
    let mut transaction = producer.begin().await.unwrap();
    transaction.append(Record::new("a")).await.unwrap();
    transaction.flush().await.unwrap();
    let (code, _, error) = append_missing("p");
    assert_eq!((code, read_log(&cluster)), (0, b"a\n".to_vec()), "{error}");

    // These are more aborted ranges than the brokers list.
    let producer = client.producer("q").open().await.unwrap();
    for _ in 0..257 {
        let mut transaction = producer.begin().await.unwrap();
        transaction.append(Record::new("a")).await.unwrap();
        transaction.flush().await.unwrap();
        transaction.abort().await.unwrap();
    }
    client.call(TrimRequest { before: Offset(1), reclaim_now: false }).await.unwrap();
    let (code, _, error) = append_missing("q");
    assert_eq!((code, client.end().await.unwrap().end), (0, Offset(2)), "{error}");

    client.call(TrimRequest { before: Offset(2), reclaim_now: false }).await.unwrap();
    let (code, _, error) = append_missing("q");
    assert!(code == 3 && error.contains("were trimmed"), "{error}");
}
