//! Monitoring of real brokers: the HTTP endpoints, the exit codes of `sequor check`, and whether the dashboard and the
//! alerts in `docs/monitoring` use metrics that exist.

use std::{
    collections::BTreeSet,
    env, fs,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Instant,
};

use sequor_test_support::find_program;
use serde_json::Value;

use crate::{
    cluster::{CHECK, Cluster, WAIT_TIMEOUT, exit_code_of, sequor, wait_for},
    cron::{self, add_due_schedule, default_schedule},
};

/// Starts a cluster whose brokers serve the monitoring endpoints on free ports.
pub(crate) fn monitored_cluster() -> Cluster {
    launch_monitored(Cluster::create("127.0.0.1"))
}

fn launch_monitored(mut cluster: Cluster) -> Cluster {
    for broker in 0..3 {
        let path = cluster.path(&format!("made/broker-{}.toml", broker + 1));
        let generated = fs::read_to_string(&path).unwrap();
        let with_http = generated.replace("# http = \"127.0.0.1:7480\"", "http = \"127.0.0.1:0\"");
        assert_ne!(generated, with_http, "the generated file shows how to enable the endpoint");
        fs::write(&path, with_http).unwrap();
        cluster.launch(broker);
    }
    cluster
}

/// Returns the monitoring address of a broker, from its log.
pub(crate) fn monitoring_address(cluster: &Cluster, broker: usize) -> SocketAddr {
    let log = cluster.path(&format!("made/broker-{}.log", broker + 1));
    wait_for("the address for monitors", || {
        let log = fs::read_to_string(&log).ok()?;
        let line = log.lines().rfind(|line| line.contains("/metrics"))?;
        serde_json::from_str::<Value>(line).ok()?["address"].as_str()?.parse().ok()
    })
}

/// Sends a raw HTTP request. Returns the status and the body.
fn send(address: SocketAddr, request: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{response:?}"));
    let status = head.lines().next().unwrap().split_once(' ').unwrap().1;
    (status.to_owned(), body.to_owned())
}

pub(crate) fn get(address: SocketAddr, path: &str) -> (String, String) {
    send(address, &format!("GET {path} HTTP/1.1\r\nHost: here\r\n\r\n"))
}

/// Returns the value of a metric without labels.
pub(crate) fn metric_value(metrics: &str, name: &str) -> f64 {
    let line = metrics.lines().find_map(|line| line.strip_prefix(&format!("{name} ")));
    line.unwrap_or_else(|| panic!("no {name} in {metrics}")).parse().unwrap()
}

/// Returns the metric names in a text.
fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("sequor_") || word.starts_with("process_")).collect()
}

fn docs_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs")
}

fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Validates a text or a file with Prometheus's `promtool`.
fn promtool(args: &[&str], input: &str) {
    let Some(program) = find_program("promtool") else { return };
    let mut tool = Command::new(program);
    tool.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = tool.spawn().unwrap();

    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
}

