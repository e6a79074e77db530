//! Backup and restore, and recovering a cluster from one broker's disk when the others are lost. Uses real processes.

use std::{
    fs,
    os::unix::process::ExitStatusExt as _,
    path::Path,
    process::{Command, Output, Stdio},
};

use serde_json::Value;

use crate::cluster::{
    Cluster,
    append_process::{AppendProcess, Input, append, assert_log_is},
    free_listen_addresses, sequor,
};

fn lines(count: u64) -> Input {
    Input::new((0..count).flat_map(|n| format!("line {n}\n").into_bytes()).collect())
}

fn run(args: &[&str], paths: &[&Path], rest: &[&str]) -> Output {
    sequor().args(args).args(paths).args(rest).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Kills a cluster and moves its files away, so that a new cluster can be created in its place.
fn destroy(cluster: &mut Cluster) {
    cluster.kill_all();
    fs::rename(cluster.path("made"), cluster.path("old")).unwrap();
}

fn start_restored(cluster: &mut Cluster) {
    (0..3).for_each(|broker| cluster.launch(broker));
    cluster.wait_for_leader();
}

#[test]
fn backup_taken_during_writes_restores_a_complete_cluster() {
    let mut cluster = Cluster::start();
    let before = 2_000;
    let all = lines(6_000);
    let mut writer = AppendProcess::start(&cluster, "import", 100, &all);
    writer.feed(before);
    writer.wait_for_offset(before);
    cluster.run_ok(&["kv", "put", "config/mode", "fast"]);
    for name in ["report", "old"] {
        cluster.run_ok(&["cron", "add", name, "0 0 29 2 *", "--catch-up", "all", "--", "true"]);
    }
    cluster.run_ok(&["cron", "pause", "old"]);
    // The holder is still running during the backup, so the backup contains its lease and its fencing token.
    let hold = [
        "lock",
        "l",
        "--ttl",
        "10min",
        "--fence",
        "g/",
        "--",
        "sh",
        "-c",
        "echo $SEQUOR_FENCING_TOKEN; read line",
    ];
    let mut holder = cluster.command(&hold);
    let mut holder =
        holder.stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::piped()).spawn().unwrap();
    let mut token = String::new();
    let stdout = holder.stdout.take().unwrap();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(stdout), &mut token).unwrap();
    let token: u64 = token.trim().parse().unwrap();

    writer.feed(5_000);
    let file = cluster.path("backup");
    let backup_output = cluster.command(&["backup", "-o", "json"]).arg(&file).output().unwrap();
    assert!(backup_output.status.success(), "{backup_output:?}");
    let backup_output: Value = serde_json::from_slice(&backup_output.stdout).unwrap();
    let end_offset = backup_output["end_offset"].as_u64().unwrap();
    assert!(end_offset >= before, "{backup_output}");
    assert_eq!(backup_output["bytes"], fs::metadata(&file).unwrap().len());
    assert_eq!(writer.finish(), 6_000);
    holder.kill().unwrap();
    holder.wait().unwrap();

    destroy(&mut cluster);
    let restored =
        run(&["restore"], &[&file, &cluster.path("made")], &["--listen", &free_listen_addresses(3)]);
    assert!(restored.status.success(), "{restored:?}");
    assert!(text(&restored.stdout).contains(&format!("(offsets 0 to {})", end_offset - 1)), "{restored:?}");
    start_restored(&mut cluster);

    // The records and their sequence numbers are restored, so the same input resumes where the backup ends.
    let kept = all.bytes.split_inclusive(|byte| *byte == b'\n').take(end_offset as usize).flatten().copied();
    assert_log_is(&cluster, &kept.collect::<Vec<u8>>());
    let (code, _, message) = append(&cluster, &["--producer", "import"], &all.bytes);
    assert_eq!(code, 0, "{message}");
    assert_log_is(&cluster, &all.bytes);
    assert_eq!(text(&cluster.run_ok(&["kv", "get", "config/mode"])).trim(), "fast");

    // It is unknown which scheduled runs happened after the backup, so the restore pauses all schedules.
    assert!(text(&restored.stdout).contains("all schedules"), "{restored:?}");
    assert!(text(&cluster.run_ok(&["recovery", "status"])).contains("sequor cron resume --restored"));
    let list = text(&cluster.run_ok(&["cron", "list"]));
    assert_eq!(list.matches("paused by the restore").count(), 1, "{list}");
    assert_eq!(text(&cluster.run_ok(&["cron", "resume", "--restored"])), "report resumed\n");
    let audit = text(&cluster.run_ok(&["access", "history"]));
    let changes: Vec<_> = audit.lines().filter_map(|line| line.split_once("definition ")).collect();
    let changes: Vec<_> = changes.into_iter().map(|(_, change)| change.replace("  cron", "")).collect();
    // The first three audit entries come from the backup.
    assert_eq!(changes, ["created report", "created old", "changed old", "changed report"], "{audit}");
    let list = text(&cluster.run_ok(&["cron", "list"]));
    assert_eq!(list.matches("paused").count(), 1, "the other schedule was already paused: {list}");

    // The lock is free, and the old fencing token is rejected.
    let rejected = cluster.run(&["--fencing-token", &token.to_string(), "kv", "put", "g/a", "old"]);
    assert_eq!(rejected.status.code(), Some(3), "{rejected:?}");
    let next =
        cluster.run_ok(&["lock", "l", "--fence", "g/", "--", "sh", "-c", "echo $SEQUOR_FENCING_TOKEN"]);
    let next: u64 = text(&next).trim().parse().unwrap();
    assert!(
        next > token + (1 << 39),
        "{next} must exceed every fencing token that the old cluster could have issued"
    );

    // A client with the old context file gets a clear error.
    let mut old = sequor();
    old.args(["--request-timeout", "5s", "tail", "--context"]).arg(cluster.path("old/context.toml"));
    let addresses = fs::read_to_string(cluster.path("made/context.toml")).unwrap();
    let moved = fs::read_to_string(cluster.path("old/context.toml")).unwrap();
    let address = |text: &str| -> Vec<String> {
        text.lines().filter(|line| line.starts_with("address")).map(str::to_owned).collect()
    };
    let moved = address(&moved)
        .iter()
        .zip(address(&addresses))
        .fold(moved, |text, (old, new)| text.replace(old, &new));
    fs::write(cluster.path("old/context.toml"), moved).unwrap();
    let rejected = old.output().unwrap();
    assert_eq!(rejected.status.code(), Some(4), "{rejected:?}");
    assert!(text(&rejected.stderr).contains("another cluster"), "{rejected:?}");

    // A new broker can join and catch up.
    let address = free_listen_addresses(1);
    let added = run(&["member", "add"], &[&cluster.path("made")], &[&address]);
    assert!(added.status.success(), "{added:?}");
    cluster.launch_new_member();
    cluster.run_ok(&["member", "promote", "4"]);
    cluster.wait_until_converged();
}

