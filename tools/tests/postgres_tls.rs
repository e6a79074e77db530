//! A PostgreSQL that is reached by TCP, with a certificate and a password.

use std::{
    fs,
    net::TcpListener,
    os::unix::{
        fs::{PermissionsExt as _, chown},
        process::CommandExt as _,
    },
    path::Path,
    process::{Child, Command, Output, Stdio},
};

use rcgen::generate_simple_self_signed;
use rustix::process::geteuid;

use super::{
    cluster,
    databases::{NOBODY, find},
    ok, said,
};

/// A server at a port of this machine.
struct Server(Child);

impl Server {
    fn start(postgres: &Path, folder: &Path, port: u16) -> Self {
        let command = |program: &str| {
            let mut command = Command::new(postgres.with_file_name(program));
            command.arg("-D").arg(folder.join("data")).current_dir(folder).stdin(Stdio::null());
            if geteuid().is_root() {
                command.uid(NOBODY).gid(NOBODY);
            }
            command
        };
        let certified = generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = certified.signing_key.serialize_pem();
        for (name, text) in [("root.pem", &*certified.cert.pem()), ("key.pem", &*key), ("password", "secret")]
        {
            let file = folder.join(name);
            fs::write(&file, text).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
            if geteuid().is_root() {
                chown(&file, Some(NOBODY), Some(NOBODY)).unwrap();
            }
        }
        if geteuid().is_root() {
            chown(folder, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        let mut initdb = command("initdb");
        initdb.args(["-U", "shop", "--auth=scram-sha-256", "--pwfile=password", "--no-sync", "--no-locale"]);
        ok(&mut initdb);
        let mut server = command("postgres");
        server
            .args([
                "-c",
                "listen_addresses=127.0.0.1",
                "-c",
                "fsync=off",
                "-c",
                "ssl=on",
                "-c",
                "wal_level=logical",
            ])
            .arg("-p");
        server.arg(port.to_string()).arg("-k").arg(folder);
        for (setting, file) in [("ssl_cert_file", "root.pem"), ("ssl_key_file", "key.pem")] {
            server.arg("-c").arg(format!("{setting}={}", folder.join(file).display()));
        }
        let log = fs::File::create(folder.join("log")).unwrap();
        Self(server.stderr(log).spawn().unwrap())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _gone = rustix::process::kill_process(
            rustix::process::Pid::from_child(&self.0),
            rustix::process::Signal::QUIT,
        );
        let _gone = self.0.wait();
    }
}

/// Asserts that a program verifies the server as each `sslmode` demands. `connect` runs it with a URL and a password
/// file.
pub(crate) fn assert_tls_modes_are_enforced(connect: impl Fn(&str, &Path) -> Output) {
    let Some(postgres) = find("postgres") else { return };
    let folder = tempfile::tempdir().unwrap();
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let _server = Server::start(&postgres, folder.path(), port);
    let root = format!("sslrootcert={}", folder.path().join("root.pem").display());
    let mut is_ready = Command::new(postgres.with_file_name("pg_isready"));
    is_ready.args(["-q", "-h", "127.0.0.1", "-p", &port.to_string()]);
    cluster::wait_for("PostgreSQL to answer", || is_ready.status().unwrap().success().then_some(()));
    for (host, options, refused) in [
        ("127.0.0.1", String::new(), ""),
        ("localhost", format!("sslmode=verify-full&{root}"), ""),
        ("127.0.0.1", "sslmode=require&channel_binding=require".to_owned(), ""),
        ("127.0.0.1", "sslmode=disable&channel_binding=require".to_owned(), "channel binding"),
        ("127.0.0.1", format!("sslmode=verify-ca&{root}"), ""),
        ("127.0.0.1", format!("sslmode=verify-full&{root}"), "not valid for name"),
        ("localhost", "sslmode=verify-full".to_owned(), "UnknownIssuer"),
    ] {
        let url = format!("postgres://shop@{host}:{port}/postgres?{options}");
        let output = connect(&url, &folder.path().join("password"));
        let told = said(&output);
        assert_eq!(output.status.success(), refused.is_empty(), "{options}: {told}");
        assert!(told.contains(refused), "{options}: {told}");
    }
}
