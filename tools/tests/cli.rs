//! The command line as a script sees it: exit codes, stdout and stderr.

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

use crate::cluster::{
    WAIT_TIMEOUT, exit_code_of, free_listen_addresses, run_suggested_line, sequor, stderr_of,
};

#[test]
fn usage_errors_exit_with_code_2() {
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
        &["status", "--request-timeout", "3600"],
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
        assert_eq!(exit_code_of(&output), 2, "{args:?}: {}", stderr_of(&output));
        assert!(output.stdout.is_empty(), "{args:?}");
    }

    let level = sequor()
        .current_dir(dir.path())
        .args(["--log", "sequor=loud", "certs", "init", "x"])
        .output()
        .unwrap();
    assert_eq!(exit_code_of(&level), 2, "{}", stderr_of(&level));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "it leaves nothing behind");
}

#[test]
fn help_and_version_go_to_stdout() {
    let help = sequor().arg("--help").output().unwrap();
    assert_eq!(exit_code_of(&help), 0);
    let text = String::from_utf8(help.stdout).unwrap();
    for word in
        ["append", "tail", "status", "serve", "dev", "certs", "quickstart", "SEQUOR_CONTEXT", "Exit codes"]
    {
        assert!(text.contains(word), "{word} is not in the help");
    }

    let help = sequor().args(["certs", "init", "--help"]).output().unwrap();
    assert!(
        String::from_utf8(help.stdout).unwrap().contains("1 to 9"),
        "the help states the number of brokers"
    );

    let help = sequor().args(["append", "--help"]).output().unwrap();
    let words: Vec<_> = str::from_utf8(&help.stdout).unwrap().split_whitespace().collect();
    let text = words.join(" ");
    for phrase in [
        "compares the producer's newest batches with the same lines of the input",
        "a last line without a newline is not written if it comes from a pipe",
    ] {
        assert!(text.contains(phrase), "{phrase} is not in the help of append: {text}");
    }

    let version = sequor().arg("--version").output().unwrap();
    assert_eq!(String::from_utf8(version.stdout).unwrap(), format!("sequor {}\n", env!("CARGO_PKG_VERSION")));
}

#[test]
fn unwritable_help_or_version_exits_with_code_1() {
    for args in [&["--help"][..], &["--version"], &["append", "--help"], &["help", "tail"]] {
        let full = fs::File::options().write(true).open("/dev/full").unwrap();
        let output = sequor().args(args).stdout(full).stderr(Stdio::piped()).output().unwrap();
        assert_eq!(exit_code_of(&output), 1, "{args:?}");
        assert!(
            stderr_of(&output).contains("cannot write to standard output"),
            "{args:?}: {}",
            stderr_of(&output)
        );

        // A reader that closes the pipe is not an error.
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = sequor().args(args).stdout(writer).stderr(Stdio::piped()).output().unwrap();
        assert_eq!((exit_code_of(&output), stderr_of(&output)), (0, String::new()), "{args:?}");
    }
}

#[test]
fn invalid_number_error_states_the_expected_format() {
    let cases: [&[&str]; 3] =
        [&["producer", "resolve", "p", "x"], &["tail", "-n", "-5.5"], &["wal", "dump", "d", "--from", "x"]];
    for args in cases {
        let output = sequor().args(args).output().unwrap();
        assert_eq!(exit_code_of(&output), 2, "{args:?}");
        assert!(!stderr_of(&output).contains("digit"), "{args:?}: {}", stderr_of(&output));
    }
    let output = sequor().args(cases[0]).output().unwrap();
    assert!(stderr_of(&output).contains("an integer from 0"), "{}", stderr_of(&output));
}

#[test]
fn error_names_an_input_or_data_directory_of_the_wrong_type() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_dir = dir.path().join("made");
    let output =
        sequor().args(["certs", "init", "--listen", "127.0.0.1:9"]).arg(&cluster_dir).output().unwrap();
    assert_eq!(exit_code_of(&output), 0, "{}", stderr_of(&output));

    let mut command = sequor();
    // The command fails before it contacts a broker.
    let output = command
        .args(["append", "--context"])
        .arg(cluster_dir.join("context.toml"))
        .arg(dir.path())
        .output()
        .unwrap();
    assert_eq!(exit_code_of(&output), 1);
    assert!(
        stderr_of(&output).contains("cannot open") && stderr_of(&output).contains("directory"),
        "{}",
        stderr_of(&output)
    );

    let output = sequor().args(["wal", "verify"]).arg(cluster_dir.join("broker-1.toml")).output().unwrap();
    assert_eq!(exit_code_of(&output), 1);
    assert!(
        stderr_of(&output).contains("broker-1.toml is a file, not a data directory"),
        "{}",
        stderr_of(&output)
    );
}