#[test]
fn dashboard_alerts_and_docs_match_the_exported_metrics() {
    let cluster = monitored_cluster();
    cluster.wait_for_leader();
    cluster.wait_until_converged();
    let addresses = [0, 1, 2].map(|broker| monitoring_address(&cluster, broker));
    let pages = || addresses.map(|address| get(address, "/metrics").1);
    let appended = |pages: &[String; 3]| -> f64 {
        pages.iter().map(|page| metric_value(page, "sequor_records_appended_total")).sum()
    };
    let before = appended(&pages());
    let input = cluster.path("lines");
    fs::write(&input, "a\nb\nc\n").unwrap();
    cluster.run_ok(&["consumer", "run", "g", "--producer", "p", "--until-end", "--", "cat"]);
    cluster.run_ok(&["ids", "allocate", "order"]);
    // The leader may change meanwhile. Repeating the append gives the new leader request metrics too.
    let metrics = wait_for("a ready leader whose metrics include the requests and the records", || {
        cluster.run_ok(&["append", "--producer", "p", "--topic", "t", input.to_str().unwrap()]);
        let pages = pages();
        let added = appended(&pages) - before;
        assert!(added <= 3.0, "{added} records");

        let is_leader_page = |page: &String| {
            metric_value(page, "sequor_is_leader") == 1.0
                && metric_value(page, "sequor_ready") == 1.0
                && page.contains("sequor_group_lag_records{group=\"g\",partition=\"\"} 3\n")
                && page.contains("sequor_topic_end_offset{topic=\"t\"} 3\n")
                && page.contains("sequor_group_members{group=\"g\",partition=\"\"} 0\n")
                && page.contains("sequor_request_duration_seconds_bucket{stream=\"requests\",le=\"10\"}")
        };
        pages.into_iter().find(is_leader_page).filter(|_| added == 3.0)
    });
    assert!(metric_value(&metrics, "sequor_disk_free_bytes") > 0.0);
    assert!(metric_value(&metrics, "sequor_disk_sync_duration_seconds_count") > 0.0, "{metrics}");
    assert!(
        metrics.contains("sequor_certificate_expiry_timestamp_seconds{certificate=\"broker\"}"),
        "{metrics}"
    );

    // Workers export the metrics of schedules.
    add_due_schedule(&cluster, "well", &["true"], default_schedule());
    let log = cluster.path("worker");
    let run = ["cron", "run", "--allow-any", "--http", "127.0.0.1:0"];
    let mut worker = cluster.command(&run).stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    wait_for("a success", || {
        output_text(&cluster.run(&["cron", "history", "well"])).contains("  done").then_some(())
    });
    let of_client = "sequor_certificate_expiry_timestamp_seconds{certificate=\"client admin\"}";
    wait_for("the certificate of a connected client", || {
        pages().iter().any(|page| page.contains(of_client)).then_some(())
    });
    let of_worker = cron::metrics(&log);
    promtool(&["check", "metrics"], &of_worker);
    worker.kill().unwrap();
    worker.wait().unwrap();

    promtool(&["check", "metrics"], &metrics);
    let metrics = metrics + &of_worker;
    let reported = metric_names(&metrics);
    for file in ["monitoring/alerts.yml", "monitoring/dashboard.json", "metrics.md"] {
        let text = fs::read_to_string(docs_path().join(file)).unwrap();
        let wanted = metric_names(&text);
        assert!(!wanted.is_empty(), "{file} names no metric");
        let missing: Vec<_> = wanted.difference(&reported).collect();
        assert!(missing.is_empty(), "{file} names metrics that are not exported: {missing:?}");
    }
    let page = fs::read_to_string(docs_path().join("metrics.md")).unwrap();
    let families = metrics.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split(' ').next());
    let unexplained: Vec<_> = families.filter(|name| !metric_names(&page).contains(name)).collect();
    assert!(unexplained.is_empty(), "docs/metrics.md does not explain {unexplained:?}");

    promtool(&["check", "rules", docs_path().join("monitoring/alerts.yml").to_str().unwrap()], "");
    promtool(&["test", "rules", docs_path().join("monitoring/alerts_test.yml").to_str().unwrap()], "");
}

