//! Tests how `sequor-lab null-log` shuts down.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::process_helpers::lab_command;

/// Timeout for an expected event.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn null_log_removes_its_data_on_sigterm() {
    let data = tempfile::tempdir().unwrap();
    let mut null = lab_command()
        .args([
            "null-log",
            "run",
            "--point",
            "1x1",
            "--seconds",
            "600",
            "--segment-bytes",
            "1048576",
            "--data",
        ])
        .arg(data.path())
        .spawn()
        .unwrap();

    let start = Instant::now();
    // The leader's directory is created last, so once it exists all nodes are running or about to start.
    while fs::read_dir(data.path()).unwrap().all(|entry| !entry.unwrap().path().join("node-0").exists()) {
        assert!(start.elapsed() < TIMEOUT, "the null log did not start");
        thread::sleep(Duration::from_millis(10));
    }

    kill_process(Pid::from_child(&null), Signal::TERM).unwrap();
    assert_eq!(null.wait().unwrap().code(), Some(143));
    assert_eq!(fs::read_dir(data.path()).unwrap().count(), 0, "the run left data behind");
}
