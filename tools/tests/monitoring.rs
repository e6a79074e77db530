//! What monitors see of real brokers: the answers by HTTP, the exit codes of `sequor check`, and whether the dashboard
//! and the alerts in `docs/monitoring` name what is really told.

use std::{
    collections::BTreeSet,
    env, fs,
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Instant,
};

use sequor_client::{
    Client, Config, Transaction,
    protocol::{Captured, Revision},
};
use sequor_jobs::Capture;
use serde_json::Value;

use crate::{
    cluster::{Cluster, DEADLINE, code, sequor, wait_for},
    cron::{self, due_now, rules},
};

/// A cluster whose brokers answer monitors at free ports.
fn watched() -> Cluster {
    launch_watched(Cluster::make("127.0.0.1"))
}

fn launch_watched(mut cluster: Cluster) -> Cluster {
    for broker in 0..3 {
        let path = cluster.path(&format!("made/broker-{}.toml", broker + 1));
        let made = fs::read_to_string(&path).unwrap();
        let watched = made.replace("# http = \"127.0.0.1:7480\"", "http = \"127.0.0.1:0\"");
        assert_ne!(made, watched, "the file shows how it is switched on");
        fs::write(&path, watched).unwrap();
        cluster.launch(broker);
    }
    cluster
}

/// Where a broker answers monitors, as its log says.
fn http(cluster: &Cluster, broker: usize) -> SocketAddr {
    let log = cluster.path(&format!("made/broker-{}.log", broker + 1));
    wait_for("the address for monitors", || {
        let log = fs::read_to_string(&log).ok()?;
        let line = log.lines().rfind(|line| line.contains("/metrics"))?;
        serde_json::from_str::<Value>(line).ok()?["address"].as_str()?.parse().ok()
    })
}

/// Sends bytes, and returns the status, and what follows the head.
fn send(address: SocketAddr, request: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{answer:?}"));
    let status = head.lines().next().unwrap().strip_prefix("HTTP/1.1 ").unwrap();
    (status.to_owned(), body.to_owned())
}

pub(crate) fn get(address: SocketAddr, path: &str) -> (String, String) {
    send(address, &format!("GET {path} HTTP/1.1\r\nHost: here\r\n\r\n"))
}

/// The value of a metric without labels.
fn value(metrics: &str, name: &str) -> f64 {
    let line = metrics.lines().find_map(|line| line.strip_prefix(&format!("{name} ")));
    line.unwrap_or_else(|| panic!("no {name} in {metrics}")).parse().unwrap()
}

/// The names of metrics in a text.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("sequor_") || word.starts_with("process_")).collect()
}

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs")
}

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Prometheus itself has to find nothing wrong with a text or a file. Without its `promtool` that is left out, and said
/// on stderr; with `SEQUOR_TEST_ALL` in the environment it fails.
fn promtool(args: &[&str], input: &str) {
    let mut tool = Command::new("promtool");
    tool.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let Ok(mut child) = tool.spawn() else {
        assert!(env::var_os("SEQUOR_TEST_ALL").is_none(), "promtool is not installed");
        // `eprintln` would only be seen if the test fails.
        let _ = writeln!(io::stderr(), "promtool is not installed: `promtool {}` is not run", args.join(" "));
        return;
    };
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
}

/// Writes what a capture leaves behind that has ended long ago.
fn leave_a_capture(cluster: &Cluster) {
    let capture = Capture { name: "orders".to_owned(), ..Capture::default() };
    let note = Captured { at_s: 60, held_kib: 2, ..Captured::default() };
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let kv = Client::connect(&config).await.unwrap().kv();
        kv.transact(capture.write(Revision(0), Some(note), Transaction::new())).await.unwrap();
    });
}

