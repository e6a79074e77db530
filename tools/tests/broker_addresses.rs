//! Broker addresses and identities: host names, dual-stack sockets, and renewed certificates.

use std::fs;

use crate::cluster::{Cluster, sequor, wait_for};

/// Appends `line` with this context, using it as the producer name too, and asserts success.
fn assert_served(cluster: &Cluster, context: &str, line: &str) {
    let file = cluster.path("line");
    fs::write(&file, format!("{line}\n")).unwrap();
    let mut command = sequor();
    command.arg("--context").arg(cluster.path(context)).args(["append", "--producer", line]).arg(&file);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}\n{}", cluster.broker_log_tails());
}

/// Changes one line of a broker's configuration.
fn edit_config(cluster: &Cluster, broker: usize, from: &str, to: &str) {
    let path = cluster.path(&format!("made/broker-{}.toml", broker + 1));
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains(from), "{text}");
    fs::write(path, text.replacen(from, to, 1)).unwrap();
}

#[test]
fn dual_stack_brokers_with_host_names_serve_during_certificate_renewal() {
    if std::net::UdpSocket::bind("[::]:0").is_err() {
        sequor_test_support::skip("this machine has no IPv6");
    }

    let mut cluster = Cluster::create("localhost");
    for broker in 0..3 {
        edit_config(&cluster, broker, "listen = \"127.0.0.1:", "listen = \"[::]:");
        cluster.launch(broker);
    }
    assert_served(&cluster, "made/context.toml", "before");

    let certs = |args: &[&str]| {
        let output = sequor().arg("certs").arg(args[0]).arg(cluster.path("made")).args(&args[1..]).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let own = |name: &str| fs::read(cluster.path(&format!("made/{name}"))).unwrap();
    let files = ["broker-1.pem", "broker-1.key", "broker-3.pem", "client.pem", "client.key"];
    let old = files.map(own);
    assert!(certs(&["add-client", "backup"]).contains("backup.toml"));
    assert!(certs(&["renew"]).contains("broker-1, broker-2, broker-3, client, backup\n"));
    assert!(files.map(own).iter().zip(&old).all(|(new, old)| new != old));
    cluster.run_ok(&["access", "grant", "backup", "append producer:*"]);
    assert_served(&cluster, "made/backup.toml", "another client, old brokers");

    for broker in 0..3 {
        cluster.wait_until_converged();
        cluster.kill(broker);
        cluster.launch(broker);
        assert_served(&cluster, "made/context.toml", &format!("broker {} is renewed", broker + 1));
    }
    cluster.wait_until_converged();
}

#[test]
fn broker_warns_if_it_does_not_listen_on_its_advertised_address() {
    let mut cluster = Cluster::create("127.0.0.1");
    edit_config(&cluster, 2, "listen = \"127.0.0.1:", "listen = \"127.0.0.2:");
    cluster.launch(2);
    wait_for("the broker to warn about its address", || {
        cluster.broker_log_tails().contains("differs from the address that it listens on").then_some(())
    });
}