#[test]
fn corrupt_backup_is_rejected_and_leaves_no_files() {
    let cluster = Cluster::start();
    append(&cluster, &["--producer", "p"], &lines(500).bytes);
    let file = cluster.path("backup");
    assert!(cluster.command(&["backup"]).arg(&file).output().unwrap().status.success());
    let good = fs::read(&file).unwrap();
    let dir = cluster.path("restored");

    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    let torn = &good[..good.len() - 1];
    for (bytes, message) in
        [(&flipped[..], "is corrupt"), (torn, "it ends at byte"), (b"text", "not a backup")]
    {
        fs::write(&file, bytes).unwrap();
        let rejected = run(&["restore"], &[&file, &dir], &[]);
        assert_eq!(rejected.status.code(), Some(1), "{rejected:?}");
        assert!(text(&rejected.stderr).contains(message), "{rejected:?}");
        assert!(!dir.exists(), "no directory was created");
    }
}

#[test]
fn killed_restore_or_recover_must_be_repeated_before_a_broker_starts() {
    let mut cluster = Cluster::start();
    append(&cluster, &["--producer", "p"], &lines(500).bytes);
    let file = cluster.path("backup");
    assert!(cluster.command(&["backup"]).arg(&file).output().unwrap().status.success());

    destroy(&mut cluster);
    let new_dir = cluster.path("made");
    let data = cluster.path("old/broker-1");
    for (command, from) in [(&["restore"][..], &file), (&["member", "recover"], &data)] {
        // The kernel kills a process that writes a file of more than 1 MiB, such as the log of the first broker.
        let mut killed = Command::new("sh");
        killed.args(["-c", "ulimit -c 0; ulimit -f 2048; exec \"$@\"", "sh"]).arg(sequor().get_program());
        let killed = killed.args(command).args([from, &new_dir]).output().unwrap();
        assert!(killed.status.signal().is_some(), "{killed:?}");

        let rejected =
            sequor().args(["serve", "--config"]).arg(new_dir.join("broker-1.toml")).output().unwrap();
        assert_eq!(rejected.status.code(), Some(3), "{rejected:?}");
        assert!(text(&rejected.stderr).contains("run that command again"), "{rejected:?}");

        let again = run(command, &[from, &new_dir], &["--listen", &free_listen_addresses(3)]);
        assert!(again.status.success(), "{again:?}");
        assert!(text(&again.stderr).contains("an interrupted command left"), "{again:?}");
        start_restored(&mut cluster);
        assert_log_is(&cluster, &lines(500).bytes);
        cluster.kill_all();
        fs::remove_dir_all(&new_dir).unwrap();
    }
}