#[test]
fn check_names_the_missing_brokers_and_gives_advice() {
    let mut cluster = monitored_cluster();
    // The log may still be creating its first files, and the leader may change meanwhile.
    let leader = wait_for("a cluster without a finding, and a leader that is ready", || {
        let healthy = cluster.run(CHECK);
        let leader = cluster.wait_for_leader();
        let (status, text) = get(monitoring_address(&cluster, leader), "/readyz");
        let is_healthy = exit_code_of(&healthy) == 0
            && output_text(&healthy)
                == format!(
                    "OK: broker {} is the leader, 3 brokers in total; no backup is recorded\n",
                    leader + 1
                )
            && (&*status, &*text) == ("200 OK", "leader, accepting writes\n");
        is_healthy.then_some(leader)
    });
    let address = monitoring_address(&cluster, leader);
    let one = (leader + 1) % 3;
    let two = (leader + 2) % 3;
    cluster.kill(one);
    let warned = cluster.run(CHECK);
    assert_eq!(exit_code_of(&warned), 1, "{warned:?}");
    let first = format!("WARNING: broker {} is unreachable at 127.0.0.1:", one + 1);
    assert!(
        output_text(&warned).starts_with(&first) && output_text(&warned).contains("`sequor serve`"),
        "{warned:?}"
    );

    cluster.kill(two);
    let lost = wait_for("the cluster to lose its leader", || {
        let lost = cluster.run(&["check", "-o", "json"]);
        (exit_code_of(&lost) == 2).then_some(lost)
    });
    let report: Value = serde_json::from_slice(&lost.stdout).unwrap();
    assert_eq!(report["level"], "critical", "{report}");
    assert!(report["findings"][0]["advice"].as_str().unwrap().contains("start brokers"), "{report}");
    let (status, reason) = wait_for("the last broker not to be ready", || {
        Some(get(address, "/readyz")).filter(|(status, _)| status != "200 OK")
    });
    assert_eq!((&*status, &*reason), ("503 Service Unavailable", "waiting for a quorum of the brokers\n"));
    assert_eq!(get(address, "/livez").0, "200 OK", "a restart would not help");

    cluster.kill(leader);
    let silent = cluster.run(CHECK);
    assert_eq!(exit_code_of(&silent), 2, "{silent:?}");
    assert!(output_text(&silent).starts_with("CRITICAL: none of 3 brokers responds"), "{silent:?}");
}

#[test]
fn check_that_cannot_run_reports_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let check = |args: &[&str]| sequor().current_dir(dir.path()).args(args).output().unwrap();
    let nowhere = check(&["--context", "nowhere.toml", "check"]);
    assert_eq!(exit_code_of(&nowhere), 3, "{nowhere:?}");
    assert!(
        output_text(&nowhere).starts_with(
            "UNKNOWN: the context file nowhere.toml from \
        `--context` or SEQUOR_CONTEXT does not exist"
        ),
        "{nowhere:?}"
    );
    assert_eq!(
        exit_code_of(&check(&["check", "--expiry-days", "soon"])),
        3,
        "a usage error must not look like a cluster that is down"
    );
    assert_eq!(exit_code_of(&check(&["status", "--expiry-days", "soon"])), 2);
    assert_eq!(exit_code_of(&check(&["check", "--help"])), 0);
}

#[test]
fn malformed_and_idle_http_clients_do_not_block_the_broker() {
    let mut cluster = monitored_cluster();
    let address = monitoring_address(&cluster, cluster.wait_for_leader());
    assert_eq!(get(address, "/").0, "404 Not Found");
    assert_eq!(send(address, "POST /metrics HTTP/1.1\r\n\r\n").0, "405 Method Not Allowed");
    assert_eq!(send(address, "HEAD /livez HTTP/1.0\r\n\r\n"), ("200 OK".to_owned(), String::new()));
    assert_eq!(send(address, "hello\r\n\r\n").0, "400 Bad Request");
    let long = format!("GET / HTTP/1.1\r\nX: {}", "x".repeat(8 << 10));
    assert_eq!(send(address, &long).0, "431 Request Header Fields Too Large");

    // Idle connections take all HTTP slots, but the brokers keep serving.
    let silent: Vec<_> = (0..100).map(|_| TcpStream::connect(address).unwrap()).collect();
    let start = Instant::now();
    let input = cluster.path("lines");
    fs::write(&input, "a\n").unwrap();
    cluster.run_ok(&["append", "--producer", "p", input.to_str().unwrap()]);
    drop(silent);
    assert_eq!(get(address, "/livez").0, "200 OK", "after {:?}", start.elapsed());
    cluster.kill_all();
}

