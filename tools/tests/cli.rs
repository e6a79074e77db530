//! The command line as a script sees it: exit codes, what is on stdout, what is on stderr.

use std::{
    any::Any,
    fs,
    io::{BufRead as _, BufReader},
    net::{TcpListener, UdpSocket},
    path::Path,
    process::{Output, Stdio},
    time::Instant,
};

use sequor_wal::disk::mmap::MmapDisk;

use crate::cluster::{DEADLINE, code, free_listen, paste, said, sequor};

#[test]
fn wrong_usage_is_code_2() {
    let cases: [&[&str]; 20] = [
        &[],
        &["appendd"],
        &["append"],
        &["append", "--producer", "p", "--batch", "0"],
        &["append", "--producer", "p", "--in-flight", "none"],
        &["tail", "--from", "middle"],
        &["tail", "-n", "+5"],
        &["tail", "some-topic"],
        &["tail", "-3", "-n", "3"],
        &["tail", "--since", "2026-12-20T12:00:00"],
        &["tail", "--since", "10m", "--from", "0"],
        &["consumer", "seek", "group"],
        &["consumer", "seek", "group", "0", "--since", "10m"],
        &["status", "--deadline", "3600"],
        &["certs", "init", "x", "--listen", "localhost"],
        &["certs", "init", "x", "--brokers", "0"],
        &["certs", "init", "x", "--brokers", "10"],
        &["certs", "init", "x", "--listen", "0.0.0.0:7400"],
        &["certs", "init", "x", "--listen", "127.0.0.1:1,127.0.0.1:2,127.0.0.1:1"],
        &["append", "--version"],
    ];
    let dir = tempfile::tempdir().unwrap();
    for args in cases {
        let output = sequor().current_dir(dir.path()).args(args).output().unwrap();
        assert_eq!(code(&output), 2, "{args:?}: {}", said(&output));
        assert!(output.stdout.is_empty(), "{args:?}");
    }
    let level = sequor()
        .current_dir(dir.path())
        .args(["--log", "sequor=loud", "certs", "init", "x"])
        .output()
        .unwrap();
    assert_eq!(code(&level), 2, "{}", said(&level));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "it leaves nothing behind");
}

#[test]
fn help_and_version_are_data() {
    let help = sequor().arg("--help").output().unwrap();
    assert_eq!(code(&help), 0);
    let text = String::from_utf8(help.stdout).unwrap();
    for word in
        ["append", "tail", "status", "serve", "dev", "certs", "quickstart", "SEQUOR_CONTEXT", "Exit codes"]
    {
        assert!(text.contains(word), "{word} is not in the help");
    }
    let help = sequor().args(["certs", "init", "--help"]).output().unwrap();
    assert!(String::from_utf8(help.stdout).unwrap().contains("1 to 9"), "it says how many brokers");
    let help = sequor().args(["append", "--help"]).output().unwrap();
    let words: Vec<_> = str::from_utf8(&help.stdout).unwrap().split_whitespace().collect();
    let text = words.join(" ");
    for truth in [
        "the newest batches that the log remembers of this producer",
        "a last line without a line feed is not written if it comes from a pipe",
    ] {
        assert!(text.contains(truth), "{truth} is not in the help of append: {text}");
    }
    let version = sequor().arg("--version").output().unwrap();
    assert_eq!(String::from_utf8(version.stdout).unwrap(), format!("sequor {}\n", env!("CARGO_PKG_VERSION")));
}

#[test]
fn help_and_version_that_cannot_be_written_are_code_1() {
    for args in [&["--help"][..], &["--version"], &["append", "--help"], &["help", "tail"]] {
        let full = fs::File::options().write(true).open("/dev/full").unwrap();
        let output = sequor().args(args).stdout(full).stderr(Stdio::piped()).output().unwrap();
        assert_eq!(code(&output), 1, "{args:?}");
        assert!(said(&output).contains("cannot write to standard output"), "{args:?}: {}", said(&output));
        // And who reads no further has his reasons.
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = sequor().args(args).stdout(writer).stderr(Stdio::piped()).output().unwrap();
        assert_eq!((code(&output), said(&output)), (0, String::new()), "{args:?}");
    }
}

#[test]
fn a_number_that_is_none_is_told_what_it_has_to_be() {
    let cases: [&[&str]; 3] =
        [&["producer", "resolve", "p", "x"], &["tail", "-n", "-5.5"], &["wal", "dump", "d", "--from", "x"]];
    for args in cases {
        let output = sequor().args(args).output().unwrap();
        assert_eq!(code(&output), 2, "{args:?}");
        assert!(!said(&output).contains("digit"), "{args:?}: {}", said(&output));
    }
    let output = sequor().args(cases[0]).output().unwrap();
    assert!(said(&output).contains("a whole number, from 0"), "{}", said(&output));
}

