//! Broker addresses and identities: host names, dual-stack sockets, NAT, address changes, and renewed certificates.

use std::fs;

use sequor_broker::setup::ClusterDir;
use sequor_cli::local_cluster::network_emulator::UdpProxy;
use sequor_client::protocol::BrokerId;

use crate::cluster::{CHECK, Cluster, exit_code_of, free_listen_addresses, sequor, stderr_of, wait_for};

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
    cluster.run_ok(&["access", "grant", "backup", "append producer:*, append log"]);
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

#[test]
fn brokers_behind_nat_are_verified_after_each_restart() {
    let mut cluster = Cluster::create("127.0.0.1");
    // Each proxy knows only one broker, so it gives the datagrams of the others a new source port.
    let _proxies = [0, 1, 2].map(|broker| {
        let public = cluster.address(broker).parse().unwrap();
        let private = cluster.launch_at_free_address(broker).parse().unwrap();
        UdpProxy::start_with_frontends(&[(public, private)], 1).unwrap()
    });

    for broker in 0..3 {
        cluster.wait_until_converged();
        cluster.kill(broker);
        cluster.launch(broker);
    }
    cluster.run_ok(&["kv", "put", "key", "value"]);
    cluster.wait_until_converged();
    // Only a failed verification has this colon. A peer may also abandon a slow handshake.
    for log in (0..3).map(|broker| cluster.log(broker)) {
        assert!(!log.contains("rejected a peer:"), "{log}");
    }
}

#[test]
fn broker_at_a_new_address_is_rejected_until_it_is_moved() {
    let mut cluster = Cluster::start();
    cluster.wait_until_converged();
    cluster.kill(1);
    let address = cluster.launch_at_free_address(1);
    let findings =
        cluster.wait_for_critical_finding(&format!("a process at {address} claims to be broker 2"));
    assert!(findings.contains("`sequor member move 2 HOST:PORT`"), "{findings}");

    cluster.run_ok(&["member", "move", "2", &address]);
    wait_for("a healthy cluster", || cluster.run(CHECK).status.success().then_some(()));
}

#[test]
fn returning_and_new_brokers_find_the_members_that_have_moved() {
    let mut cluster = Cluster::start();
    cluster.run_ok(&["status", "--wait", "30s"]);
    cluster.kill(2);

    // The quorum needs both brokers, so each must keep its connection until it restarts.
    for (broker, id) in [(0, "1"), (1, "2")] {
        let address = free_listen_addresses(1);
        let name = address.replace("127.0.0.1", "localhost");
        cluster.run_ok(&["kv", "put", "key", "before"]);
        cluster.run_ok(&["member", "move", id, &name]);
        cluster.run_ok(&["kv", "put", "key", "after"]);
        cluster.kill(broker);
        cluster.launch_at(broker, &address);
        cluster.run_ok(&["member", "move", id, &name]);
    }

    // Broker 3 knows only the old addresses, and there is no leader without its vote.
    cluster.kill(0);
    cluster.kill(1);
    cluster.launch(1);
    cluster.launch(2);
    cluster.run_ok(&["kv", "put", "key", "with broker 3"]);

    cluster.run_ok(&["member", "transfer", "2"]);
    cluster.run_ok(&["member", "add", cluster.path("made").to_str().unwrap(), &free_listen_addresses(1)]);
    cluster.launch_new_member();
    cluster.run_ok(&["member", "promote", "4"]);
}

/// Runs `member readdress` on the data directory of a broker. Returns the exit code and stderr.
fn readdress(cluster: &Cluster, broker: usize, args: &str) -> (i32, String) {
    let data = cluster.path(&format!("made/broker-{}", broker + 1));
    let output = sequor().args(["member", "readdress"]).arg(data).args(args.split(' ')).output().unwrap();
    (exit_code_of(&output), stderr_of(&output))
}

#[test]
fn all_addresses_are_changed_offline_as_the_log_advises() {
    let mut cluster = Cluster::start();
    cluster.run_ok(&["kv", "put", "key", "kept"]);
    cluster.kill_all();

    // Two brokers swap their addresses.
    let new = [cluster.address(1), cluster.address(0), free_listen_addresses(1)];
    let args = format!("1={} 2={} 3={} --originals-stopped", new[0], new[1], new[2]);
    (0..3).for_each(|broker| cluster.launch_at(broker, &new[broker]));
    cluster.wait_for_log(0, "stop all brokers and run `sequor member readdress`");
    assert_eq!(readdress(&cluster, 0, &args).0, 3, "the broker is running");

    cluster.kill_all();
    // Broker 3 misses the procedure, and learns the addresses from the others.
    (0..2).for_each(|broker| assert_eq!(readdress(&cluster, broker, &args), (0, String::new())));
    let brokers: Vec<_> = (1..).map(BrokerId).zip(new.iter().map(|it| it.parse().unwrap())).collect();
    ClusterDir::open(&cluster.path("made")).unwrap().update_context_brokers(&brokers).unwrap();
    (0..3).for_each(|broker| cluster.launch(broker));
    (0..2).for_each(|broker| cluster.wait_for_log(broker, "the cluster has registered the addresses"));
    cluster.wait_until_converged();
    assert!(cluster.run_ok(&["kv", "get", "key"]).starts_with(b"kept"));

    // The addresses survive a crash, and do not undo a later move.
    cluster.kill_all();
    (0..2).for_each(|broker| cluster.launch(broker));
    let moved = cluster.launch_at_free_address(2);
    cluster.run_ok(&["member", "move", "3", &moved]);
    cluster.wait_until_converged();
    let listed = String::from_utf8(cluster.run_ok(&["member", "list"])).unwrap();
    let addresses: Vec<_> =
        listed.lines().skip(1).map(|line| line.split_whitespace().nth(1).unwrap()).collect();
    assert_eq!(addresses, [&new[0], &new[1], &moved]);
}

#[test]
fn offline_change_needs_a_confirmation_and_one_address_for_each_member() {
    let cluster = Cluster::create("127.0.0.1");
    for (args, reason) in [
        ("1=a:1 2=b:1 3=c:1", "pass --originals-stopped"),
        ("1=a:1 2=b:1 --originals-stopped", "no address for broker 3"),
        ("1=a:1 2=b:1 3=a:1 --originals-stopped", "3=a:1 repeats"),
        ("1=a:1 2=b:1 2=c:1 --originals-stopped", "2=c:1 repeats"),
        ("a:1 --originals-stopped", "write ID=HOST:PORT"),
    ] {
        let (code, message) = readdress(&cluster, 0, args);
        assert!(code == 2 && message.contains(reason), "{args}: {code}, {message}");
    }
    assert!(!cluster.path("made/broker-1/addresses").exists());
}