/// Runs a command with one environment variable set.
fn run_with_env_var(working_dir: &Path, (variable, value): (&str, &str), args: &[&str]) -> Output {
    sequor()
        .current_dir(working_dir)
        .env("HOME", working_dir)
        .env(variable, value)
        .args(args)
        .output()
        .unwrap()
}

#[test]
fn invalid_variable_fails_only_commands_that_use_it_and_a_flag_overrides_it() {
    let dir = tempfile::tempdir().unwrap();
    let run = |variable, args: &[&str]| run_with_env_var(dir.path(), variable, args);
    let wrong =
        [("SEQUOR_REQUEST_TIMEOUT", "soon"), ("SEQUOR_LOG", "loud"), ("SEQUOR_PRODUCER", &*"p".repeat(256))];

    // These commands ignore the invalid environment variables.
    for (number, variable) in wrong.into_iter().enumerate() {
        let init_output = run(variable, &["certs", "init", &number.to_string(), "--listen", "127.0.0.1:9"]);
        assert_eq!(exit_code_of(&init_output), 0, "{variable:?}: {}", stderr_of(&init_output));
        assert_eq!(exit_code_of(&run(variable, &["append", "--help"])), 0, "{variable:?}");
    }
    // A flag overrides the variable, before or after the subcommand.
    let context = ["--context", "0/context.toml"];
    let flags = [["--request-timeout", "100ms"], ["--log", "warn"], ["--producer", "p"]];
    for (variable, flag) in wrong.into_iter().zip(flags) {
        let append = [&context[..], &["append", "/dev/null"], &flag, &["--request-timeout", "100ms"][..]];
        let append = append.concat();
        let append = if flag[0] == "--request-timeout" { &append[..append.len() - 2] } else { &append[..] };
        let output = run(variable, append);
        assert_eq!(
            exit_code_of(&output),
            4,
            "{variable:?}: the command should get as far as connecting: {}",
            stderr_of(&output)
        );
    }
    let before = run(wrong[0], &["--request-timeout", "100ms", "--context", "0/context.toml", "status"]);
    assert_eq!(exit_code_of(&before), 4, "{}", stderr_of(&before));
    // Without the flag, the message names the variable, and not a flag that the user did not pass.
    for variable in wrong {
        let output = run(variable, &[&context[..], &["append", "/dev/null"]].concat());
        assert_eq!(exit_code_of(&output), 2, "{}", stderr_of(&output));
        let message = format!("{}={} in the environment: ", variable.0, variable.1);
        assert!(
            stderr_of(&output).contains(&message) && !stderr_of(&output).contains("--"),
            "{}",
            stderr_of(&output)
        );
    }
}

#[test]
fn broker_flags_override_an_invalid_variable() {
    let dir = tempfile::tempdir().unwrap();
    let init_output =
        sequor().current_dir(dir.path()).args(["certs", "init", "x", "--brokers", "1"]).output().unwrap();
    assert_eq!(exit_code_of(&init_output), 0, "{}", stderr_of(&init_output));

    let _lock = MmapDisk::open(dir.path().join("x/broker-1")).unwrap();
    let serve = ["serve", "--config", "x/broker-1.toml"];
    for (variable, flag) in [
        (("SEQUOR_REQUEST_TIMEOUT", "soon"), None),
        (("SEQUOR_PRODUCER", ""), None),
        (("SEQUOR_ELECTION_MS", "soon"), Some("election_ms=300")),
        (("SEQUOR_TLS_CA_PEERS", "nowhere"), Some("tls.ca_peers=x/ca-peers.pem")),
    ] {
        let flags = flag.map(|flag| ["--set", flag]).into_iter().flatten();
        let args: Vec<_> = serve.into_iter().chain(flags).collect();
        let output = run_with_env_var(dir.path(), variable, &args);
        assert_eq!(
            exit_code_of(&output),
            3,
            "{variable:?}: the broker should get as far as its directory: {}",
            stderr_of(&output)
        );
    }

    let output = run_with_env_var(dir.path(), ("SEQUOR_ELECTION_MS", "soon"), &serve);
    assert_eq!(exit_code_of(&output), 2, "{}", stderr_of(&output));
    assert!(stderr_of(&output).contains("SEQUOR_ELECTION_MS=soon"), "{}", stderr_of(&output));
}