#[test]
fn what_is_no_input_or_no_directory_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let made = dir.path().join("made");
    let output = sequor().args(["certs", "init", "--listen", "127.0.0.1:9"]).arg(&made).output().unwrap();
    assert_eq!(code(&output), 0, "{}", said(&output));
    let mut command = sequor();
    // Nobody is asked: there is nothing to append.
    let output = command
        .args(["append", "--context"])
        .arg(made.join("context.toml"))
        .arg(dir.path())
        .output()
        .unwrap();
    assert_eq!(code(&output), 1);
    assert!(
        said(&output).contains("cannot open") && said(&output).contains("directory"),
        "{}",
        said(&output)
    );
    let output = sequor().args(["wal", "verify"]).arg(made.join("broker-1.toml")).output().unwrap();
    assert_eq!(code(&output), 1);
    assert!(said(&output).contains("broker-1.toml is a file, and no data directory"), "{}", said(&output));
}

/// A command with one variable set in its environment.
fn with_variable(here: &Path, (variable, value): (&str, &str), args: &[&str]) -> Output {
    sequor().current_dir(here).env("HOME", here).env(variable, value).args(args).output().unwrap()
}

#[test]
fn a_wrong_variable_stops_only_who_uses_it_and_a_flag_wins() {
    let dir = tempfile::tempdir().unwrap();
    let run = |variable, args: &[&str]| with_variable(dir.path(), variable, args);
    let wrong = [("SEQUOR_DEADLINE", "soon"), ("SEQUOR_LOG", "loud"), ("SEQUOR_PRODUCER", &*"p".repeat(256))];

    // None of them matters to these.
    for (number, variable) in wrong.into_iter().enumerate() {
        let made = run(variable, &["certs", "init", &number.to_string(), "--listen", "127.0.0.1:9"]);
        assert_eq!(code(&made), 0, "{variable:?}: {}", said(&made));
        assert_eq!(code(&run(variable, &["append", "--help"])), 0, "{variable:?}");
    }
    // With the flag, it is the flag that counts, before or behind the command.
    let context = ["--context", "0/context.toml"];
    let flags = [["--deadline", "100ms"], ["--log", "warn"], ["--producer", "p"]];
    for (variable, flag) in wrong.into_iter().zip(flags) {
        let append = [&context[..], &["append", "/dev/null"], &flag, &["--deadline", "100ms"][..]];
        let append = append.concat();
        let append = if flag[0] == "--deadline" { &append[..append.len() - 2] } else { &append[..] };
        let output = run(variable, append);
        assert_eq!(
            code(&output),
            4,
            "{variable:?}: nobody serves there, which is found out: {}",
            said(&output)
        );
    }
    let before = run(wrong[0], &["--deadline", "100ms", "--context", "0/context.toml", "status"]);
    assert_eq!(code(&before), 4, "{}", said(&before));
    // Without it, the message names what is wrong, and no flag that nobody typed.
    for variable in wrong {
        let output = run(variable, &[&context[..], &["append", "/dev/null"]].concat());
        assert_eq!(code(&output), 2, "{}", said(&output));
        let told = format!("{}={} in the environment: ", variable.0, variable.1);
        assert!(said(&output).contains(&told) && !said(&output).contains("--"), "{}", said(&output));
    }
}

#[test]
fn a_broker_takes_its_flags_over_a_wrong_variable() {
    let dir = tempfile::tempdir().unwrap();
    let made =
        sequor().current_dir(dir.path()).args(["certs", "init", "x", "--brokers", "1"]).output().unwrap();
    assert_eq!(code(&made), 0, "{}", said(&made));
    let _lock = MmapDisk::open(dir.path().join("x/broker-1")).unwrap();
    let serve = ["serve", "--config", "x/broker-1.toml"];
    for (variable, flag) in [
        (("SEQUOR_DEADLINE", "soon"), None),
        (("SEQUOR_PRODUCER", ""), None),
        (("SEQUOR_ELECTION_MS", "soon"), Some("election_ms=300")),
        (("SEQUOR_TLS_CA_PEERS", "nowhere"), Some("tls.ca_peers=x/ca-peers.pem")),
    ] {
        let flags = flag.map(|flag| ["--set", flag]).into_iter().flatten();
        let args: Vec<_> = serve.into_iter().chain(flags).collect();
        let output = with_variable(dir.path(), variable, &args);
        assert_eq!(code(&output), 3, "{variable:?}: it gets as far as its directory: {}", said(&output));
    }
    let output = with_variable(dir.path(), ("SEQUOR_ELECTION_MS", "soon"), &serve);
    assert_eq!(code(&output), 2, "{}", said(&output));
    assert!(said(&output).contains("SEQUOR_ELECTION_MS=soon"), "{}", said(&output));
}

