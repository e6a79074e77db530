//! Outputs that nobody reads, or that somebody reads slowly: no work waits for them, and nothing is lost in silence.

use std::{
    fs,
    io::{self, PipeReader, PipeWriter, Read as _, Write as _},
    path::{Path, PathBuf},
    process::Child,
};

use rustix::{
    fs::{OFlags, fcntl_setfl},
    process::{Pid, Signal, kill_process},
};
use serde_json::Value;

use crate::cluster::{Cluster, ended, sequor, wait_for};

/// A pipe that takes no further byte. It is full of zeros.
pub(crate) fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(&[0; 4096]).is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    (reader, writer)
}

/// All that is written to a pipe, without the zeros of [`full_pipe`]. It takes a few bytes at a time.
fn read(mut reader: PipeReader) -> String {
    let (mut all, mut piece) = (Vec::new(), [0; 16]);
    while let count @ 1.. = reader.read(&mut piece).unwrap() {
        all.extend(piece[..count].iter().filter(|byte| **byte != 0));
    }
    String::from_utf8(all).unwrap()
}

fn terminate(child: &mut Child) -> Option<i32> {
    kill_process(Pid::from_child(child), Signal::TERM).unwrap();
    ended(wait_for("SIGTERM to end it", || child.try_wait().unwrap()))
}

/// Starts a job with these commands as its steps, and both outputs in one pipe.
fn job(cluster: &Cluster, name: &str, scripts: [&str; 2], output: PipeWriter) -> Child {
    let step =
        |(number, script)| format!("[[step]]\nname = 's{number}'\ncommand = ['sh', '-c', '{script}']\n");
    let steps: String = (1..).zip(scripts).map(step).collect();
    fs::write(cluster.path(name), format!("name = '{name}'\n{steps}")).unwrap();
    let mut run = cluster.command(&["run", name, "--id", "1"]);
    run.current_dir(cluster.path("")).stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap()
}

#[test]
fn brokers_whose_logs_nobody_reads_serve_and_stop() {
    let cluster = Cluster::make("127.0.0.1");
    let (_reader, log) = full_pipe();
    let brokers = [1, 2].map(|id| {
        let mut serve = sequor();
        serve.args(["serve", "--set", "segment_bytes=8388608", "--config"]);
        serve
            .arg(cluster.path(&format!("made/broker-{id}.toml")))
            .stderr(log.try_clone().unwrap())
            .spawn()
            .unwrap()
    });
    cluster.leader();
    cluster.ok(&["kv", "put", "key", "value"]);
    for mut broker in brokers {
        assert_eq!(terminate(&mut broker), Some(0));
    }
}

#[test]
fn a_job_waits_for_no_reader_and_its_lines_keep_their_order() {
    let cluster = Cluster::start();
    cluster.leader();
    let is_done = |name: &str| wait_for("the last step", || cluster.path(name).exists().then_some(()));
    let numbers = |last: u64| (1..=last).map(|number| format!("{number}\n")).collect::<String>();

    // The job is done before anybody reads.
    let (reader, output) = full_pipe();
    let mut stuck = job(&cluster, "stuck", ["seq 400000 >&2", "touch stuck.done"], output);
    is_done("stuck.done");
    let said = read(reader);
    assert!(stuck.wait().unwrap().success());
    let (kept, rest) = said.split_once('{').expect("a line says what is dropped");
    let (gap, rest) = rest.split_once('\n').unwrap();
    let gap: Value = serde_json::from_str(&format!("{{{gap}")).unwrap();
    let (kept, all) = (kept.trim_end(), numbers(400_000));
    assert!(all.starts_with(kept));
    assert!((all.len() - kept.len()).abs_diff(gap["bytes"].as_u64().unwrap() as usize) <= 1, "{gap}");
    assert!(rest.starts_with("s1  done") && rest.contains("\ns2  done"), "stdout loses nothing: {rest}");

    // A slow reader gets more than the queue holds.
    let (reader, output) = io::pipe().unwrap();
    let mut slow = job(&cluster, "slow", ["seq 300000 >&2", "true"], output);
    assert!(read(reader).starts_with(&(numbers(300_000) + "s1  done")));
    assert!(slow.wait().unwrap().success());

    // What stdout has not taken is not done.
    let (_reader, output) = full_pipe();
    let mut ended = job(&cluster, "ended", ["true", "touch ended.done"], output);
    is_done("ended.done");
    assert_eq!(terminate(&mut ended), Some(143));
}

#[test]
fn the_log_is_text_or_json_as_asked() {
    let cluster = Cluster::make("127.0.0.1");
    let first_line = |format: &[&str]| {
        let mut status = cluster.command(&["--log", "trace", "--deadline", "100ms", "status"]);
        let said = String::from_utf8(status.args(format).output().unwrap().stderr).unwrap();
        said.lines().next().unwrap().to_owned()
    };
    assert!(first_line(&[]).starts_with("{\"timestamp\""));
    let text = first_line(&["--log-format", "text"]);
    assert!(text.starts_with("20") && !text.contains('\u{1b}'), "{text}");
}

fn sources(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] }).collect()
}

/// The code of the programs, without tests and comments: each line with its file.
pub(crate) fn product_lines() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let crates = ["wal", "client", "broker", "tools", "tools/jobs", "tools/migrate", "tools/gateway"];
    let files = crates.iter().flat_map(|name| sources(&root.join(name).join("src")));
    let mut all = Vec::new();
    for path in files.filter(|path| !path.ends_with("tests.rs")) {
        let text = fs::read_to_string(&path).unwrap_or_default();
        let lines = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap().lines().map(str::trim);
        all.extend(lines.filter(|line| !line.starts_with("//")).map(|line| (path.clone(), line.to_owned())));
    }
    all
}

#[test]
fn no_program_writes_past_the_queues() {
    // `process::exit` would leave the queues full.
    let direct =
        ["stderr()", "stdout()", "print!(", "println!(", "dbg!(", "process::exit(", "ProgressBar::new"];
    let harmless = ["().is_terminal()", "_stdout()", "_stderr()", "is_closed(", "tcgetwinsize("];
    let allowed = [
        ("tools/src/terminal/outlet.rs", "as_fd()"),
        ("tools/src/terminal/output.rs", "try_clone_to_owned()"),
        // The help, before anything runs.
        ("tools/src/command_line/cli.rs", "said.print()"),
        ("broker/src/io/signals.rs", "process::exit(code)"),
        // Only in the tests of users.
        ("broker/src/testing/simulation/stage.rs", "has the seed"),
    ];
    let is_allowed = |path: &Path, line: &str| {
        harmless.iter().any(|word| line.contains(word))
            || allowed.iter().any(|(file, word)| path.ends_with(file) && line.contains(word))
    };
    let mut found = product_lines();
    found.retain(|(path, line)| direct.iter().any(|word| line.contains(word)) && !is_allowed(path, line));
    assert!(found.is_empty(), "use `output` and `stderr` of tools/src instead: {found:#?}");
}