#[test]
fn dashboard_alerts_and_page_name_what_a_broker_tells() {
    let cluster = watched();
    cluster.leader();
    cluster.whole();
    let addresses = [0, 1, 2].map(|broker| http(&cluster, broker));
    let pages = || addresses.map(|address| get(address, "/metrics").1);
    let appended = |pages: &[String; 3]| -> f64 {
        pages.iter().map(|page| value(page, "sequor_records_appended_total")).sum()
    };
    let before = appended(&pages());
    let input = cluster.path("lines");
    fs::write(&input, "a\nb\nc\n").unwrap();
    cluster.ok(&["consumer", "run", "g", "--producer", "p", "--until-end", "--", "cat"]);
    leave_a_capture(&cluster);
    let told = printed(&cluster.run(&["check"]));
    assert!(told.contains("nobody has run the capture orders since 1970-01-01T00:01:00Z"), "{told}");
    // Another broker may lead meanwhile. It has answered requests, too, once these lines are sent again.
    let metrics =
        wait_for("a leader that is ready and tells of requests, and the records in the metrics", || {
            cluster.ok(&["append", "--producer", "p", input.to_str().unwrap()]);
            let pages = pages();
            let added = appended(&pages) - before;
            assert!(added <= 3.0, "{added} records");
            let leads = |page: &String| {
                value(page, "sequor_is_leader") == 1.0
                    && value(page, "sequor_ready") == 1.0
                    && page.contains("sequor_group_lag_records{group=\"g\",partition=\"\"} 3\n")
                    && page.contains("sequor_capture_held_bytes{capture=\"orders\"} 2048\n")
                    && page.contains("sequor_group_members{group=\"g\",partition=\"\"} 0\n")
                    && page.contains("sequor_request_duration_seconds_bucket{stream=\"requests\",le=\"10\"}")
            };
            pages.into_iter().find(leads).filter(|_| added == 3.0)
        });
    assert!(value(&metrics, "sequor_disk_free_bytes") > 0.0);
    assert!(value(&metrics, "sequor_disk_sync_duration_seconds_count") > 0.0, "{metrics}");
    assert!(
        metrics.contains("sequor_certificate_expiry_timestamp_seconds{certificate=\"broker\"}"),
        "{metrics}"
    );

    // Workers tell of schedules.
    due_now(&cluster, "well", &["true"], rules());
    let log = cluster.path("worker");
    let run = ["cron", "run", "--allow-any", "--http", "127.0.0.1:0"];
    let mut worker = cluster.command(&run).stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    wait_for("a success", || {
        printed(&cluster.run(&["cron", "history", "well"])).contains("  ran ").then_some(())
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
    let told = names(&metrics);
    for file in ["monitoring/alerts.yml", "monitoring/dashboard.json", "monitoring.md"] {
        let text = fs::read_to_string(docs().join(file)).unwrap();
        let wanted = names(&text);
        assert!(!wanted.is_empty(), "{file} names no metric");
        let missing: Vec<_> = wanted.difference(&told).collect();
        assert!(missing.is_empty(), "{file} names what no broker tells: {missing:?}");
    }
    let page = fs::read_to_string(docs().join("monitoring.md")).unwrap();
    let families = metrics.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split(' ').next());
    let unexplained: Vec<_> = families.filter(|name| !names(&page).contains(name)).collect();
    assert!(unexplained.is_empty(), "docs/monitoring.md does not explain {unexplained:?}");

    promtool(&["check", "rules", docs().join("monitoring/alerts.yml").to_str().unwrap()], "");
    promtool(&["test", "rules", docs().join("monitoring/alerts_test.yml").to_str().unwrap()], "");
}

#[test]
fn a_monitor_is_told_who_is_missing_and_what_to_do() {
    let mut cluster = watched();
    // Its log may still get its first files, and another broker may lead meanwhile.
    let leader = wait_for("a cluster without a finding, and a leader that is ready", || {
        let well = cluster.run(&["check"]);
        let leader = cluster.leader();
        let (status, said) = get(http(&cluster, leader), "/readyz");
        let is_well = code(&well) == 0
            && printed(&well) == format!("OK: broker {} leads, 3 brokers in all\n", leader + 1)
            && (&*status, &*said) == ("200 OK", "leads, and takes writes\n");
        is_well.then_some(leader)
    });
    let address = http(&cluster, leader);
    let (one, two) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(one);
    let warned = cluster.run(&["check"]);
    assert_eq!(code(&warned), 1, "{warned:?}");
    let first = format!("WARNING: broker {} does not answer at 127.0.0.1:", one + 1);
    assert!(
        printed(&warned).starts_with(&first) && printed(&warned).contains("`sequor serve`"),
        "{warned:?}"
    );

    cluster.kill(two);
    let lost = wait_for("nobody to lead", || {
        let lost = cluster.run(&["check", "-o", "json"]);
        (code(&lost) == 2).then_some(lost)
    });
    let report: Value = serde_json::from_slice(&lost.stdout).unwrap();
    assert_eq!(report["level"], "critical", "{report}");
    assert!(report["findings"][0]["advice"].as_str().unwrap().contains("start brokers"), "{report}");
    let (status, why) = wait_for("the last broker not to be ready", || {
        Some(get(address, "/readyz")).filter(|(status, _)| status != "200 OK")
    });
    assert_eq!((&*status, &*why), ("503 Service Unavailable", "waits for a majority of the brokers\n"));
    assert_eq!(get(address, "/livez").0, "200 OK", "to start it again would not help");

    cluster.kill(leader);
    let silent = cluster.run(&["check"]);
    assert_eq!(code(&silent), 2, "{silent:?}");
    assert!(printed(&silent).starts_with("CRITICAL: of 3 brokers, none answers"), "{silent:?}");
}

#[test]
fn what_cannot_be_checked_is_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let check = |args: &[&str]| sequor().current_dir(dir.path()).args(args).output().unwrap();
    let nowhere = check(&["--context", "nowhere.toml", "check"]);
    assert_eq!(code(&nowhere), 3, "{nowhere:?}");
    assert!(printed(&nowhere).starts_with("UNKNOWN: there is no context file nowhere.toml"), "{nowhere:?}");
    assert_eq!(
        code(&check(&["check", "--expiry-days", "soon"])),
        3,
        "wrong usage is no cluster that is down"
    );
    assert_eq!(code(&check(&["status", "--expiry-days", "soon"])), 2);
    assert_eq!(code(&check(&["check", "--help"])), 0);
}