#[test]
fn append_with_a_word_instead_of_a_file_suggests_a_pipe() {
    let dir = tempfile::tempdir().unwrap();
    let output = sequor().current_dir(dir.path()).args(["append", "hello"]).output().unwrap();
    assert_eq!(exit_code_of(&output), 1);
    assert!(stderr_of(&output).contains("there is no file hello"), "{}", stderr_of(&output));
    assert!(stderr_of(&output).contains("echo hello | sequor append"), "{}", stderr_of(&output));
    let output = sequor().current_dir(dir.path()).args(["append", "hello", "world"]).output().unwrap();
    assert_eq!(exit_code_of(&output), 2);
    assert!(stderr_of(&output).contains("echo hello world | sequor append"), "{}", stderr_of(&output));
}

#[test]
fn missing_context_exits_with_code_2_and_lists_the_search_paths() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = sequor();
    command.current_dir(dir.path()).env("HOME", dir.path()).env_remove("XDG_CONFIG_HOME");
    let output = command.arg("status").output().unwrap();
    assert_eq!(exit_code_of(&output), 2);

    for location in
        ["--context", "SEQUOR_CONTEXT", "./sequor-dev/context.toml", ".config/sequor/context.toml"]
    {
        assert!(stderr_of(&output).contains(location), "{location} is not in {}", stderr_of(&output));
    }

    let mut command = sequor();
    command.current_dir(dir.path()).env("HOME", dir.path()).env_remove("XDG_CONFIG_HOME");
    for name in ["SEQUOR_CONTEXT", "SEQUOR_REQUEST_TIMEOUT", "SEQUOR_LOG"] {
        command.env(name, "");
    }

    let empty = command.arg("status").output().unwrap();
    assert_eq!(
        (exit_code_of(&empty), stderr_of(&empty)),
        (2, stderr_of(&output)),
        "an empty variable counts as unset"
    );
    let output = sequor().args(["--context", "nowhere.toml", "status"]).output().unwrap();
    assert_eq!(exit_code_of(&output), 2);
    assert!(stderr_of(&output).contains("nowhere.toml"), "{}", stderr_of(&output));
}

#[test]
fn context_is_found_at_the_default_path() {
    let dir = tempfile::tempdir().unwrap();
    let init_output =
        sequor().args(["certs", "init", "--brokers", "1"]).arg(dir.path().join("made")).output().unwrap();
    assert_eq!(exit_code_of(&init_output), 0, "{}", stderr_of(&init_output));

    fs::rename(dir.path().join("made"), dir.path().join("sequor-dev")).unwrap();
    let output =
        sequor().current_dir(dir.path()).args(["--request-timeout", "100ms", "status"]).output().unwrap();
    assert_eq!(
        exit_code_of(&output),
        4,
        "the context is found, but no broker is running: {}",
        stderr_of(&output)
    );
}

#[test]
fn non_empty_directory_exits_with_code_3() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("precious"), "x").unwrap();
    let output = sequor().args(["certs", "init"]).arg(dir.path()).output().unwrap();
    assert_eq!(exit_code_of(&output), 3);
    assert!(stderr_of(&output).contains("not empty"), "{}", stderr_of(&output));
    let output = sequor().args(["quickstart", "--keep"]).arg(dir.path()).output().unwrap();
    assert_eq!(exit_code_of(&output), 3);
    assert!(stderr_of(&output).contains("not empty"), "{}", stderr_of(&output));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "both left it alone");
}

#[test]
fn broker_with_a_locked_directory_exits_with_code_3() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_dir = dir.path().join("made");
    let output = sequor().args(["certs", "init", "--brokers", "1"]).arg(&cluster_dir).output().unwrap();
    assert_eq!(exit_code_of(&output), 0, "{}", stderr_of(&output));
    let _lock = MmapDisk::open(cluster_dir.join("broker-1")).unwrap();
    let output =
        sequor().args(["serve", "--config"]).arg(cluster_dir.join("broker-1.toml")).output().unwrap();
    assert_eq!(exit_code_of(&output), 3, "{}", stderr_of(&output));
    assert!(stderr_of(&output).contains("in use by another process"), "{}", stderr_of(&output));
}

