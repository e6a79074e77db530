//! Tests `sequor restore --etcd` against a real etcd. `etcdctl` queries both etcd and the gateway over gRPC.

use std::{
    fs,
    io::Write as _,
    process::{Child, Command, Output, Stdio},
};

use sequor_cli_common::free_ports::reserve_free_addresses;
use sequor_test_support::require_program;
use serde_json::Value;

/// A child process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ignored = self.0.kill();
        let _ignored = self.0.wait();
    }
}

fn etcdctl(endpoint: &str, command_line: &str, input: &[u8]) -> Output {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--endpoints", endpoint, "--command-timeout", "60s"]);
    command.args(command_line.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

fn etcdctl_json(endpoint: &str, command_line: &str) -> Value {
    let output = etcdctl(endpoint, &format!("-w json {command_line}"), b"");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{command_line}: {output:?}"))
}

#[test]
fn restore_preserves_revisions_and_leases_and_reports_oversized_keys() {
    require_program("etcd");
    require_program("etcdctl");
    let here = tempfile::tempdir().unwrap();
    let addresses = reserve_free_addresses(4).unwrap();
    let [old, peer, broker, new] = [0, 1, 2, 3].map(|at| addresses[at].to_string());
    let urls = format!(
        "--listen-client-urls http://{old} --advertise-client-urls http://{old} --listen-peer-urls http://{peer} \
         --initial-advertise-peer-urls http://{peer} --initial-cluster default=http://{peer}"
    );
    let _etcd = Server(
        Command::new("etcd").current_dir(&here).args(urls.split(' ')).stderr(Stdio::null()).spawn().unwrap(),
    );
    let sequor = |command_line: &str| {
        let mut command = crate::cluster::sequor();
        command.current_dir(&here).env("SEQUOR_GATEWAY_LISTEN", &new).args(command_line.split(' '));
        command
    };
    let restore = || {
        let saved = etcdctl(&old, &format!("snapshot save {}", here.path().join("db").display()), b"");
        assert!(saved.status.success(), "{saved:?}");
        sequor(&format!("restore --etcd db new --brokers 1 --listen {broker}")).output().unwrap()
    };

    let lease = etcdctl_json(&old, "lease grant 600")["ID"].as_u64().unwrap();
    let many: String = (1..=100).map(|at| format!("put many/{at} {}\n", "x".repeat(at * 100))).collect();
    assert!(etcdctl(&old, "txn", format!("\n{many}\n\n").as_bytes()).status.success());
    for command_line in
        ["put a 1", "put a 2", "put gone 1", &format!("put leased 1 --lease {lease:x}"), "del gone"]
    {
        etcdctl_json(&old, command_line);
    }
    for (key, bytes) in [("long", 900_000), ("too-long", 1_200_000)] {
        assert!(etcdctl(&old, &format!("put {key}"), &vec![b'x'; bytes]).status.success());
    }
    let rejected = restore();
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("such as too-long"), "{rejected:?}");
    assert!(!rejected.status.success() && !here.path().join("new").exists());

    let newest = etcdctl_json(&old, "del too-long")["header"]["revision"].as_u64().unwrap();
    etcdctl(&old, &format!("compact --physical {newest}"), b"");
    let restored = restore();
    assert!(
        restored.stdout.starts_with(format!("103 keys and 1 lease, at revision {newest}\n").as_bytes()),
        "{restored:?}"
    );
    let _dev = Server(sequor("dev --data new").stdout(Stdio::null()).spawn().unwrap());
    let before = etcdctl_json(&old, "get --from-key a");
    let after = etcdctl_json(&new, "get --from-key a");
    assert!(before["kvs"] == after["kvs"] && after["count"] == 103);
    assert!(etcdctl_json(&new, "put a 3")["header"]["revision"].as_u64().unwrap() > newest);
    etcdctl_json(&new, &format!("lease revoke {lease:x}"));
    assert!(etcdctl_json(&new, "get leased")["kvs"].is_null());

    let whole = fs::read(here.path().join("db")).unwrap();
    fs::write(here.path().join("db"), &whole[..whole.len() - 4096]).unwrap();
    let rejected = sequor("restore --etcd db other").output().unwrap();
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("corrupt or truncated"), "{rejected:?}");
}