#[test]
fn strange_callers_are_answered_and_hold_nobody_up() {
    let mut cluster = watched();
    let address = http(&cluster, cluster.leader());
    assert_eq!(get(address, "/").0, "404 Not Found");
    assert_eq!(send(address, "POST /metrics HTTP/1.1\r\n\r\n").0, "405 Method Not Allowed");
    assert_eq!(send(address, "HEAD /livez HTTP/1.0\r\n\r\n"), ("200 OK".to_owned(), String::new()));
    assert_eq!(send(address, "hello\r\n\r\n").0, "400 Bad Request");
    let long = format!("GET / HTTP/1.1\r\nX: {}", "x".repeat(8 << 10));
    assert_eq!(send(address, &long).0, "431 Request Header Fields Too Large");

    // They say nothing, and take all places. The brokers do not notice.
    let silent: Vec<_> = (0..100).map(|_| TcpStream::connect(address).unwrap()).collect();
    let start = Instant::now();
    let input = cluster.path("lines");
    fs::write(&input, "a\n").unwrap();
    cluster.ok(&["append", "--producer", "p", input.to_str().unwrap()]);
    drop(silent);
    assert_eq!(get(address, "/livez").0, "200 OK", "after {:?}", start.elapsed());
    cluster.kill_all();
}

#[test]
fn a_broker_that_repairs_itself_says_for_whom_it_waits() {
    let mut cluster = watched();
    cluster.whole();
    cluster.kill(0);
    cluster.kill(1);
    fs::remove_file(cluster.path("made/broker-1/vote")).unwrap();
    // Its log tells the new address, and not the one before.
    fs::remove_file(cluster.path("made/broker-1.log")).unwrap();
    cluster.launch(0);
    let address = http(&cluster, 0);
    let waits = "has lost its vote and asks for terms, and waits for broker 2\n";
    wait_for("it to wait for the second broker", || {
        (get(address, "/readyz") == ("503 Service Unavailable".to_owned(), waits.to_owned())).then_some(())
    });
    assert_eq!(get(address, "/livez").0, "200 OK", "to start it again would not help");
    cluster.launch(1);
    cluster.whole();
    wait_for("it to be ready", || (get(address, "/readyz").0 == "200 OK").then_some(()));
}