#[test]
fn who_appends_a_word_is_told_how() {
    let dir = tempfile::tempdir().unwrap();
    let output = sequor().current_dir(dir.path()).args(["append", "hello"]).output().unwrap();
    assert_eq!(code(&output), 1);
    assert!(said(&output).contains("there is no file hello"), "{}", said(&output));
    assert!(said(&output).contains("echo hello | sequor append"), "{}", said(&output));
    let output = sequor().current_dir(dir.path()).args(["append", "hello", "world"]).output().unwrap();
    assert_eq!(code(&output), 2);
    assert!(said(&output).contains("echo hello world | sequor append"), "{}", said(&output));
}

#[test]
fn no_context_is_code_2_and_lists_the_places() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = sequor();
    command.current_dir(dir.path()).env("HOME", dir.path()).env_remove("XDG_CONFIG_HOME");
    let output = command.arg("status").output().unwrap();
    assert_eq!(code(&output), 2);
    for place in ["--context", "SEQUOR_CONTEXT", "./sequor-dev/context.toml", ".config/sequor/context.toml"] {
        assert!(said(&output).contains(place), "{place} is not in {}", said(&output));
    }
    let mut command = sequor();
    command.current_dir(dir.path()).env("HOME", dir.path()).env_remove("XDG_CONFIG_HOME");
    for name in ["SEQUOR_CONTEXT", "SEQUOR_DEADLINE", "SEQUOR_LOG"] {
        command.env(name, "");
    }
    let empty = command.arg("status").output().unwrap();
    assert_eq!((code(&empty), said(&empty)), (2, said(&output)), "an empty variable is none");
    let output = sequor().args(["--context", "nowhere.toml", "status"]).output().unwrap();
    assert_eq!(code(&output), 2);
    assert!(said(&output).contains("nowhere.toml"), "{}", said(&output));
}

#[test]
fn the_context_is_found_in_its_usual_place() {
    let dir = tempfile::tempdir().unwrap();
    let made =
        sequor().args(["certs", "init", "--brokers", "1"]).arg(dir.path().join("made")).output().unwrap();
    assert_eq!(code(&made), 0, "{}", said(&made));
    fs::rename(dir.path().join("made"), dir.path().join("sequor-dev")).unwrap();
    let output = sequor().current_dir(dir.path()).args(["--deadline", "100ms", "status"]).output().unwrap();
    assert_eq!(code(&output), 4, "found, but nobody serves there: {}", said(&output));
}

#[test]
fn a_directory_in_use_is_code_3() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("precious"), "x").unwrap();
    let output = sequor().args(["certs", "init"]).arg(dir.path()).output().unwrap();
    assert_eq!(code(&output), 3);
    assert!(said(&output).contains("not empty"), "{}", said(&output));
    let output = sequor().args(["quickstart", "--keep"]).arg(dir.path()).output().unwrap();
    assert_eq!(code(&output), 3);
    assert!(said(&output).contains("not empty"), "{}", said(&output));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "both left it alone");
}

#[test]
fn a_broker_whose_directory_is_in_use_is_code_3() {
    let dir = tempfile::tempdir().unwrap();
    let made = dir.path().join("made");
    let output = sequor().args(["certs", "init", "--brokers", "1"]).arg(&made).output().unwrap();
    assert_eq!(code(&output), 0, "{}", said(&output));
    let _lock = MmapDisk::open(made.join("broker-1")).unwrap();
    let output = sequor().args(["serve", "--config"]).arg(made.join("broker-1.toml")).output().unwrap();
    assert_eq!(code(&output), 3, "{}", said(&output));
    assert!(said(&output).contains("in use by another process"), "{}", said(&output));
}

