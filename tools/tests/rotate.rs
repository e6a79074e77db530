//! Log rotation by processes that are killed at arbitrary moments.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, OpenOptions},
    io::Write as _,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    process::{Command, Stdio},
    thread::sleep,
    time::Duration,
};

use crate::cluster::{Cluster, env_number_or};

/// Returns the lines of a log and of its rotated files, by file name suffix.
fn lines_by_suffix(log: &Path) -> BTreeMap<String, Vec<String>> {
    let name = log.file_name().unwrap().to_str().unwrap();
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(log.parent().unwrap()).unwrap() {
        let entry = entry.unwrap();
        let Some(rest) = entry.file_name().to_str().unwrap().strip_prefix(name).map(str::to_owned) else {
            continue;
        };
        let text = if rest.ends_with(".gz") {
            String::from_utf8(Command::new("gzip").args(["-dc"]).arg(entry.path()).output().unwrap().stdout)
        } else {
            String::from_utf8(fs::read(entry.path()).unwrap())
        };
        found.insert(rest, text.unwrap().lines().map(str::to_owned).collect());
    }
    found
}

#[test]
fn each_log_is_rotated_once_and_keeps_its_lines_despite_kills() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let logs = cluster.path("logs");
    fs::create_dir(&logs).unwrap();

    for round in 0..env_number_or("SEQUOR_TEST_ROUNDS", 6) {
        let one = logs.join(format!("{round}-one.log"));
        let two = logs.join(format!("{round}-two.log"));
        let hook_log = logs.join(format!("{round}-told"));
        fs::write(&one, "first\n").unwrap();
        fs::write(&two, "first\n").unwrap();

        let rotate = || {
            let name = format!("round-{round}");
            let mut rotate =
                cluster.command(&["rotate", &name, "--every", "month", "--compress", "--ttl", "1s"]);
            rotate.args((round % 2 == 1).then_some("--copy")).args([&one, &two]);
            rotate.args(["--", "sh", "-c", &format!("echo \"$SEQUOR_ROTATED\" >> {}", hook_log.display())]);
            rotate.stdout(Stdio::null());
            rotate
        };
        let mut killed = rotate().spawn().unwrap();

        // Vary the moment of the kill from before the process connects until after it has finished.
        sleep(Duration::from_millis(round * 37 % 200));
        killed.kill().unwrap();
        killed.wait().unwrap();
        assert!(rotate().status().unwrap().success());

        for log in [&one, &two] {
            OpenOptions::new().append(true).open(log).unwrap().write_all(b"second\n").unwrap();
        }
        assert!(rotate().status().unwrap().success());

        for log in [&one, &two] {
            let found = lines_by_suffix(log);
            assert_eq!(found[""], ["second"], "round {round}: {found:?}");
            assert_eq!(found.values().flatten().count(), 2, "round {round}: {found:?}");
        }

        let hook_log = fs::read_to_string(hook_log).unwrap();
        assert!(
            [2, 4].contains(&hook_log.lines().count()),
            "only an interrupted command runs again: {hook_log}"
        );
    }
}

#[test]
fn work_left_by_earlier_periods_is_finished_in_the_next_one() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let logs = cluster.path("logs");
    fs::create_dir(&logs).unwrap();
    let rotate = |log: &str, more: &[&str]| {
        fs::write(logs.join(log), "a line\n").unwrap();
        let mut rotate = cluster.command(&["rotate", "consul", "--no-create"]);
        assert!(rotate.args(more).arg(logs.join(log)).stdout(Stdio::null()).status().unwrap().success());
    };
    rotate("1.log", &["--every", "day"]);
    assert!(!logs.join("1.log").exists());
    let old = fs::File::create(logs.join("1.log-20200101")).unwrap();
    old.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
    drop(old);
    // The application has restarted with another log file, and a new period has started.
    rotate("2.log", &["--every", "hour", "--max-age", "14d"]);
    let left = fs::read_dir(&logs).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut left: Vec<_> = left.collect();
    left.sort_unstable();
    assert!(
        left.len() == 2 && left[0].starts_with("1.log-20") && left[1].starts_with("2.log-20"),
        "{left:?}"
    );

    // The command fails until the day is over. On the next day the new log is empty, because the application still
    // writes to the old one.
    let log = cluster.path("shop.log");
    let hook_log = cluster.path("told");
    fs::write(&log, "a line\n").unwrap();
    let rotate = |zone: &str, command: &str| {
        let mut rotate = cluster.command(&["rotate", "shop", "--timezone", zone]);
        rotate.arg(&log).args(["--", "sh", "-c", command]).stdout(Stdio::null()).stderr(Stdio::null());
        rotate.status().unwrap().success()
    };
    let today = "Pacific/Pago_Pago";
    let tomorrow = "Pacific/Kiritimati";
    let hook = format!("echo \"$SEQUOR_ROTATED\" >> {}", hook_log.display());
    assert!(!rotate(today, "exit 1") && !rotate(tomorrow, "exit 1"));
    assert!(rotate(tomorrow, &hook) && rotate(tomorrow, &hook));
    let hook_log = fs::read_to_string(hook_log).unwrap();
    assert!(
        hook_log.lines().count() == 1 && hook_log.starts_with(&format!("{}-20", log.display())),
        "{hook_log}"
    );

    // Reuse the rotation name for another log file, as when a crontab line is copied.
    let other = cluster.path("other.log");
    fs::write(&other, "a line\n").unwrap();
    let mut copied = cluster.command(&["rotate", "shop", "--timezone", tomorrow]);
    let rejected = copied.arg(&other).output().unwrap();
    assert_eq!(rejected.status.code(), Some(3), "the other log would count as rotated: {rejected:?}");

    // Use two file names that differ only in bytes that are not UTF-8.
    let in_latin_1 = [b"m\xfcller.log", b"m\xf6ller.log"].map(|name| logs.join(OsStr::from_bytes(name)));
    in_latin_1.iter().for_each(|log| fs::write(log, "a line\n").unwrap());
    let mut rotate = cluster.command(&["rotate", "latin-1"]);
    assert!(rotate.args(&in_latin_1).stdout(Stdio::null()).status().unwrap().success());
    assert!(in_latin_1.iter().all(|log| fs::metadata(log).unwrap().len() == 0));
}

#[test]
fn old_file_is_kept_while_a_process_writes_to_it() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let log = cluster.path("app.log");
    for name in ["app.log", "app.log-20200101", "app.log-20200102", "app.log-20200103"] {
        fs::write(cluster.path(name), "a line\n").unwrap();
    }

    let _writer = OpenOptions::new().append(true).open(cluster.path("app.log-20200101")).unwrap();
    let _reader = fs::File::open(cluster.path("app.log-20200103")).unwrap();
    let done = cluster.run(&["rotate", "app", "--compress", "--keep", "2", log.to_str().unwrap()]);
    assert!(String::from_utf8_lossy(&done.stderr).contains("app.log-20200101 is skipped"), "{done:?}");
    let old: Vec<_> = lines_by_suffix(&log).into_keys().filter(|name| name.starts_with("-2020")).collect();
    assert_eq!(old, ["-20200101", "-20200103.gz"]);
}