#[test]
fn restore_until_stops_before_the_given_offset() {
    let cluster = Cluster::start();
    append(&cluster, &["--producer", "p", "--batch", "100"], &lines(1_000).bytes);
    let file = cluster.path("backup");
    assert!(cluster.command(&["backup"]).arg(&file).output().unwrap().status.success());

    for (until, records, is_cut) in [
        ("700", "700 records (offsets 0 to 699)", false),
        ("750", "700 records (offsets 0 to 699)", true),
        ("0", "no records", false),
        ("1000", "1,000 records (offsets 0 to 999)", false),
    ] {
        let dir = cluster.path(&format!("until-{until}"));
        let restore_output = run(&["restore"], &[&file, &dir], &["--until", until, "--brokers", "1"]);
        assert!(restore_output.status.success(), "{restore_output:?}");
        let message = text(&restore_output.stdout);
        assert!(message.trim_start_matches("up to ").starts_with(records), "{restore_output:?}");
        assert_eq!(message.contains("from offset 700 to 749 are also omitted"), is_cut, "{restore_output:?}");
    }

    let again = run(&["restore"], &[&file, &cluster.path("until-700")], &[]);
    assert_eq!(again.status.code(), Some(3), "a restore overwrites nothing: {again:?}");
}

#[test]
fn recover_rejects_an_unusable_directory_with_advice() {
    let mut cluster = Cluster::create("127.0.0.1");
    let new = cluster.path("new");
    let data = cluster.path("made/broker-1");
    let rejected = |from: &Path, code, message: &str| {
        let rejected = run(&["member", "recover"], &[from, &new], &[]);
        assert_eq!(rejected.status.code(), Some(code), "{rejected:?}");
        let said = text(&rejected.stderr);
        assert!(said.contains(&*from.to_string_lossy()) && said.contains(message), "{said}");
        assert!(!new.exists(), "no directory was created");
    };
    rejected(&data, 1, "the directory contains no entries");
    (0..3).for_each(|broker| cluster.launch(broker));
    append(&cluster, &["--producer", "p"], &lines(500).bytes);
    // Write more than one segment.
    append(&cluster, &["--producer", "long"], &[&[b'x'; 100_000][..], b"\n"].concat().repeat(100));
    cluster.wait_until_converged();
    rejected(&data, 3, "its broker is running");
    cluster.kill_all();

    rejected(&cluster.path("nowhere"), 1, "the directory does not exist");
    rejected(&cluster.path("made/broker-1.toml"), 1, "the path is a file");
    rejected(&cluster.path("made"), 1, "give the data directory of one broker, such as");
    fs::create_dir(cluster.path("else")).unwrap();
    rejected(&cluster.path("else"), 1, "this is not a data directory");

    let mut segments: Vec<_> = fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().path()).collect();
    segments.retain(|path| path.file_name().unwrap().to_string_lossy().starts_with("segment-"));
    segments.sort();
    let intact = fs::read(&segments[0]).unwrap();
    let mut corrupt = intact.clone();
    let position = corrupt.windows(6).position(|bytes| bytes == b"line 7").unwrap();
    corrupt[position] ^= 1;
    fs::write(&segments[0], corrupt).unwrap();
    rejected(&data, 1, "is corrupt at byte");
    fs::write(&segments[0], intact).unwrap();

    fs::rename(data.join("identity"), cluster.path("identity")).unwrap();
    rejected(&data, 1, "no file `identity`");
    fs::rename(cluster.path("identity"), data.join("identity")).unwrap();

    // As a last resort, a log without its newest segments is recovered with a warning.
    segments[1..].iter().for_each(|segment| fs::remove_file(segment).unwrap());
    let rest = run(&["member", "recover"], &[&data, &cluster.path("rest")], &["--brokers", "1"]);
    assert!(text(&rest.stdout).contains("The end of this broker's log is missing"), "{rest:?}");
    fs::remove_file(&segments[0]).unwrap();
    rejected(&data, 1, "the directory contains no entries");
}

