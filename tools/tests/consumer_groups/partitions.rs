//! Groups whose members share partitions.

use std::{fs, process::Stdio};

use rustix::process::{Pid, Signal, kill_process};
use sequor_test_support::python;

use super::{HANDLER, record_values, run_json};
use crate::cluster::{Cluster, wait_for};

#[test]
fn sigterm_closes_the_input_of_the_commands_of_partitions() {
    let cluster = Cluster::start_single();
    let run =
        ["consumer", "run", "g", "--partitions", "1", "--", "sh", "-c", "trap '' TERM; touch started; cat"];
    let mut member = cluster.command(&run).current_dir(cluster.path("")).spawn().unwrap();
    wait_for("the command", || cluster.path("started").exists().then_some(()));
    kill_process(Pid::from_child(&member), Signal::TERM).unwrap();
    wait_for("the member to exit", || member.try_wait().unwrap());
}

#[test]
fn members_share_partitions_and_rebalance() {
    let cluster = Cluster::start_single();
    let orders: Vec<_> = (0..300).map(|number| format!("order {number:03}")).collect();
    let lines =
        orders.iter().enumerate().map(|(number, order)| format!("customer {}\t{order}\n", number % 20));
    fs::write(cluster.path("orders"), lines.collect::<String>()).unwrap();
    let file = cluster.path("orders");
    cluster.run_ok(&["append", "--producer", "orders", "--key-separator", "\t", file.to_str().unwrap()]);
    let slow = HANDLER.replace("    value =", "    time.sleep(0.02)\n    value =");
    let run = |partitions: &'static str, command: &str| {
        let flags = ["--producer", "orders", "--ttl", "1s", "--prefetch", "2", "--until-end"];
        let partitions = ["--partitions", partitions].into_iter().filter(|_| !partitions.is_empty());
        let command = ["--", python(), "-c", command, "bill"].into_iter();
        let args: Vec<_> =
            ["consumer", "run", "bill"].into_iter().chain(flags).chain(partitions).chain(command).collect();
        let mut member = cluster.command(&args);
        member.current_dir(cluster.path("")).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    };
    // Returns the process that owns each partition.
    let holders = || {
        let groups = String::from_utf8(cluster.run_ok(&["consumer", "list"])).unwrap();
        let member = |line: &str| line.rsplit_once("process ").map(|(_, member)| member.trim().to_owned());
        groups.lines().filter_map(member).collect::<Vec<_>>()
    };
    let shares = |expected: &[usize]| {
        wait_for("the members to share the work", || {
            let holders = holders();
            let mut names = holders.clone();
            names.sort_unstable();
            names.dedup();
            let count = |name: &String| holders.iter().filter(|holder| *holder == name).count();
            let mut shares: Vec<_> = names.iter().map(count).collect();
            shares.sort_unstable();
            (shares == expected).then_some(())
        });
    };
    let mut first = run("4", &slow);
    shares(&[4]);
    let second = run("4", &slow);
    let third = run("4", &slow);
    shares(&[1, 1, 2]);
    first.kill().unwrap();
    first.wait().unwrap();
    for member in [second, third] {
        let output = member.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let mut results = record_values(&cluster, &["--producer", "consumer/bill/*"]);
    results.sort_unstable();
    let expected: Vec<_> = orders.iter().map(|order| format!("{order}>bill")).collect();
    assert_eq!(results, expected);
    let lag = &run_json(&cluster, &["consumer", "lag", "bill"])[0];
    assert!(lag["group"] == "bill" && lag["lag"] == 0, "{lag}");

    let alone = run("", HANDLER).wait_with_output().unwrap();
    let stderr = String::from_utf8(alone.stderr).unwrap();
    assert!(alone.status.code() == Some(3) && stderr.contains("--partitions 4"), "{stderr}");
    let later: String = (0..20).map(|number| format!("customer {number}\tlater order\n")).collect();
    fs::write(&file, format!("customer 1\tbad order\n{later}")).unwrap();
    cluster.run_ok(&[
        "append",
        "--producer",
        "orders",
        "--continue",
        "--key-separator",
        "\t",
        file.to_str().unwrap(),
    ]);
    wait_for("another partition to pass the bad order", || {
        let failed = run("4", HANDLER).wait_with_output().unwrap();
        assert_eq!(failed.status.code(), Some(1), "{failed:?}");
        (record_values(&cluster, &["--producer", "consumer/bill/*"]).len() > 300).then_some(())
    });
    assert_eq!(
        run("8", HANDLER).wait().unwrap().code(),
        Some(3),
        "a partition has not processed its last record"
    );
    fs::write(cluster.path("fixed"), "").unwrap();
    for partitions in ["4", "8"] {
        let output = run(partitions, HANDLER).wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(run_json(&cluster, &["consumer", "list"]).len(), 8);
    assert_eq!(record_values(&cluster, &["--producer", "consumer/bill/*"]).len(), 321);
    cluster.run_ok(&["consumer", "delete", "bill", "--yes"]);
    assert_eq!(run_json(&cluster, &["consumer", "list"]).len(), 0);
}
