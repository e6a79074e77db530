//! A trim stops a group or a filtered tail only if it has removed one of their unread records.

use std::{fs, process::Stdio};

use rustix::process::{Pid, Signal, kill_process};
use sequor_client::{Client, Config};
use sequor_test_support::python;
use serde_json::Value;

use super::{DOUBLE, append, committed_offset, findings, record_values, run_handler, run_json};
use crate::cluster::{Cluster, wait_for};

/// Trims the whole log without regard to the groups, as retention does.
async fn trim_all(cluster: &Cluster) {
    let client = Client::connect(&Config::load(cluster.path("made/context.toml")).unwrap()).await.unwrap();
    let before = client.end().await.unwrap().end;
    client.call(sequor_client::protocol::TrimRequest { before, reclaim_now: true }).await.unwrap();
    client.close().await.unwrap();
}

#[test]
fn group_advances_past_filtered_records_and_reports_trimmed_ones() {
    let cluster = Cluster::start_single();
    let input = cluster.path("keyed");
    fs::write(&input, "a\t1\nb\t2\nb\t3\nb\t4\n").unwrap();
    cluster.run_ok(&["append", "--key-separator", "\t", "--producer", "p", input.to_str().unwrap()]);
    let args = ["consumer", "run", "g", "--key", "a", "--until-end", "--", python(), "-c", DOUBLE];
    cluster.run_ok(&args);
    let position = committed_offset(&cluster);
    assert!(position >= 4, "the group should have skipped the last three records, but is at {position}");
    cluster.run_ok(&["trim", "--before", "4"]);
    cluster.run_ok(&args);

    cluster.run_ok(&["consumer", "seek", "g", "4", "--yes"]);
    fs::write(&input, "a\t5\n").unwrap();
    cluster.run_ok(&["append", "--key-separator", "\t", "--producer", "q", input.to_str().unwrap()]);
    let end = String::from_utf8(cluster.run_ok(&["tail", "--from", "-1", "-o", "json"])).unwrap();
    let end = serde_json::from_str::<Value>(&end).unwrap()["offset"].as_u64().unwrap() + 1;
    cluster.run_ok(&["trim", "--before", &end.to_string(), "--yes"]);
    let rejected = cluster.run(&args);
    let stderr = String::from_utf8(rejected.stderr).unwrap();
    assert!(
        rejected.status.code() == Some(1) && stderr.contains("consumer seek g --skip-trimmed"),
        "{stderr}"
    );
    let lag = String::from_utf8(cluster.run_ok(&["consumer", "lag", "g", "-o", "json"])).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&lag).unwrap()["trimmed"], 1, "{lag}");
    assert_eq!(cluster.run(&["consumer", "seek", "g", "0"]).status.code(), Some(3), "offset 0 is trimmed");
}

#[test]
fn trimming_other_producers_records_does_not_stop_a_filtered_group() {
    let cluster = Cluster::start_single();
    let append = |producer: &str, count: u64| {
        let input = cluster.path(producer);
        fs::write(&input, (0..count).map(|number| format!("{number}\n")).collect::<String>()).unwrap();
        cluster.run_ok(&["append", "--producer", producer, input.to_str().unwrap()]);
    };
    let end = || run_json(&cluster, &["tail", "-n", "1"])[0]["offset"].as_u64().unwrap() + 1;
    let trim = |before: u64| cluster.run_ok(&["trim", "--no-wait", "--before", &before.to_string()]);
    let run = || run_handler(&cluster, "g", &["--producer", "orders"]);
    append("orders", 2);
    append("others", 5);
    assert_eq!(run().0, 0);

    // Append an order after many records of other producers.
    append("others", 10);
    let order = end();
    append("orders", 3);
    trim(order);
    assert_eq!(run().0, 0);
    assert_eq!(record_values(&cluster, &["--producer", "consumer/g"]), ["2>g"]);

    // Only records of other producers are trimmed.
    append("others", 15);
    trim(end());
    assert_eq!(run_json(&cluster, &["consumer", "lag", "g"])[0]["lag"], 0);
    assert_eq!(run().0, 0);

    // An unprocessed order is trimmed.
    append("orders", 4);
    append("others", 20);
    cluster.run_ok(&["trim", "--no-wait", "--before", &end().to_string(), "--yes"]);
    let (code, stderr) = run();
    assert!(code == 1 && stderr.contains("were trimmed before this group had processed them"), "{stderr}");
}

