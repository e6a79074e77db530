//! Tests of `sequor_client::testing::DevCluster` with the real program.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    net::UdpSocket,
    path::Path,
    process::{Command, Stdio},
};

use sequor_client::{
    Offset, Record,
    testing::{DevCluster, DevClusterError},
};

use crate::cluster::{sequor, wait_for};

const PROGRAM: &str = env!("CARGO_BIN_EXE_sequor");

#[test]
async fn clusters_are_separate_and_leave_nothing_when_dropped() {
    let first = DevCluster::start_program(PROGRAM).unwrap();
    let second = DevCluster::start_program(PROGRAM).unwrap();
    let writer = first.connect().await.unwrap();
    writer.append_once("shop", [Record::new("tea").with_topic("orders")]).await.unwrap();
    assert_eq!(writer.end().await.unwrap().end, Offset(1));

    let address = first.config().brokers[0].address.clone();
    let dir = first.context_path().parent().unwrap().to_owned();
    assert!(UdpSocket::bind(&address).is_err() && dir.is_dir());
    drop(first);
    assert!(!dir.exists());
    UdpSocket::bind(&address).unwrap();
    assert_eq!(second.connect().await.unwrap().end().await.unwrap().end, Offset(0));
}

#[test]
fn temporary_cluster_leaves_nothing_when_its_owner_is_killed() {
    // Like a test process with a `DevCluster`, the owner has the only writing end of the cluster's stdin.
    let mut owner = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let temporary = tempfile::tempdir().unwrap();
    let mut dev = sequor()
        .args(["dev", "--temporary", "--brokers", "1", "--listen", "127.0.0.1:0", "-o", "json"])
        .env("TMPDIR", temporary.path())
        .stdin(owner.stdout.take().unwrap())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    BufReader::new(dev.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let file_count = || fs::read_dir(temporary.path()).unwrap().count();
    assert_eq!(file_count(), 1);

    owner.kill().unwrap();
    owner.wait().unwrap();
    wait_for("dev to exit", || dev.try_wait().unwrap());
    assert!(dev.wait().unwrap().success());
    assert_eq!(file_count(), 0);
}

#[test]
fn missing_or_failing_program_is_named_in_the_error() {
    let missing = DevCluster::start_program("no-such-sequor").unwrap_err();
    assert!(missing.to_string().starts_with("cannot run `no-such-sequor`: install sequor"), "{missing}");

    // The shell fails because it finds no script called `dev`.
    let failed = DevCluster::start_program("sh").unwrap_err();
    let DevClusterError::NotReady { program, stderr } = failed else { panic!("{failed:?}") };
    assert_eq!(program, Path::new("sh"));
    assert!(stderr.contains("dev"), "{stderr}");
}
