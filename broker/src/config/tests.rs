//! Tests the precedence of configuration sources, the validation of values, and the error messages.

use std::{error::Error as _, ffi::OsString};

use super::*;

const FILE: &str = r#"
    data = "broker-1"
    listen = "127.0.0.1:7400"
    election_ms = 300

    [tls]
    ca_peers = "ca-peers.pem"
    ca_clients = "/etc/sequor/ca-clients.pem"
    cert = "broker-1.pem"
    key = "broker-1.key"
"#;

/// A test case: the configuration file's text, the environment variables, and the words that the error must contain.
type Case<'a> = (String, &'a [(&'a str, &'a str)], &'a [&'a str]);

/// Loads `text` from a file in its own directory. Also returns the directory, so that tests can compare
/// paths.
fn load(
    text: &str,
    environment: &[(&str, &str)],
    flags: PartialConfig,
) -> (PathBuf, Result<Config, ConfigError>) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("broker.toml");
    fs::write(&path, text).unwrap();
    let environment = environment.iter().map(|(k, v)| (OsString::from(k), OsString::from(v)));
    (directory.path().to_path_buf(), Config::load(&path, environment, flags))
}

/// Returns the message of the load error and its source, as a log shows them.
fn error_message(text: &str, environment: &[(&str, &str)]) -> String {
    let error = load(text, environment, PartialConfig::default()).1.unwrap_err();
    error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
}

#[test]
fn paths_of_the_file_are_relative_to_the_file() {
    let (directory, config) = load(FILE, &[], PartialConfig::default());
    let config = config.unwrap();
    assert_eq!(config.data, directory.join("broker-1"));
    assert_eq!(config.tls.cert, directory.join("broker-1.pem"));
    assert_eq!(config.tls.ca_clients, Path::new("/etc/sequor/ca-clients.pem"));
}

#[test]
fn flags_override_environment_and_file_per_key() {
    let environment =
        [("SEQUOR_ELECTION_MS", "600"), ("SEQUOR_TICK_MS", "5"), ("SEQUOR_TLS_KEY", "other.key")];
    let flags = PartialConfig { tick_ms: Some(15), heartbeat_ms: Some(60), ..PartialConfig::default() };
    let config = load(FILE, &environment, flags).1.unwrap();
    let got = (config.tick_ms, config.heartbeat_ms, config.election_ms, config.mtu);
    assert_eq!(got, (15, 60, 600, 6500), "flag over environment over file over default");
    assert_eq!(
        config.tls.key,
        Path::new("other.key"),
        "the environment is relative to the working directory"
    );
}

#[test]
fn a_small_volume_has_small_segments() {
    assert_eq!(
        [100 << 30, 2 << 30, 200 << 20].map(|bytes| super::default_segment_bytes(bytes) >> 20),
        [64, 16, 8]
    );
}

#[test]
fn empty_and_unrelated_variables_are_ignored() {
    let environment = [("SEQUOR_ELECTION_MS", ""), ("SEQUOR_CONTEXT", "x.toml"), ("PATH", "/bin")];
    assert_eq!(load(FILE, &environment, PartialConfig::default()).1.unwrap().election_ms, 300);
}

#[test]
fn every_key_has_a_variable_and_can_be_set() {
    let mut layer = PartialConfig::default();
    for key in KEYS {
        let value = match key {
            "listen" | "http" => "[::1]:7400",
            "congestion_control" => "bbr",
            _ => "1200",
        };
        layer.set(key, value).unwrap();
    }

    assert_eq!(layer.tls.ca_peers.as_deref(), Some(Path::new("1200")));
    assert_eq!(env_var_name("tls.ca_peers"), "SEQUOR_TLS_CA_PEERS");
}

#[test]
fn errors_name_the_invalid_key_and_value() {
    let with = |line: &str| format!("{line}\n{FILE}");
    let cases: [Case<'_>; 13] = [
        (String::new(), &[], &["`data` is not set", "SEQUOR_DATA"]),
        (with("tick = 10"), &[], &["line 1", "tick", "expected"]),
        (with("tick_ms = \"fast\""), &[], &["line 1", "fast"]),
        (FILE.replace("cert =", "certificate ="), &[], &["line 9", "certificate"]),
        (FILE.replace("127.0.0.1:7400", "localhost"), &[], &["line 3"]),
        (FILE.into(), &[("SEQUOR_MTU", "big")], &["SEQUOR_MTU=big", "bytes"]),
        (with("tick_ms = 0"), &[], &["tick_ms is 0", "between 1"]),
        (with("heartbeat_ms = 25"), &[], &["heartbeat_ms is 25", "multiple of tick_ms"]),
        (with("heartbeat_ms = 110"), &[], &["election_ms is 300", "3 times heartbeat_ms"]),
        (with("segment_bytes = 8388609"), &[], &["segment_bytes is 8388609", "4096"]),
        (with("http = '127.0.0.1:7400'"), &[], &["http is 127.0.0.1:7400", "another port"]),
        (FILE.into(), &[("SEQUOR_CONGESTION_CONTROL", "reno")], &["=reno", "`cubic` or `bbr`"]),
        (with("mtu = 9000"), &[], &["mtu is 9000", "6550"]),
    ];

    for (text, environment, words) in cases {
        let message = error_message(&text, environment);
        for word in words {
            assert!(message.contains(word), "{word:?} is not in {message:?}");
        }
    }
}

#[test]
fn error_names_a_missing_file() {
    let error = PartialConfig::from_file(Path::new("/nowhere/broker.toml")).unwrap_err();
    assert!(error.to_string().contains("/nowhere/broker.toml"), "{error}");
}
