//! The gateway that `sequor dev` starts alongside its cluster.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Output,
    thread::sleep,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_cli_common::free_ports::reserve_free_addresses;

/// Runs `sequor dev` in the directory `here`, with its gateway at the given address.
pub(crate) fn run_dev(here: &Path, gateway: SocketAddr, args: &[&str]) -> Output {
    let mut dev = crate::cluster::sequor();
    dev.current_dir(here).env("SEQUOR_GATEWAY_LISTEN", gateway.to_string()).arg("dev").args(args);
    dev.output().unwrap()
}

/// Finds the gateway process of the cluster in the directory `here`.
fn gateway_pid(here: &Path) -> Option<Pid> {
    fs::read_dir("/proc").unwrap().flatten().find_map(|entry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let is_gateway = line.split('\0').nth(1)? == "gateway" && line.contains(here.to_str()?);
        Pid::from_raw(entry.file_name().to_str()?.parse().ok()?).filter(|_| is_gateway)
    })
}

#[test]
fn dev_prints_the_gateway_url_and_restarts_a_killed_gateway() {
    let here = tempfile::tempdir().unwrap();
    let addresses = reserve_free_addresses(2).unwrap();
    let here = here.path();
    let listen = addresses[0].to_string();
    let gateway = addresses[1];
    let started = run_dev(here, gateway, &["--detach", "--brokers", "1", "--listen", &listen]);
    let first = gateway_pid(here).inspect(|first| kill_process(*first, Signal::KILL).unwrap());
    let is_back =
        || gateway_pid(here).is_some_and(|now| Some(now) != first) && TcpStream::connect(gateway).is_ok();
    let started_at = Instant::now();
    while !is_back() && started_at.elapsed() < Duration::from_secs(30) {
        sleep(Duration::from_millis(20));
    }

    let was_back = is_back();
    assert!(run_dev(here, gateway, &["--stop"]).status.success());
    assert!(
        String::from_utf8_lossy(&started.stderr).contains(&format!("http://{gateway}/v1/log/")),
        "{started:?}"
    );
    assert!(first.is_some() && was_back);
}

#[test]
fn gateway_with_port_0_listens_at_the_reported_addresses() {
    let here = tempfile::tempdir().unwrap();
    let any_port = "127.0.0.1:0";
    let mut dev = crate::cluster::sequor();
    dev.current_dir(here.path()).env("SEQUOR_GATEWAY_LISTEN", any_port).env("SEQUOR_KAFKA_LISTEN", any_port);
    let started =
        dev.args(["dev", "--detach", "--brokers", "1", "--listen", any_port, "-o", "json"]).output().unwrap();
    let ready: serde_json::Value = serde_json::from_slice(&started.stdout).unwrap();
    let listens = ["gateway", "kafka"].map(|name| {
        ready[name].as_str().is_some_and(|url| TcpStream::connect(url.trim_start_matches("http://")).is_ok())
    });

    assert!(run_dev(here.path(), any_port.parse().unwrap(), &["--stop"]).status.success());
    assert_eq!(listens, [true; 2], "{ready}");
}