/// A killed broker holds its directory and ports for a moment longer, so a new broker must wait for them.
#[test]
fn broker_waits_for_a_directory_and_ports_that_are_about_to_be_released() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_dir = dir.path().join("made");
    let listen = free_listen_addresses(1);
    let output = sequor().args(["certs", "init", "--listen", &listen]).arg(&cluster_dir).output().unwrap();
    assert_eq!(exit_code_of(&output), 0, "{}", stderr_of(&output));

    let monitors = TcpListener::bind("127.0.0.1:0").unwrap();
    let http = format!("http={}", monitors.local_addr().unwrap());
    let resources: [Box<dyn Any>; 3] = [
        Box::new(monitors),
        Box::new(MmapDisk::open(cluster_dir.join("broker-1")).unwrap()),
        Box::new(UdpSocket::bind(&listen).unwrap()),
    ];

    let mut resources = resources.into_iter();
    while let Some(one) = resources.next() {
        let mut serve = sequor();
        serve.args(["serve", "--set", &http, "--config"]).arg(cluster_dir.join("broker-1.toml"));
        let mut broker = serve.stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(broker.stderr.take().unwrap()).lines().map(Result::unwrap);
        let waits = lines
            .find(|line| line.contains("may be transient; retrying"))
            .expect("the broker logs that it waits before it exits");
        assert!(waits.contains("in use"), "{waits}");

        drop(one);
        if resources.len() == 0 {
            assert!(
                lines.any(|line| line.contains(r#""serving""#)),
                "the broker serves once everything is released"
            );
        }

        broker.kill().unwrap();
        broker.wait().unwrap();
    }
}

#[test]
fn the_printed_commands_can_be_pasted() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_dir = dir.path().join("it's $HOME; a demo");
    let output =
        sequor().args(["certs", "init", "--listen", "127.0.0.1:9"]).arg(&cluster_dir).output().unwrap();
    let message = String::from_utf8(output.stdout).unwrap();
    let command = message.lines().find(|line| line.ends_with(" status")).expect("it is one of the commands");
    let output = run_suggested_line(command);
    assert_eq!(
        exit_code_of(&output),
        4,
        "the context is found, but no broker is running: {}",
        stderr_of(&output)
    );
}

#[test]
fn untrusted_text_cannot_inject_terminal_escape_sequences() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_dir = dir.path().join("made");
    let output =
        sequor().args(["certs", "init", "--listen", "127.0.0.1:9"]).arg(&cluster_dir).output().unwrap();
    assert_eq!(exit_code_of(&output), 0, "{}", stderr_of(&output));

    let context = cluster_dir.join("context.toml");
    let text = fs::read_to_string(&context).unwrap().replace("127.0.0.1:10", r"\u001b[2J127.0.0.1:10");
    fs::write(&context, text).unwrap();
    let mut command = sequor();
    let output =
        command.args(["--request-timeout", "100ms", "status", "--context"]).arg(&context).output().unwrap();
    assert_eq!(exit_code_of(&output), 2, "{}", stderr_of(&output));
    assert!(stderr_of(&output).contains(r"\u{1b}[2J127.0.0.1:10"), "{}", stderr_of(&output));
    assert!(!stderr_of(&output).contains('\u{1b}'), "{:?}", stderr_of(&output));
}

#[test]
fn unreachable_cluster_exits_with_code_4_at_the_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_dir = dir.path().join("made");
    // Port 9 is `discard`, so no broker listens there.
    let output =
        sequor().args(["certs", "init", "--listen", "127.0.0.1:9"]).arg(&cluster_dir).output().unwrap();
    assert_eq!(exit_code_of(&output), 0, "{}", stderr_of(&output));

    let cases: [&[&str]; 3] = [&["append", "--producer", "p", "/dev/null"], &["tail"], &["status"]];
    for args in cases {
        let start = Instant::now();
        let mut command = sequor();
        command.args(["--request-timeout", "500ms", "--context"]).arg(cluster_dir.join("context.toml"));
        let output = command.args(args).output().unwrap();
        assert_eq!(exit_code_of(&output), 4, "{args:?}: {}", stderr_of(&output));
        assert!(
            stderr_of(&output).contains("127.0.0.1:9"),
            "{args:?} names the addresses that it tried: {}",
            stderr_of(&output)
        );
        assert!(start.elapsed() < WAIT_TIMEOUT / 2, "{args:?} took {:?}", start.elapsed());
    }
}

#[test]
fn broker_does_not_create_a_missing_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_dir = dir.path().join("made");
    let output = sequor().args(["certs", "init", "--brokers", "1"]).arg(&cluster_dir).output().unwrap();
    assert_eq!(exit_code_of(&output), 0, "{}", stderr_of(&output));

    fs::remove_dir_all(cluster_dir.join("broker-1")).unwrap();
    let output =
        sequor().args(["serve", "--config"]).arg(cluster_dir.join("broker-1.toml")).output().unwrap();
    assert_eq!(exit_code_of(&output), 1, "{}", stderr_of(&output));
    assert!(
        stderr_of(&output).contains("certs init"),
        "the error names the command that creates one: {}",
        stderr_of(&output)
    );
    assert!(!cluster_dir.join("broker-1").exists());
}