#[test]
fn broker_in_vote_recovery_reports_which_peer_it_waits_for() {
    let mut cluster = monitored_cluster();
    cluster.wait_until_converged();
    cluster.kill(0);
    cluster.kill(1);
    fs::remove_file(cluster.path("made/broker-1/vote")).unwrap();

    // Delete the broker's log output, so that only the new address is found in it.
    fs::remove_file(cluster.path("made/broker-1.log")).unwrap();
    cluster.launch(0);
    let address = monitoring_address(&cluster, 0);
    let waits = "recovering its lost vote from the other brokers, and waiting for broker 2\n";
    wait_for("the broker to wait for broker 2", || {
        (get(address, "/readyz") == ("503 Service Unavailable".to_owned(), waits.to_owned())).then_some(())
    });
    assert_eq!(get(address, "/livez").0, "200 OK", "a restart would not help");

    cluster.launch(1);
    cluster.wait_until_converged();
    wait_for("the broker to be ready", || (get(address, "/readyz").0 == "200 OK").then_some(()));
}

#[test]
fn rejected_clients_show_in_check_metrics_and_the_log() {
    let mut cluster = Cluster::create("127.0.0.1");
    for broker in 0..3 {
        let path = cluster.path(&format!("made/broker-{}.toml", broker + 1));
        let generated = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("connections_max = 1\nhttp = '127.0.0.1:0'\n{generated}")).unwrap();
        cluster.launch(broker);
    }

    cluster.wait_for_leader();
    cluster.run_ok(&["certs", "add-client", cluster.path("made").to_str().unwrap(), "shop"]);
    let mut holder = cluster.command(&["tail", "-f"]).spawn().unwrap();
    let check = || output_text(&cluster.run(CHECK));
    wait_for("all connection slots to be in use", || {
        Some(check()).filter(|text| text.starts_with("CRITICAL") && text.contains("; the limit is 1"))
    });

    // Start a client that keeps retrying.
    let mut shop = sequor();
    shop.arg("--context").arg(cluster.path("made/shop.toml")).args(["kv", "get", "key"]);
    let mut shop = shop.stderr(Stdio::null()).spawn().unwrap();
    let rejections = |broker: &usize| {
        let metrics = get(monitoring_address(&cluster, *broker), "/metrics").1;
        metric_value(&metrics, "sequor_clients_rejected_total{reason=\"connections_max\"}")
    };
    let broker = wait_for("several rejections", || (0..3).find(|broker| rejections(broker) >= 3.0));
    for child in [&mut shop, &mut holder] {
        child.kill().unwrap();
        child.wait().unwrap();
    }

    assert!(check().contains("has rejected clients because of its connection limit"), "{}", check());
    let log = fs::read_to_string(cluster.path(&format!("made/broker-{}.log", broker + 1))).unwrap();
    assert_eq!(log.matches("`connections_max` is reached").count(), 1, "{log}");
}

#[test]
fn check_reports_why_peers_reject_a_broker() {
    let mut cluster = Cluster::create("127.0.0.1");
    let data = cluster.path("made/broker-1");
    let first = cluster.path("first");
    assert!(Command::new("cp").arg("-a").args([&data, &first]).status().unwrap().success());

    (0..3).for_each(|broker| cluster.launch(broker));
    let log =
        |cluster: &Cluster, id| fs::read_to_string(cluster.path(&format!("made/broker-{id}.log"))).unwrap();
    let is_connected = |line: &str| line.contains("connected") && line.contains("\"peer\":\"1\"");
    wait_for("both peers to connect to broker 1", || {
        [2, 3].iter().all(|id| log(&cluster, *id).lines().any(is_connected)).then_some(())
    });
    cluster.kill(0);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&first, &data).unwrap();
    cluster.launch(0);

    let text = wait_for("the true reason", || {
        let text = output_text(&cluster.run(CHECK));
        text.starts_with("WARNING: broker 1 is rejected by broker 2 and broker 3\n").then_some(text)
    });
    assert!(text.contains("`sequor member replace DIR 1`") && !text.contains("UDP"), "{text}");
    assert!(log(&cluster, 2).matches("rejected a peer").count() <= 1);
    cluster.run_ok(&["member", "replace", cluster.path("made").to_str().unwrap(), "1"]);
}

