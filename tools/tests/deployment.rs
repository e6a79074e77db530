//! The options on which the systemd units, the Compose file and the Helm chart rely.

use std::{collections::BTreeSet, fs, os::unix::fs::symlink, path::Path, process::Stdio};

use sequor_client::Config;

use crate::{
    append_and_tail::KillOnDrop,
    cluster::{Cluster, exit_code_of, sequor, stderr_of, wait_for},
};

fn file_names(dir: &Path) -> BTreeSet<String> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn retention_in_the_configuration_of_a_broker_is_rejected_before_it_bootstraps() {
    let cluster = Cluster::create("127.0.0.1");
    let valid = fs::read_to_string(cluster.path("made/broker-1.toml")).unwrap();
    let config = cluster.path("made/stale.toml");
    for (line, variable, expected) in [
        ("keep_bytes = 20000000", None, "`keep_bytes` in "),
        ("keep_hours = 24", None, "`keep_hours` in "),
        ("", Some(("SEQUOR_KEEP_BYTES", "20000000")), "SEQUOR_KEEP_BYTES in the environment"),
        ("", Some(("SEQUOR_RETENTION", "20MB")), "SEQUOR_RETENTION in the environment"),
    ] {
        fs::write(&config, format!("{line}\n{valid}")).unwrap();
        let mut serve = cluster.command(&["serve"]);
        serve.env("SEQUOR_CONFIG", &config).envs(variable);
        serve
            .env("SEQUOR_BOOTSTRAP_DIR", cluster.path("made/broker-1"))
            .env("SEQUOR_DATA", cluster.path("data"));
        let output = serve.output().unwrap();
        let has_advice =
            [expected, "`sequor retention set`"].iter().all(|text| stderr_of(&output).contains(text));
        assert!(exit_code_of(&output) == 2 && has_advice, "{output:?}");
        assert!(!cluster.path("data").exists());
    }
}

#[test]
fn rotation_deletes_only_the_oldest_backups_of_the_same_cluster() {
    let mut cluster = Cluster::start();
    let dir = cluster.path("backups");
    fs::create_dir(&dir).unwrap();
    let backup = ["backup", dir.to_str().unwrap(), "--keep", "2"];
    cluster.run_ok(&backup);
    let first = file_names(&dir).pop_first().unwrap();
    fs::remove_file(dir.join(&first)).unwrap();

    let suffix = first.split_once('-').unwrap().1;
    let oldest = format!("20010101T000000Z-{suffix}");
    let kept = [
        format!("20020101T000000Z-{suffix}"),
        format!("20000101T000000Z-{}.backup", "0".repeat(32)),
        format!("pinned-{suffix}"),
    ];
    for name in kept.iter().chain([&oldest]) {
        fs::write(dir.join(name), "").unwrap();
    }
    let before = file_names(&dir);

    cluster.kill_all();
    assert!(!cluster.command(&backup).args(["--request-timeout", "1s"]).output().unwrap().status.success());
    assert_eq!(file_names(&dir), before, "a failed backup deletes nothing");

    (0..3).for_each(|broker| cluster.launch(broker));
    cluster.wait_for_leader();
    cluster.run_ok(&backup);
    let after = file_names(&dir);
    assert_eq!(Vec::from_iter(before.difference(&after)), [&oldest]);
    let newest = dir.join(after.difference(&before).next().unwrap());
    cluster.run_ok(&["backup", "verify", newest.to_str().unwrap()]);
}

#[test]
fn scheduled_backups_continue_after_a_failure() {
    let mut cluster = Cluster::create("127.0.0.1");
    let dir = cluster.path("backups");
    fs::create_dir(&dir).unwrap();
    let log = cluster.path("backup.log");
    let mut command = cluster.command(&["backup", "--keep", "1", "--every", "1s", "--request-timeout", "2s"]);
    command.arg(&dir).stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap());
    let _schedule = KillOnDrop(command.spawn().unwrap());
    wait_for("a failure", || fs::read_to_string(&log).unwrap().find("will be retried"));

    (0..3).for_each(|broker| cluster.launch(broker));
    let oldest = || file_names(&dir).into_iter().find(|name| !name.starts_with("next"));
    let first = wait_for("a backup", oldest);
    wait_for("the next backup to replace it", || oldest().filter(|name| *name != first));
}