#[test]
fn a_monitor_is_told_of_clients_that_are_turned_away() {
    let mut cluster = Cluster::make("127.0.0.1");
    for broker in 0..3 {
        let path = cluster.path(&format!("made/broker-{}.toml", broker + 1));
        let made = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("connections_max = 1\nhttp = '127.0.0.1:0'\n{made}")).unwrap();
        cluster.launch(broker);
    }
    cluster.leader();
    cluster.ok(&["certs", "add-client", cluster.path("made").to_str().unwrap(), "shop"]);
    let mut holder = cluster.command(&["tail", "-f"]).spawn().unwrap();
    let check = || printed(&cluster.run(&["check"]));
    wait_for("all places to be taken", || {
        Some(check()).filter(|said| said.starts_with("CRITICAL") && said.contains("has places for 1"))
    });
    // It tries again and again.
    let mut shop = sequor();
    shop.arg("--context").arg(cluster.path("made/shop.toml")).args(["kv", "get", "key"]);
    let mut shop = shop.stderr(Stdio::null()).spawn().unwrap();
    let refusals = |broker: &usize| {
        let metrics = get(http(&cluster, *broker), "/metrics").1;
        value(&metrics, "sequor_clients_turned_away_total{reason=\"no_place\"}")
    };
    let broker = wait_for("several refusals", || (0..3).find(|broker| refusals(broker) >= 3.0));
    for child in [&mut shop, &mut holder] {
        child.kill().unwrap();
        child.wait().unwrap();
    }
    assert!(check().contains("has turned clients away for want of a place"), "{}", check());
    let log = fs::read_to_string(cluster.path(&format!("made/broker-{}.log", broker + 1))).unwrap();
    assert_eq!(log.matches("a client was turned away").count(), 1, "{log}");
}

#[test]
fn a_monitor_is_told_why_a_broker_is_turned_away() {
    let mut cluster = Cluster::make("127.0.0.1");
    let (data, first) = (cluster.path("made/broker-1"), cluster.path("first"));
    assert!(Command::new("cp").arg("-a").args([&data, &first]).status().unwrap().success());
    (0..3).for_each(|broker| cluster.launch(broker));
    let log =
        |cluster: &Cluster, id| fs::read_to_string(cluster.path(&format!("made/broker-{id}.log"))).unwrap();
    let knows_it = |line: &str| line.contains("connected") && line.contains("\"peer\":\"1\"");
    wait_for("both to know it", || {
        [2, 3].iter().all(|id| log(&cluster, *id).lines().any(knows_it)).then_some(())
    });
    cluster.kill(0);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&first, &data).unwrap();
    cluster.launch(0);
    let said = wait_for("the true reason", || {
        let said = printed(&cluster.run(&["check"]));
        said.starts_with("WARNING: broker 1 is turned away by broker 2 and broker 3\n").then_some(said)
    });
    assert!(said.contains("`sequor member replace 1`") && !said.contains("UDP"), "{said}");
    assert!(log(&cluster, 2).matches("a peer was turned away").count() <= 1);
}

/// Needs a build with the injected bugs, as in `.ci/run`: see `tools/with-bugs`.
#[cfg(sequor_bugs)]
#[test]
fn panics_in_a_request_and_in_a_lease_expiry_stop_no_broker_and_make_check_critical() {
    let mut cluster = Cluster::make("127.0.0.1");
    cluster.inject_bug("operation-panics");
    let mut cluster = launch_watched(cluster);
    let (exit, _, said) = cluster.feed(&["kv", "put", "panic/put", "v"], b"");
    assert!(exit == 1 && said.contains("internal error"), "{exit}: {said}");
    cluster.ok(&["kv", "put", "panic/delete", "v", "--ttl", "1s"]);
    let report = wait_for("`check` to name the expiry", || {
        Some(cluster.run(&["check"])).filter(|output| printed(output).contains("LeaseExpiry"))
    });
    assert_eq!(code(&report), 2, "{}", printed(&report));
    assert!(printed(&report).contains("the operation Transact has caused 1 panic"), "{}", printed(&report));

    cluster.ok(&["kv", "put", "other", "v"]);
    assert_eq!(code(&cluster.run(&["kv", "get", "panic/put"])), 3, "the failed put has written nothing");
    assert!(cluster.status().iter().all(|broker| broker["reachable"] == true), "{}", cluster.logs());
    wait_for("the metric to count both panics", || {
        let count =
            |broker| value(&get(http(&cluster, broker), "/metrics").1, "sequor_operation_panics_total");
        ((0..3).map(count).sum::<f64>() >= 2.0).then_some(())
    });
    assert!(cluster.logs().contains(r#""operation":"LeaseExpiry""#), "{}", cluster.logs());

    // `check` says that a restart resets the count. A build without the bug ends the lease.
    cluster.inject_bug("none");
    cluster.restart_all([0, 1, 2]);
    wait_for("the lease to end", || (code(&cluster.run(&["kv", "get", "panic/delete"])) == 3).then_some(()));
    assert!(!printed(&cluster.run(&["check"])).contains("panic"));
}