/// Needs a build with the injected bugs, as in `.ci/run`: see `tools/scripts/with-bugs.sh`.
#[cfg(sequor_bugs)]
#[test]
fn panics_in_a_request_and_in_a_lease_expiry_stop_no_broker_and_make_check_critical() {
    let mut cluster = Cluster::create("127.0.0.1");
    cluster.inject_bug("OperationPanics");
    let mut cluster = launch_monitored(cluster);
    let (exit, _, text) = cluster.run_with_input(&["kv", "put", "panic/put", "v"], b"");
    assert!(exit == 1 && text.contains("internal error"), "{exit}: {text}");
    cluster.run_ok(&["kv", "put", "panic/delete", "v", "--ttl", "1s"]);
    let report = wait_for("`check` to name the expiry", || {
        Some(cluster.run(CHECK)).filter(|output| output_text(output).contains("LeaseExpiry"))
    });
    assert_eq!(exit_code_of(&report), 2, "{}", output_text(&report));
    assert!(
        output_text(&report).contains("the operation Txn has caused 1 panic"),
        "{}",
        output_text(&report)
    );

    cluster.run_ok(&["kv", "put", "other", "v"]);
    assert_eq!(
        exit_code_of(&cluster.run(&["kv", "get", "panic/put"])),
        3,
        "the failed put has written nothing"
    );
    assert_eq!(cluster.status().len(), 3, "all brokers have survived the panic");
    wait_for("the metric to count both panics", || {
        let count = |broker| {
            metric_value(
                &get(monitoring_address(&cluster, broker), "/metrics").1,
                "sequor_operation_panics_total",
            )
        };
        ((0..3).map(count).sum::<f64>() >= 2.0).then_some(())
    });
    assert!(
        cluster.broker_log_tails().contains(r#""operation":"LeaseExpiry""#),
        "{}",
        cluster.broker_log_tails()
    );

    // A restart resets the panic count, as the advice of `check` says. Without the injected bug, the lease then
    // expires.
    cluster.inject_bug("");
    cluster.restart_all([0, 1, 2]);
    wait_for("the lease to end", || {
        (exit_code_of(&cluster.run(&["kv", "get", "panic/delete"])) == 3).then_some(())
    });
    assert!(!output_text(&cluster.run(CHECK)).contains("panic"));
}

#[cfg(sequor_bugs)]
#[test]
fn leader_reports_a_follower_that_applies_an_entry_differently() {
    let mut cluster = launch_monitored(Cluster::create("127.0.0.1"));
    let follower = (cluster.wait_for_leader() + 1) % 3;
    cluster.kill(follower);
    cluster.run_ok(&["topic", "create", "orders"]);
    cluster.run_ok(&["topic", "alter", "orders", "--retention", "forever"]);
    cluster.inject_bug("RetentionChangeIgnored");
    cluster.launch(follower);

    let report = wait_for("`check` to report the difference", || {
        Some(cluster.run(CHECK)).filter(|output| output_text(output).contains("differ after entry"))
    });
    assert_eq!(exit_code_of(&report), 2, "{}", output_text(&report));
    wait_for("the metric", || {
        let metrics = |broker| get(monitoring_address(&cluster, broker), "/metrics").1;
        let mut others = (0..3).filter(|broker| *broker != follower);
        others.any(|broker| metric_value(&metrics(broker), "sequor_diverged_followers") == 1.0).then_some(())
    });
    cluster.run_ok(&["kv", "put", "the cluster", "keeps serving"]);
}