#[test]
fn schedule_keeps_the_old_backups_when_the_context_names_a_new_cluster() {
    let old = Cluster::start();
    let new = Cluster::start();
    let dir = old.path("backups");
    fs::create_dir(&dir).unwrap();
    let credentials = old.path("credentials");
    let install_credentials = |cluster: &Cluster| {
        symlink(cluster.path("made"), old.path("link")).unwrap();
        fs::rename(old.path("link"), &credentials).unwrap();
    };
    let newest_of = |cluster: &Cluster| {
        let suffix = format!("Z-{}.backup", Config::load(cluster.path("made/context.toml")).unwrap().cluster);
        file_names(&dir).into_iter().rfind(|name| name.ends_with(&suffix))
    };

    install_credentials(&old);
    let mut command = sequor();
    command.args(["backup", "--keep", "1", "--every", "1s"]).arg(&dir);
    command.env("SEQUOR_CONTEXT", credentials.join("context.toml")).stdout(Stdio::null());
    let _schedule = KillOnDrop(command.spawn().unwrap());
    wait_for("a backup of the old cluster", || newest_of(&old));

    install_credentials(&new);
    let first = wait_for("a backup of the new cluster", || newest_of(&new));
    wait_for("its rotation", || (!dir.join(&first).exists()).then_some(()));
    assert!(newest_of(&old).is_some());
}

#[test]
fn lowered_count_frees_space_before_the_next_backup_is_written() {
    let cluster = Cluster::start();
    let dir = cluster.path("backups");
    let id = Config::load(cluster.path("made/context.toml")).unwrap().cluster;
    // The backup fails, because its temporary file is a directory.
    fs::create_dir_all(dir.join(format!("next-{id}.backup.partial"))).unwrap();
    let files = [2001, 2002, 2003].map(|year| dir.join(format!("{year}0101T000000Z-{id}.backup")));
    files.iter().for_each(|file| fs::write(file, "").unwrap());

    assert!(!cluster.run(&["backup", dir.to_str().unwrap(), "--keep", "2"]).status.success());
    assert_eq!(files.map(|file| file.exists()), [false, true, true]);
}

#[test]
fn status_waits_until_every_broker_is_ready() {
    let mut cluster = Cluster::start();
    let follower = (cluster.wait_for_leader() + 1) % 3;
    cluster.kill(follower);
    assert_eq!(exit_code_of(&cluster.run(&["status", "--wait", "0s"])), 5);

    cluster.launch(follower);
    let table = String::from_utf8(cluster.run_ok(&["status", "--wait", "1min"])).unwrap();
    assert!(!table.contains("unreachable"), "{table}");
}

#[test]
fn connect_variable_replaces_the_addresses_of_the_context_file() {
    let cluster = Cluster::start();
    let status = cluster.status();
    let context = cluster.path("made/context.toml");
    fs::write(&context, fs::read_to_string(&context).unwrap().replace("127.0.0.1", "sequor.invalid"))
        .unwrap();

    let put =
        |address| cluster.command(&["kv", "put", "a", "b"]).env("SEQUOR_CONNECT", address).output().unwrap();
    assert_eq!(exit_code_of(&put(status[2]["address"].as_str().unwrap())), 0);
    assert_eq!(exit_code_of(&put("no port")), 2);
}

#[test]
fn check_names_the_address_of_a_stopped_broker_in_any_order_of_addresses() {
    let mut cluster = Cluster::start();
    let status = cluster.status();
    let address = |broker: usize| status[broker]["address"].as_str().unwrap();
    cluster.kill(0);
    cluster.run_ok(&["kv", "put", "has-leader", "yes"]);

    let addresses = [1, 2, 0].map(address).join(",");
    let output = cluster.command(&["check"]).env("SEQUOR_CONNECT", addresses).output().unwrap();

    let report = String::from_utf8(output.stdout).unwrap();
    assert!(report.contains(address(0)), "{report}");
    assert!(!report.contains(address(1)), "{report}");
}
