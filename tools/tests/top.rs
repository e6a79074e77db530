//! The commands whose output depends on a terminal: `sequor top`, while a broker is killed and a group falls behind,
//! and `sequor tail`.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Output},
};

use sequor_test_support::require_program;
use serde_json::Value;

use crate::cluster::{Cluster, wait_for};

/// A terminal that runs a shell command. It has its own tmux server, which is killed when this is dropped.
struct Tmux(PathBuf);

impl Tmux {
    /// Runs a shell command in a terminal of 80 by 24 characters.
    fn start(cluster: &Cluster, command: &str) -> Self {
        let tmux = Self(cluster.path("tmux"));
        tmux.run(&["new-session", "-d", "-x", "80", "-y", "24", command]).unwrap();
        tmux
    }

    fn run(&self, args: &[&str]) -> std::io::Result<Output> {
        let mut tmux = Command::new("tmux");
        tmux.env("SHELL", "/bin/sh").args(["-u", "-f", "/dev/null", "-S"]).arg(&self.0).args(args).output()
    }

    fn press(&self, keys: &[&str]) {
        assert!(self.run(&[&["send-keys"], keys].concat()).unwrap().status.success());
    }

    /// Waits for a line that has these words in this order. Returns the whole screen.
    fn wait_for_line(&self, words: &[&str]) -> String {
        wait_for(&format!("{words:?} on the screen"), || {
            let screen = String::from_utf8(self.run(&["capture-pane", "-p"]).unwrap().stdout).unwrap();
            let has_all = |line: &str| {
                let mut found = line.split_whitespace();
                words.iter().all(|word| found.any(|found| found == *word))
            };
            screen.lines().any(has_all).then_some(screen)
        })
    }
}

impl Drop for Tmux {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Ok(screen) = self.run(&["capture-pane", "-p"])
        {
            eprintln!("{}", String::from_utf8_lossy(&screen.stdout));
        }
        let _gone = self.run(&["kill-server"]);
    }
}

/// Starts a cluster that has a schedule and a consumer group with no members.
fn start_with_group_and_schedule() -> Cluster {
    let cluster = Cluster::start();
    cluster.run_ok(&["consumer", "run", "billing", "--until-end", "--", "cat"]);
    cluster.run_ok(&["cron", "add", "report", "30 2 * * *", "--", "/bin/true"]);
    cluster
}

fn append(cluster: &Cluster, producer: &str, records: usize) {
    let file = cluster.path("lines");
    fs::write(&file, "line\n".repeat(records)).unwrap();
    cluster.run_ok(&["append", "--producer", producer, file.to_str().unwrap()]);
}

#[test]
fn terminal_shows_a_killed_leader_and_a_lagging_group() {
    require_program("tmux");
    let mut cluster = start_with_group_and_schedule();
    let program = env!("CARGO_BIN_EXE_sequor");
    let context = cluster.path("made/context.toml");
    let top = format!("'{program}' --context '{}' top", context.display());
    let line =
        format!("was=$(stty -g); {top}; echo code $?; [ $(stty -g) = $was ] && echo as before; read line");
    let tmux = Tmux::start(&cluster, &line);
    let leader = cluster.wait_for_leader();
    let id = &(leader + 1).to_string();
    tmux.wait_for_line(&[id, "leader", env!("CARGO_PKG_VERSION")]);
    tmux.wait_for_line(&["billing", "0"]);
    tmux.wait_for_line(&["report", "in"]);
    let screen = tmux.wait_for_line(&["id", "role", "clients"]);
    assert!(!screen.contains('…'), "nothing is cut off at 80 by 24: {screen}");
    tmux.press(&["?"]);
    tmux.wait_for_line(&["token", "the", "fencing", "token"]);
    tmux.press(&["?"]);
    assert!(tmux.run(&["resize-window", "-x", "140", "-y", "40"]).unwrap().status.success());

    cluster.kill(leader);
    append(&cluster, "first", 700);
    tmux.wait_for_line(&[id, "unreachable"]);
    tmux.wait_for_line(&["was", "elected", "leader"]);
    tmux.wait_for_line(&["billing", "700"]);
    tmux.wait_for_line(&["first", "700", "open"]);
    tmux.wait_for_line(&["699", "first", "line"]);
    tmux.press(&["Down", "Tab", "Enter"]);
    tmux.wait_for_line(&["group", "billing"]);
    append(&cluster, "second", 800);
    tmux.wait_for_line(&["lag,", "at", "most", "1,500"]);

    cluster.launch(leader);
    tmux.press(&["Enter", "s"]);
    tmux.wait_for_line(&["sorted", "by", "urgency"]);
    tmux.wait_for_line(&["Broker", id, "has", "caught", "up:"]);
    tmux.press(&["q"]);
    let screen = tmux.wait_for_line(&["as", "before"]);
    assert!(screen.contains("code 0") && !screen.contains("billing"), "{screen}");
}

#[test]
fn tail_prints_a_table_on_a_terminal_and_values_into_a_pipe() {
    require_program("tmux");
    let cluster = Cluster::start();
    append(&cluster, "first", 2);
    let tail = format!(
        "'{}' --context '{}' tail",
        env!("CARGO_BIN_EXE_sequor"),
        cluster.path("made/context.toml").display()
    );
    let tmux = Tmux::start(&cluster, &format!("{tail}; {tail} | wc -c | sed 's/$/ bytes/'; read line"));

    tmux.wait_for_line(&["offset", "time", "producer", "key", "value"]);
    tmux.wait_for_line(&["1", "first", "-", "line"]);
    tmux.wait_for_line(&["10", "bytes"]);
}

#[test]
fn without_a_terminal_top_prints_one_snapshot() {
    let mut cluster = start_with_group_and_schedule();
    append(&cluster, "first", 3);
    let program = env!("CARGO_BIN_EXE_sequor");
    let context = cluster.path("made/context.toml");
    let in_lock = |words: &[&str]| {
        let top = [program, "--context", context.to_str().unwrap(), "top"];
        let lock = ["elect", "deploy", "a\u{1b}[2Jb", "--"];
        String::from_utf8(cluster.run_ok(&[&lock[..], &top, words].concat())).unwrap()
    };
    let text = in_lock(&[]);
    assert!(text.contains("a\\u{1b}[2Jb") && !text.contains('\u{1b}'), "{text}");
    assert!(
        ["is the leader in term", "billing", "deploy", "report"].iter().all(|word| text.contains(word)),
        "{text}"
    );

    let round: Value = serde_json::from_str(&in_lock(&["-o", "json"])).unwrap();
    let leader = &round["brokers"][round["leader"].as_u64().unwrap() as usize - 1]["metrics"];
    assert_eq!((&leader["version"], &leader["end_offset"]), (&env!("CARGO_PKG_VERSION").into(), &3.into()));
    assert!(leader["reads_per_s"].as_f64() > Some(0.0) && leader["memory"].as_u64() > Some(0), "{leader}");
    assert_eq!(round["groups"]["rows"][0]["lag"], 3);
    assert!(round["locks"]["rows"][0]["holders"][0]["fencing_token"].is_u64(), "{round}");
    assert!(cluster.status().iter().any(|broker| broker["version"] == env!("CARGO_PKG_VERSION")));

    (0..2).for_each(|broker| cluster.kill(broker));
    let leaderless = cluster.run(&["top"]);
    assert_eq!(leaderless.status.code(), Some(5), "{leaderless:?}");
    assert!(
        String::from_utf8_lossy(&leaderless.stdout).starts_with("no leader; 1 of 3 reachable"),
        "{leaderless:?}"
    );
}
