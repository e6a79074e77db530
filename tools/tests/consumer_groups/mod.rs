//! `sequor consumer`: the handlers and functions that its tests share.

mod crashes;
mod delivery;
mod failures;
mod partitions;
mod trims;

use std::fs;

use sequor_test_support::python;
use serde_json::Value;

use crate::cluster::Cluster;

/// A handler that doubles numbers. Records that arrive together are acknowledged together.
const DOUBLE: &str = "
import json, os
rest = b''
while data := os.read(0, 1 << 16):
    *lines, rest = (rest + data).split(b'\\n')
    records = [json.loads(line) for line in lines]
    if records:
        results = [str(2 * int(record['value'])) for record in records]
        print(json.dumps({'ack': records[-1]['offset'], 'results': results}), flush=True)
";

/// A handler that appends its own name to each value, and fails or hangs if the value asks for it.
const HANDLER: &str = "
import json, os, signal, sys, time
for line in sys.stdin:
    record = json.loads(line)
    value = record['value']
    if 'bad' in value and not os.path.exists('fixed'):
        open('failed', 'a').write(value + '\\n')
        sys.exit('cannot read ' + value)
    if 'unlucky' in value and not os.path.exists('killed'):
        open('killed', 'w')
        os.kill(os.getpid(), signal.SIGKILL)
    if 'slow' in value and not os.path.exists('fixed'):
        time.sleep(600)
    print(json.dumps({'ack': record['offset'], 'results': [value + '>' + sys.argv[1]]}), flush=True)
";

/// Runs a group with the handler `HANDLER` in the cluster's directory. Returns its exit code and stderr.
fn run_handler(cluster: &Cluster, group: &str, flags: &[&str]) -> (i32, String) {
    let command = ["--until-end", "--", python(), "-c", HANDLER, group];
    let mut command = cluster.command(&[&["consumer", "run", group], flags, &command].concat());
    let output = command.current_dir(cluster.path("")).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

/// Returns the JSON objects that a command prints.
fn run_json(cluster: &Cluster, args: &[&str]) -> Vec<Value> {
    let printed = String::from_utf8(cluster.run_ok(&[args, &["-o", "json"]].concat())).unwrap();
    printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the values of the records that match the `tail` flags in `filter`.
fn record_values(cluster: &Cluster, filter: &[&str]) -> Vec<String> {
    let all = cluster.run(&[&["tail", "--from", "start"], filter].concat());
    // Code 3 means that the group has not started yet, so there is no producer with this name.
    assert!(matches!(all.status.code(), Some(0 | 3)), "{all:?}");
    String::from_utf8(all.stdout).unwrap().lines().map(str::to_owned).collect()
}

/// Returns the committed offset of the first group, or 0 if the cluster does not respond.
fn committed_offset(cluster: &Cluster) -> u64 {
    let listed = cluster.run(&["consumer", "list", "-o", "json"]);
    let groups = String::from_utf8(listed.stdout).unwrap();
    let group = groups.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    group.filter_map(|group| group["position"].as_u64()).next().unwrap_or_default()
}

/// Appends lines after the producer's existing records.
fn append(cluster: &Cluster, producer: &str, lines: &str) {
    let input = cluster.path("input");
    fs::write(&input, lines).unwrap();
    cluster.run_ok(&[
        "append",
        "--producer",
        producer,
        "--continue",
        "--key-separator",
        "\t",
        input.to_str().unwrap(),
    ]);
}

/// Returns the findings of `check` about consumer groups.
fn findings(cluster: &Cluster, flags: &[&str]) -> Vec<String> {
    let report = cluster.run(&[&["check", "-o", "json"], flags].concat());
    let report: Value = serde_json::from_slice(&report.stdout).unwrap();
    let all = report["findings"].as_array().unwrap().iter();
    all.filter_map(|it| Some(it["message"].as_str()?.strip_prefix("the consumer group ")?.to_owned()))
        .collect()
}
