//! Tests with a slow or stalled reader of stdout and stderr: commands keep running, and dropped output is reported.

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

use crate::cluster::{Cluster, sequor, shell_exit_code, wait_for};

/// Returns a pipe whose buffer is full of zeros, so that any write blocks.
pub(crate) fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(&[0; 4096]).is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    (reader, writer)
}

/// Reads a pipe to its end, a few bytes at a time. Returns the text without the zeros of [`full_pipe`].
fn read_slowly(mut reader: PipeReader) -> String {
    let mut all = Vec::new();
    let mut chunk = [0; 16];
    while let count @ 1.. = reader.read(&mut chunk).unwrap() {
        all.extend(chunk[..count].iter().filter(|byte| **byte != 0));
    }
    String::from_utf8(all).unwrap()
}

fn terminate(child: &mut Child) -> Option<i32> {
    kill_process(Pid::from_child(child), Signal::TERM).unwrap();
    shell_exit_code(wait_for("the process to exit on SIGTERM", || child.try_wait().unwrap()))
}

/// Starts a job with these commands as its steps, and both outputs in one pipe.
fn spawn_job(cluster: &Cluster, name: &str, scripts: [&str; 2], output: PipeWriter) -> Child {
    let step =
        |(number, script)| format!("[[step]]\nname = 's{number}'\ncommand = ['sh', '-c', '{script}']\n");
    let steps: String = (1..).zip(scripts).map(step).collect();
    fs::write(cluster.path(name), format!("name = '{name}'\n{steps}")).unwrap();
    let mut run = cluster.command(&["run", name, "--id", "1"]);
    run.current_dir(cluster.path("")).stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap()
}

#[test]
fn brokers_with_a_blocked_stderr_serve_and_stop() {
    let cluster = Cluster::create("127.0.0.1");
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

    cluster.wait_for_leader();
    cluster.run_ok(&["kv", "put", "key", "value"]);
    for mut broker in brokers {
        assert_eq!(terminate(&mut broker), Some(0));
    }
}

#[test]
fn job_is_not_blocked_by_its_reader_and_keeps_the_order_of_its_lines() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let is_done = |name: &str| wait_for("the last step", || cluster.path(name).exists().then_some(()));
    let numbers = |last: u64| (1..=last).map(|number| format!("{number}\n")).collect::<String>();

    // The job finishes before its output is read.
    let (reader, output) = full_pipe();
    let mut stuck = spawn_job(&cluster, "stuck", ["seq 400000 >&2", "touch stuck.done"], output);
    is_done("stuck.done");
    let text = read_slowly(reader);
    assert!(stuck.wait().unwrap().success());
    let (kept, rest) = text.split_once('{').expect("a line reports the dropped output");
    let (gap, rest) = rest.split_once('\n').unwrap();
    let gap: Value = serde_json::from_str(&format!("{{{gap}")).unwrap();
    let kept = kept.trim_end();
    let all = numbers(400_000);
    assert!(all.starts_with(kept));
    assert!((all.len() - kept.len()).abs_diff(gap["bytes"].as_u64().unwrap() as usize) <= 1, "{gap}");
    assert!(rest.starts_with("s1  done") && rest.contains("\ns2  done"), "stdout loses nothing: {rest}");

    // Write more output to a slow reader than the output queue holds.
    let (reader, output) = io::pipe().unwrap();
    let mut slow = spawn_job(&cluster, "slow", ["seq 300000 >&2", "true"], output);
    assert!(read_slowly(reader).starts_with(&(numbers(300_000) + "s1  done")));
    assert!(slow.wait().unwrap().success());

    // A command whose stdout is still blocked has not finished, so SIGTERM interrupts it.
    let (_reader, output) = full_pipe();
    let mut ended = spawn_job(&cluster, "ended", ["true", "touch ended.done"], output);
    is_done("ended.done");
    assert_eq!(terminate(&mut ended), Some(143));
}

#[test]
fn log_format_is_text_or_json_as_requested() {
    let cluster = Cluster::create("127.0.0.1");
    let first_line = |format: &[&str]| {
        let mut status = cluster.command(&["--log", "trace", "--request-timeout", "100ms", "status"]);
        let text = String::from_utf8(status.args(format).output().unwrap().stderr).unwrap();
        text.lines().next().unwrap().to_owned()
    };
    assert!(first_line(&[]).starts_with("{\"timestamp\""));
    let text = first_line(&["--log-format", "text"]);
    assert!(text.starts_with("20") && !text.contains('\u{1b}'), "{text}");
}

fn source_files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { source_files(&path) } else { vec![path] }).collect()
}

/// Returns every line of production code with its file, without tests and comments.
pub(crate) fn production_lines() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let crates = [
        "wal",
        "client",
        "client/protocol",
        "client/transport",
        "broker",
        "broker/sim",
        "tools",
        "tools/cli-common",
        "client/jobs",
        "tools/migrate/state",
        "tools/migrate",
        "tools/gateway",
    ];

    let files = crates.iter().flat_map(|name| source_files(&root.join(name).join("src")));
    let mut all = Vec::new();
    for path in files.filter(|path| !path.ends_with("tests.rs")) {
        let text = fs::read_to_string(&path).unwrap_or_default();
        let lines = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap().lines().map(str::trim);
        all.extend(lines.filter(|line| !line.starts_with("//")).map(|line| (path.clone(), line.to_owned())));
    }
    all
}

#[test]
fn no_code_bypasses_the_output_queues() {
    // `process::exit` would skip flushing the queues.
    let direct =
        ["stderr()", "stdout()", "print!(", "println!(", "dbg!(", "process::exit(", "ProgressBar::new"];
    let harmless = ["().is_terminal()", "_stdout()", "_stderr()", "was_closed_at_startup(", "tcgetwinsize("];

    let allowed = [
        ("tools/cli-common/src/terminal/output_queue.rs", "as_fd()"),
        ("tools/cli-common/src/terminal/buffered_stdout.rs", "try_clone_to_owned()"),
        // Allowed exception: the help text, which is printed before anything runs.
        ("tools/cli-common/src/arg_parsing.rs", "error.print()"),
        // These two calls follow a flush.
        ("broker/src/io/process/signals.rs", "process::exit(code)"),
        ("tools/cli-common/src/process_lifecycle.rs", "process::exit("),
        // Allowed exception: the library prints only in a program without a `tracing` subscriber.
        ("client/src/warning.rs", "eprintln!"),
        // Allowed exception: this output is only used in users' tests.
        ("broker/sim/src/virtual_cluster/simulator_handle.rs", "panicked with seed"),
    ];

    let is_allowed = |path: &Path, line: &str| {
        harmless.iter().any(|word| line.contains(word))
            || allowed.iter().any(|(file, word)| path.ends_with(file) && line.contains(word))
    };
    let mut found = production_lines();
    found.retain(|(path, line)| direct.iter().any(|word| line.contains(word)) && !is_allowed(path, line));
    assert!(found.is_empty(), "use `output` and `stderr` of tools/cli-common instead: {found:#?}");
}