/// A process that was killed keeps them a moment longer.
#[test]
fn a_broker_waits_for_a_directory_and_for_ports_that_are_about_to_be_free() {
    let dir = tempfile::tempdir().unwrap();
    let made = dir.path().join("made");
    let listen = free_listen(1);
    let output = sequor().args(["certs", "init", "--listen", &listen]).arg(&made).output().unwrap();
    assert_eq!(code(&output), 0, "{}", said(&output));
    let monitors = TcpListener::bind("127.0.0.1:0").unwrap();
    let http = format!("http={}", monitors.local_addr().unwrap());
    let had: [Box<dyn Any>; 3] = [
        Box::new(monitors),
        Box::new(MmapDisk::open(made.join("broker-1")).unwrap()),
        Box::new(UdpSocket::bind(&listen).unwrap()),
    ];
    let mut had = had.into_iter();
    while let Some(one) = had.next() {
        let mut serve = sequor();
        serve.args(["serve", "--set", &http, "--config"]).arg(made.join("broker-1.toml"));
        let mut broker = serve.stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(broker.stderr.take().unwrap()).lines().map(Result::unwrap);
        let waits =
            lines.find(|line| line.contains("waits a moment")).expect("it does not end before it says so");
        assert!(waits.contains("in use"), "{waits}");
        drop(one);
        if had.len() == 0 {
            assert!(lines.any(|line| line.contains("serving")), "it serves once all is free");
        }
        broker.kill().unwrap();
        broker.wait().unwrap();
    }
}

#[test]
fn the_printed_commands_can_be_pasted() {
    let dir = tempfile::tempdir().unwrap();
    let made = dir.path().join("it's $HOME; a demo");
    let output = sequor().args(["certs", "init", "--listen", "127.0.0.1:9"]).arg(&made).output().unwrap();
    let told = String::from_utf8(output.stdout).unwrap();
    let command = told.lines().find(|line| line.ends_with(" status")).expect("it is one of the commands");
    let output = paste(command);
    assert_eq!(code(&output), 4, "it finds the context, and nobody serves there: {}", said(&output));
}

#[test]
fn nothing_of_others_commands_the_terminal() {
    let dir = tempfile::tempdir().unwrap();
    let made = dir.path().join("made");
    let output = sequor().args(["certs", "init", "--listen", "127.0.0.1:9"]).arg(&made).output().unwrap();
    assert_eq!(code(&output), 0, "{}", said(&output));
    let context = made.join("context.toml");
    let text = fs::read_to_string(&context).unwrap().replace("127.0.0.1:10", r"\u001b[2J127.0.0.1:10");
    fs::write(&context, text).unwrap();
    let mut command = sequor();
    let output = command.args(["--deadline", "100ms", "status", "--context"]).arg(&context).output().unwrap();
    assert_eq!(code(&output), 2, "{}", said(&output));
    assert!(said(&output).contains(r"\u{1b}[2J127.0.0.1:10"), "{}", said(&output));
    assert!(!said(&output).contains('\u{1b}'), "{:?}", said(&output));
}

#[test]
fn nobody_there_is_code_4_at_the_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let made = dir.path().join("made");
    // Port 9 is `discard`: nothing of ours listens there.
    let output = sequor().args(["certs", "init", "--listen", "127.0.0.1:9"]).arg(&made).output().unwrap();
    assert_eq!(code(&output), 0, "{}", said(&output));
    let cases: [&[&str]; 3] = [&["append", "--producer", "p", "/dev/null"], &["tail"], &["status"]];
    for args in cases {
        let start = Instant::now();
        let mut command = sequor();
        command.args(["--deadline", "500ms", "--context"]).arg(made.join("context.toml"));
        let output = command.args(args).output().unwrap();
        assert_eq!(code(&output), 4, "{args:?}: {}", said(&output));
        assert!(said(&output).contains("127.0.0.1:9"), "{args:?} names whom it tried: {}", said(&output));
        assert!(start.elapsed() < DEADLINE / 2, "{args:?} took {:?}", start.elapsed());
    }
}

#[test]
fn a_broker_without_a_data_directory_does_not_make_one() {
    let dir = tempfile::tempdir().unwrap();
    let made = dir.path().join("made");
    let output = sequor().args(["certs", "init", "--brokers", "1"]).arg(&made).output().unwrap();
    assert_eq!(code(&output), 0, "{}", said(&output));
    fs::remove_dir_all(made.join("broker-1")).unwrap();
    let output = sequor().args(["serve", "--config"]).arg(made.join("broker-1.toml")).output().unwrap();
    assert_eq!(code(&output), 1, "{}", said(&output));
    assert!(said(&output).contains("certs init"), "it says who makes one: {}", said(&output));
    assert!(!made.join("broker-1").exists());
}
