//! `sequor trim` against brokers with real disks: the disk space is freed before the command exits.

use std::fs;

use crate::cluster::Cluster;

/// Returns the total size of a broker's segments, in bytes.
fn log_bytes(cluster: &Cluster, broker: usize) -> u64 {
    let files = fs::read_dir(cluster.path(&format!("made/broker-{broker}"))).unwrap().map(Result::unwrap);
    let segments = files.filter(|file| file.file_name().to_string_lossy().starts_with("segment-"));
    segments.map(|file| file.metadata().unwrap().len()).sum()
}

#[test]
fn disk_space_is_free_when_the_command_exits() {
    let cluster = Cluster::start();
    let input = cluster.path("input");
    let line = "x".repeat(499_999) + "\n";
    fs::write(&input, line.repeat(80)).unwrap();
    cluster.run_ok(&["append", "--producer", "p", input.to_str().unwrap()]);
    cluster.wait_until_converged();
    let before = [1, 2, 3].map(|broker| log_bytes(&cluster, broker));

    // A group that has processed nothing blocks the trim, and is named in the message.
    let group = ["consumer", "run", "slow", "--until-end", "--", "false"];
    assert!(!cluster.run(&group).status.success());
    let held = cluster.run(&["trim", "--before", "80", "--keep-unread"]);
    let stderr = String::from_utf8(held.stderr).unwrap();
    assert_eq!(held.stdout, b"0\n");
    assert!(
        stderr.contains("for the consumer group slow") && stderr.contains("consumer delete slow"),
        "{stderr}"
    );

    let rejected = cluster.run(&["trim", "--before", "80"]);
    let stderr = String::from_utf8(rejected.stderr).unwrap();
    assert_eq!((rejected.status.code(), rejected.stdout), (Some(3), vec![]), "{stderr}");
    assert!(stderr.contains("group slow has not processed 80 records, starting at offset 0"), "{stderr}");

    let trimmed = cluster.run(&["trim", "--before", "80", "--yes"]);
    let stderr = String::from_utf8(trimmed.stderr).unwrap();
    assert_eq!(trimmed.stdout, b"80\n", "{stderr}");
    for broker in [1, 2, 3] {
        let freed = before[broker - 1] - log_bytes(&cluster, broker);
        assert!(freed >= 24 << 20, "broker {broker} has freed {freed} bytes");
        assert!(stderr.contains(&format!("broker {broker} has freed ")), "{stderr}");
    }

    // An input that differs from the trimmed one is still detected.
    fs::write(&input, line.repeat(79) + "other\n").unwrap();
    let other = cluster.run(&["append", "--producer", "p", input.to_str().unwrap()]);
    let stderr = String::from_utf8(other.stderr).unwrap();
    assert_eq!(other.status.code(), Some(3), "{stderr}");
    assert!(stderr.contains("it differs from what producer \"p\" wrote"), "{stderr}");
}
