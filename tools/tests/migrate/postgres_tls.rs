//! Tests against a PostgreSQL server that is reached over TCP, with TLS and a password.

use std::{
    fs,
    net::TcpListener,
    os::unix::fs::{PermissionsExt as _, chown},
    path::Path,
    process::{Child, Command},
};

use rcgen::generate_simple_self_signed;
use rustix::process::geteuid;
use sequor_test_support::{
    combined_output,
    databases::{NOBODY, server_command},
    require_program, run_and_assert_success, wait_for,
};

use super::{FIRST, TestEnv};

/// A PostgreSQL server on a local TCP port.
struct Server(Child);

impl Server {
    fn start(postgres: &Path, dir: &Path, port: u16) -> Self {
        let command = |program: &str| {
            let mut command = server_command(&postgres.with_file_name(program), dir);
            command.args(["-D", "data"]);
            command
        };

        let certified = generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = certified.signing_key.serialize_pem();
        for (name, text) in [("root.pem", &*certified.cert.pem()), ("key.pem", &*key), ("password", "secret")]
        {
            let file = dir.join(name);
            fs::write(&file, text).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
            if geteuid().is_root() {
                chown(&file, Some(NOBODY), Some(NOBODY)).unwrap();
            }
        }

        let mut initdb = command("initdb");
        initdb.args(["-U", "shop", "--auth=scram-sha-256", "--pwfile=password", "--no-sync", "--no-locale"]);
        run_and_assert_success(&mut initdb);

        let mut server = command("postgres");
        server.args(["-c", "listen_addresses=127.0.0.1", "-c", "fsync=off", "-c", "ssl=on"]).arg("-p");

        server.arg(port.to_string()).arg("-k").arg(dir);
        for (setting, file) in [("ssl_cert_file", "root.pem"), ("ssl_key_file", "key.pem")] {
            server.arg("-c").arg(format!("{setting}={}", dir.join(file).display()));
        }
        let log = fs::File::create(dir.join("log")).unwrap();
        Self(server.stderr(log).spawn().unwrap())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ignored = rustix::process::kill_process(
            rustix::process::Pid::from_child(&self.0),
            rustix::process::Signal::QUIT,
        );
        let _ignored = self.0.wait();
    }
}

#[test]
fn server_certificate_is_verified_as_the_url_demands() {
    let postgres = require_program("postgres");
    let env = TestEnv::new(&[FIRST]);
    let dir = tempfile::tempdir().unwrap();
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let _server = Server::start(&postgres, dir.path(), port);
    let root = format!("sslrootcert={}", dir.path().join("root.pem").display());
    let mut is_ready = Command::new(postgres.with_file_name("pg_isready"));
    is_ready.args(["-q", "-h", "127.0.0.1", "-p", &port.to_string()]);
    wait_for("PostgreSQL to accept connections", || is_ready.status().unwrap().success().then_some(()));

    for (host, options, expected_error) in [
        ("127.0.0.1", String::new(), ""),
        ("localhost", format!("sslmode=verify-full&{root}"), ""),
        ("127.0.0.1", "sslmode=require&channel_binding=require".to_owned(), ""),
        ("127.0.0.1", "sslmode=disable&channel_binding=require".to_owned(), "channel binding"),
        ("127.0.0.1", format!("sslmode=verify-ca&{root}"), ""),
        ("127.0.0.1", format!("sslmode=verify-full&{root}"), "not valid for name"),
        ("localhost", "sslmode=verify-full".to_owned(), "UnknownIssuer"),
    ] {
        let url = format!("postgres://shop@{host}:{port}/postgres?{options}");
        let mut up = env.up_command(&env.database_names()[0]);
        up.env("PGPASSWORD", "secret").args(["--name", "tls", "--ignore-history", "--database", &url]);
        let output = up.output().unwrap();
        let output_text = combined_output(&output);
        assert_eq!(output.status.success(), expected_error.is_empty(), "{options}: {output_text}");
        assert!(output_text.contains(expected_error), "{options}: {output_text}");
    }
    env.shutdown();
}