#[test]
fn results_still_being_read_are_not_deleted_and_harmless_trims_stop_no_group() {
    let cluster = Cluster::start_single();
    fs::write(cluster.path("orders"), "1\n2\n").unwrap();
    fs::write(cluster.path("keyed"), "eu/1\ta\n").unwrap();
    cluster.run_ok(&["append", "--producer", "orders", cluster.path("orders").to_str().unwrap()]);
    let keyed = ["append", "--producer", "keyed", "--key-separator", "\t"];
    cluster.run_ok(&[&keyed[..], &[cluster.path("keyed").to_str().unwrap()]].concat());
    assert_eq!(run_handler(&cluster, "eu", &["--key", "eu/"]).0, 0);
    assert_eq!(run_handler(&cluster, "bills", &["--producer", "orders"]).0, 0);

    // Another group has started on the results of `bills`, but has not finished.
    let mails = ["--producer", "consumer/bills"];
    let run = [&["consumer", "run", "mails"][..], &mails, &["--until-end", "--", "false"]].concat();
    assert!(!cluster.run(&run).status.success());
    for rejected in [
        &["consumer", "delete", "bills", "--yes"][..],
        &["producer", "retire", "consumer/bills", "--delete", "--yes"],
    ] {
        let rejected = cluster.run(rejected);
        let stderr = String::from_utf8(rejected.stderr).unwrap();
        assert_eq!(rejected.status.code(), Some(3), "{stderr}");
        assert!(
            stderr.contains("group mails filters by the producer name consumer/bills, and has unprocessed"),
            "{stderr}"
        );
    }
    assert_eq!(run_handler(&cluster, "mails", &mails).0, 0);
    assert_eq!(
        record_values(&cluster, &["--producer", "consumer/mails"]),
        ["1>bills>mails", "2>bills>mails"]
    );

    // No group needs these records any more. The groups can continue after the trim, although they have not committed
    // past the records.
    let end = run_json(&cluster, &["tail", "-n", "1"])[0]["offset"].as_u64().unwrap() + 1;
    cluster.run_ok(&["trim", "--no-wait", "--before", &end.to_string()]);
    for (group, flags) in [("eu", ["--key", "eu/"]), ("mails", mails)] {
        assert_eq!(run_json(&cluster, &["consumer", "lag", group])[0]["lag"], 0);
        assert_eq!(run_handler(&cluster, group, &flags), (0, String::new()));
    }
    cluster.run_ok(&["consumer", "delete", "bills", "--yes"]);
}

#[test]
async fn only_a_group_that_missed_records_stops_and_it_resumes_without_duplicates() {
    let cluster = Cluster::start_single();
    let groups = [
        ("parted", &["--producer", "daily", "--partitions", "2"][..]),
        ("keyed", &["--key", "eu"]),
        ("starred", &["--producer", "dai*"]),
        ("plain", &["--producer", "daily"]),
    ];
    append(&cluster, "daily", "eu\tmonday\n");
    for (group, flags) in groups {
        assert_eq!(run_handler(&cluster, group, flags).0, 0);
    }
    append(&cluster, "noise", &"us\tnoise\n".repeat(50));
    trim_all(&cluster).await;
    assert_eq!(findings(&cluster, &["--group-wait", "0s"]), [""; 0]);
    for (group, flags) in groups {
        assert_eq!(run_handler(&cluster, group, flags), (0, String::new()), "{group} has missed nothing");
    }

    // A new producer reuses the name, and writes as many records as the first one.
    cluster.run_ok(&["producer", "retire", "daily", "--delete", "--yes"]);
    append(&cluster, "daily", "eu\ttuesday\n");
    trim_all(&cluster).await;
    append(&cluster, "daily", "eu\twednesday\n");
    let found = findings(&cluster, &[]);
    assert!(found.len() == 4 && found.iter().all(|it| it.contains("has lost 1 record:")), "{found:?}");
    for (group, flags) in groups {
        let (code, stderr) = run_handler(&cluster, group, flags);
        assert!(
            code == 1 && stderr.contains(&format!("`sequor consumer seek {group} --skip-trimmed`")),
            "{stderr}"
        );

        let skipped =
            String::from_utf8(cluster.run(&["consumer", "seek", group, "--skip-trimmed"]).stderr).unwrap();
        assert!(skipped.contains("skips 1 record that"), "{skipped}");
        assert_eq!(run_handler(&cluster, group, flags).0, 0);
        assert_eq!(
            record_values(&cluster, &["--producer", &format!("consumer/{group}*")]),
            [format!("wednesday>{group}")]
        );
    }
    assert_eq!(findings(&cluster, &["--group-wait", "0s"]), [""; 0]);
}

#[test]
async fn filtered_tail_overtaken_by_a_trim_fails_only_if_it_missed_a_record() {
    let mut cluster = Cluster::start();
    append(&cluster, "orders", "k\t1\n");
    let printed = cluster.path("printed");
    let mut tail = cluster.command(&["tail", "-f", "--producer", "orders"]);
    let tail = tail.stdout(fs::File::create(&printed).unwrap()).stderr(Stdio::piped()).spawn().unwrap();
    let has =
        |lines: &str| wait_for(lines, || (fs::read_to_string(&printed).unwrap() == lines).then_some(()));
    has("1\n");

    for is_missed in [false, true] {
        // The tail is stopped while the log advances, and its connections are broken by a restart of the brokers.
        kill_process(Pid::from_child(&tail), Signal::STOP).unwrap();
        cluster.kill_all();
        (0..3).for_each(|broker| cluster.launch(broker));
        append(&cluster, if is_missed { "orders" } else { "noise" }, "k\tgone\n");
        trim_all(&cluster).await;
        append(&cluster, "orders", "k\t2\n");
        kill_process(Pid::from_child(&tail), Signal::CONT).unwrap();
        has("1\n2\n");
    }

    let ended = tail.wait_with_output().unwrap();
    let stderr = String::from_utf8(ended.stderr).unwrap();
    assert!(
        ended.status.code() == Some(3) && stderr.contains("from offset 3 to 3 were trimmed"),
        "{}: {stderr}",
        ended.status
    );
}
