//! The messages that a user at a terminal sees while a command waits for its cluster.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    net::UdpSocket,
    process::{Child, Command, Stdio},
};

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

use crate::cluster::{Cluster, sequor};

/// A command whose stderr is a terminal. It is killed when dropped.
struct TerminalCommand {
    child: Child,
    terminal_output: BufReader<File>,
}

impl TerminalCommand {
    fn start(mut command: Command) -> Self {
        let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&terminal).unwrap();
        unlockpt(&terminal).unwrap();
        let name = ptsname(&terminal, Vec::new()).unwrap().into_string().unwrap();
        let stderr = File::options().write(true).open(name).unwrap();
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr).spawn().unwrap();
        Self { child, terminal_output: BufReader::new(terminal.into()) }
    }

    /// Returns the next line of stderr. Blocks for as long as the command prints none.
    fn read_stderr_line(&mut self) -> String {
        let mut line = String::new();
        self.terminal_output.read_line(&mut line).unwrap();
        line
    }
}

impl Drop for TerminalCommand {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ended = self.child.kill();
        let _ended = self.child.wait();
    }
}

#[test]
fn waiting_message_names_the_unresponsive_address() {
    let dir = tempfile::tempdir().unwrap();
    // The socket accepts datagrams but never responds, like a hanging broker.
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let mut command = sequor();
    command.current_dir(dir.path()).args(["certs", "init", "made", "--brokers", "1", "--listen", &address]);
    assert!(command.output().unwrap().status.success());

    fs::rename(dir.path().join("made"), dir.path().join("sequor-dev")).unwrap();
    let mut command = sequor();
    command.current_dir(dir.path()).arg("tail");
    let message = TerminalCommand::start(command).read_stderr_line();
    assert!(
        message.contains(&format!("waiting for a broker at {address}: is `sequor dev` running?")),
        "{message}"
    );
}

#[test]
fn waiting_message_reports_that_there_is_no_leader() {
    let mut cluster = Cluster::start();
    cluster.wait_for_leader();
    cluster.kill(0);
    cluster.kill(1);
    let mut waiting = TerminalCommand::start(cluster.command(&["append", "/dev/null"]));
    let message = waiting.read_stderr_line();
    assert!(message.contains("no leader is reachable"), "{message}");

    cluster.launch(0);
    let message = waiting.read_stderr_line();
    assert!(message.contains("the cluster is reachable again"), "{message}");
}
