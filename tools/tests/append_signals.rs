//! Signals during `append`: the lines that were read are written, and the progress is reported.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
};

use rustix::process::Signal;

use crate::cluster::{Cluster, append_process::append, send_signal, shell_exit_code, wait_for};

/// A running `append` whose input the test writes. It is killed when dropped.
struct RunningAppend {
    child: Child,
    input: Option<ChildStdin>,
    acks: BufReader<ChildStdout>,
}

impl RunningAppend {
    fn start(mut command: Command) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let input = child.stdin.take();
        let output = child.stdout.take().unwrap();
        Self { child, input, acks: BufReader::new(output) }
    }

    fn write(&mut self, text: &str) {
        self.input.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
    }

    /// Writes two lines and waits until the first is in flight: `append` reads the second only after it has sent the
    /// first.
    fn send_without_ack(&mut self, lines: [&str; 2]) {
        for line in lines {
            self.write(line);
            let input = self.input.as_ref().unwrap();
            wait_for("the line to be read", || {
                (rustix::io::ioctl_fionread(input).unwrap() == 0).then_some(())
            });
        }
    }

    /// Writes one line and waits until it is acknowledged.
    fn append(&mut self, line: &str) {
        self.write(line);
        let mut ack = String::new();
        self.acks.read_line(&mut ack).unwrap();
        assert!(ack.contains(r#""records":1,"#), "{ack}");
    }

    fn send_signal(&self, signal: Signal) {
        send_signal(&self.child, signal);
    }

    /// Waits for the process to exit. Returns its exit code and stderr.
    fn wait(mut self) -> (Option<i32>, String) {
        let status = wait_for("append to exit", || self.child.try_wait().unwrap());
        let mut stderr = String::new();
        self.child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
        // A shell aborts its script on Ctrl-C only if the command was terminated by the signal.
        assert_ne!(status.code(), Some(130), "{stderr}");
        (shell_exit_code(status), stderr)
    }
}

impl Drop for RunningAppend {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ended = self.child.kill();
        let _ended = self.child.wait();
    }
}

fn read_log(cluster: &Cluster) -> String {
    String::from_utf8(cluster.run_ok(&["tail", "--from", "0"])).unwrap()
}

#[test]
fn interrupted_append_writes_what_it_read_and_reports_its_progress() {
    let cluster = Cluster::start_single();
    let signals =
        [(Signal::INT, 130, "SIGINT"), (Signal::TERM, 143, "SIGTERM"), (Signal::HUP, 129, "SIGHUP")];
    let mut all = String::new();
    for (signal, code, name) in signals {
        let mut running =
            RunningAppend::start(cluster.command(&["append", "-o", "json", "--producer", name]));
        running.append("a\n");
        running.append("b\n");
        running.write("half a line");
        running.send_signal(signal);

        let (ended, stderr) = running.wait();
        assert_eq!(ended, Some(code), "{stderr}");
        for expected in ["only the lines up to 2 are known to be written. Run the same command again", name] {
            assert!(stderr.contains(expected), "{expected}: {stderr}");
        }

        let (code, _, stderr) = append(&cluster, &["--producer", name], b"a\nb\nhalf a line\n");
        assert_eq!(code, 0, "{stderr}");
        assert!(
            stderr.contains("2 lines were already there (the newest 1 compared); appended 1 in"),
            "{stderr}"
        );
        all += "a\nb\nhalf a line\n";
    }
    assert_eq!(read_log(&cluster), all);
}

#[test]
fn interrupted_append_warns_if_rerunning_it_would_duplicate_records() {
    let cluster = Cluster::start_single();
    let mut rest =
        RunningAppend::start(cluster.command(&["append", "-o", "json", "--producer", "p", "--continue"]));
    let mut session = RunningAppend::start(cluster.command(&["append", "-o", "json"]));
    rest.append("a\n");
    session.append("b\n");

    let expected = [
        "the first 1 line of this input is written, and nothing after that. Do not run",
        "Running the same command again would",
    ];
    for (running, expected) in [rest, session].into_iter().zip(expected) {
        running.send_signal(Signal::TERM);
        let (code, stderr) = running.wait();
        assert_eq!(code, Some(143), "{stderr}");
        assert!(stderr.contains(expected) && stderr.contains("SIGTERM"), "{stderr}");
    }
}

#[test]
fn first_signal_waits_for_batches_in_flight_and_the_second_exits_at_once() {
    let mut cluster = Cluster::start();
    let mut running = RunningAppend::start(cluster.command(&["append", "-o", "json", "--producer", "p"]));
    running.append("a\n");
    cluster.kill_all();
    running.send_without_ack(["b\n", "c\n"]);
    running.send_signal(Signal::INT);
    let mut expected = String::new();
    BufReader::new(running.child.stderr.as_mut().unwrap()).read_line(&mut expected).unwrap();
    assert!(expected.contains("Ctrl-C again"), "{expected}");

    running.send_signal(Signal::TERM);
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(143), "{stderr}");
    assert!(
        stderr.contains("may or may not have been written") && stderr.contains("producer show"),
        "{stderr}"
    );
}

#[test]
fn signals_ignored_by_the_parent_stay_ignored() {
    let cluster = Cluster::start_single();
    let plain = cluster.command(&["append", "-o", "json", "--producer", "p"]);
    let mut ignoring = Command::new("sh");
    ignoring
        .args(["-c", r#"trap "" INT HUP; exec "$0" "$@""#])
        .arg(plain.get_program())
        .args(plain.get_args());

    let mut running = RunningAppend::start(ignoring);
    running.append("a\n");
    running.send_signal(Signal::INT);
    running.send_signal(Signal::HUP);
    running.append("b\n");
    running.input = None;
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(read_log(&cluster), "a\nb\n");
}