#[test]
fn recover_rebuilds_the_cluster_from_one_of_three_brokers() {
    let mut cluster = Cluster::start();
    let input = lines(3_000);
    assert_eq!(AppendProcess::start(&cluster, "import", 100, &input).finish(), 3_000);
    cluster.wait_until_converged();
    let running = run(&["member", "recover"], &[&cluster.path("made/broker-2"), &cluster.path("new")], &[]);
    assert_eq!(running.status.code(), Some(3), "a running broker is left alone: {running:?}");

    destroy(&mut cluster);
    fs::remove_dir_all(cluster.path("old/broker-1")).unwrap();
    fs::remove_dir_all(cluster.path("old/broker-3")).unwrap();
    let data = cluster.path("old/broker-2");
    let restore_output = run(
        &["member", "recover"],
        &[&data, &cluster.path("made")],
        &["--listen", &free_listen_addresses(3)],
    );
    assert!(restore_output.status.success(), "{restore_output:?}");
    assert!(text(&restore_output.stdout).contains(" to 2999)"), "{restore_output:?}");
    start_restored(&mut cluster);
    assert_log_is(&cluster, &input.bytes);
    let (code, _, message) = append(&cluster, &["--producer", "import"], &input.bytes);
    assert_eq!(code, 0, "{message}");
    assert_log_is(&cluster, &input.bytes);

    // The log of a recovered cluster cannot be replayed from its start. Its backup starts from its first checkpoint.
    let file = cluster.path("backup");
    assert!(cluster.command(&["backup"]).arg(&file).output().unwrap().status.success());
    let again = run(&["restore"], &[&file, &cluster.path("again")], &["--brokers", "1"]);
    assert!(text(&again.stdout).contains(" to 2999)"), "{again:?}");
    let early = run(&["restore"], &[&file, &cluster.path("early")], &["--brokers", "1", "--until", "10"]);
    assert_eq!(early.status.code(), Some(3), "{early:?}");
    assert!(text(&early.stderr).contains("its earliest point is offset 3000"), "{early:?}");
}

#[test]
fn backup_replaces_only_its_target_file() {
    let cluster = Cluster::start();
    cluster.run_ok(&["kv", "put", "a", "b"]);
    let backup = |file: &Path| cluster.command(&["backup"]).arg(file).output().unwrap();
    let file = cluster.path("monday");
    let link = cluster.path("latest");
    fs::write(&file, "an older one").unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    assert!(backup(&link).status.success());
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink(), "the link stays");
    let intact = fs::read(&file).unwrap();
    assert!(intact.len() > 100, "the link points to the new backup");

    // Another process is writing the same backup.
    let partial = fs::File::create(cluster.path("monday.partial")).unwrap();
    partial.lock().unwrap();
    let rejected = backup(&file);
    assert_eq!(rejected.status.code(), Some(3), "{rejected:?}");
    assert!(text(&rejected.stderr).contains("another `sequor backup`"), "{rejected:?}");
    assert_eq!(fs::read(&file).unwrap(), intact);
    drop(partial);
    assert!(backup(&file).status.success(), "a leftover partial file is harmless");

    // An attacker could redirect the backup with a link, or read it through a file that they created.
    let elsewhere = cluster.path("elsewhere");
    fs::write(&elsewhere, "kept").unwrap();
    std::os::unix::fs::symlink(&elsewhere, cluster.path("monday.partial")).unwrap();
    let rejected = backup(&file);
    assert_eq!(rejected.status.code(), Some(3), "{rejected:?}");
    assert!(
        text(&rejected.stderr).contains("monday.partial is a link, or belongs to another user"),
        "{rejected:?}"
    );
    assert_eq!(fs::read(&elsewhere).unwrap(), b"kept");
    fs::remove_file(cluster.path("monday.partial")).unwrap();
    fs::hard_link(&elsewhere, cluster.path("monday.partial")).unwrap();
    assert_eq!(backup(&file).status.code(), Some(3));
    assert_eq!(fs::read(&elsewhere).unwrap(), b"kept");
    fs::remove_file(cluster.path("monday.partial")).unwrap();

    let pipe = cluster.path("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let reader = Command::new("cat").arg(&pipe).stdout(Stdio::piped()).spawn().unwrap();
    assert!(backup(&pipe).status.success());
    assert!(reader.wait_with_output().unwrap().stdout.len() > 100, "the reader of the FIFO gets the backup");
}

#[test]
fn backup_to_a_closed_stdout_fails() {
    let cluster = Cluster::start();
    cluster.run_ok(&["kv", "put", "a", "b"]);
    let mut backup_command = cluster.command(&["backup", "-"]);
    let mut child = backup_command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert!(text(&output.stderr).contains("the reader closed the pipe"), "{output:?}");
    assert_eq!(output.status.code(), Some(1));

    let mut closed = Command::new("sh");
    closed
        .args(["-c", "exec \"$@\" >&-", "sh"])
        .arg(backup_command.get_program())
        .args(backup_command.get_args());
    closed.envs(backup_command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = closed.output().unwrap();
    assert!(text(&output.stderr).contains("standard output is closed"), "{output:?}");
    assert_eq!(output.status.code(), Some(2));
}
