//! Captures of a real PostgreSQL. `benches/capture fire` kills everything at random; these tests set one thing up each.
//!
//! `SEQUOR_TEST_POSTGRES` names a folder with the programs of another PostgreSQL than that of this machine.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../../tests/cluster/wait.rs"]
mod cluster;
#[path = "../../tests/databases.rs"]
#[expect(dead_code, reason = "these tests start their own server")]
mod databases;
mod histories;
#[path = "../../tests/postgres_tls.rs"]
mod postgres_tls;
mod sources;

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::{fs::chown, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use sequor_broker::testing::Cluster;
use sequor_client::{Client, Record};
use sequor_jobs::{Capture, CaptureStanding};
use tempfile::{NamedTempFile, TempDir};
use tokio::runtime::Runtime;

use cluster::wait_for;
use databases::{NOBODY, find};

const ORDERS: &str = "CREATE TABLE orders (id int PRIMARY KEY, note text);";
const TABLE: [&str; 2] = ["--table", "orders"];

fn ok(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// A cluster, and a PostgreSQL. The capture of a test is called `shop`.
struct Shop {
    runtime: Runtime,
    client: Client,
    cluster: Cluster,
    programs: PathBuf,
    server: Option<Child>,
    folder: TempDir,
    /// The role as which captures connect.
    role: &'static str,
}

/// A `sequor capture run`.
struct Running {
    process: Child,
    stderr: NamedTempFile,
}

impl Shop {
    /// None if PostgreSQL is not installed.
    fn open(tables: &str) -> Option<Self> {
        let named = env::var_os("SEQUOR_TEST_POSTGRES").map(PathBuf::from);
        let programs = named.or_else(|| Some(find("postgres")?.parent()?.to_owned()))?;
        let (runtime, folder) = (Runtime::new().unwrap(), tempfile::tempdir().unwrap());
        let cluster = runtime.block_on(Cluster::start(1)).unwrap();
        let client = runtime.block_on(Client::connect(&cluster.client_config())).unwrap();
        if geteuid().is_root() {
            chown(folder.path(), Some(NOBODY), Some(NOBODY)).unwrap();
        }
        let mut shop = Self { runtime, client, cluster, programs, server: None, folder, role: "postgres" };
        let mut initdb = shop.as_owner(&shop.programs.join("initdb"));
        ok(initdb.args([
            "-D",
            "data",
            "-U",
            "postgres",
            "--auth=trust",
            "--no-sync",
            "--no-locale",
            "-E",
            "UTF8",
        ]));
        shop.shell("echo 'wal_level = logical' >> data/postgresql.conf");
        shop.start();
        shop.sql(tables);
        Some(shop)
    }

    fn as_owner(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.folder.path()).stdin(Stdio::null());
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    /// Runs a line in the folder that has the server's `data`.
    fn shell(&self, line: &str) {
        ok(self.as_owner(Path::new("sh")).args(["-ec", line]));
    }

    fn start(&mut self) {
        let mut server = self.as_owner(&self.programs.join("postgres"));
        server.args(["-D", "data", "--listen_addresses=", "--fsync=off", "-k"]).arg(self.folder.path());
        self.server = Some(server.stderr(Stdio::null()).spawn().unwrap());
        wait_for("PostgreSQL to answer", || self.try_sql("SELECT 1").ok());
    }

    /// `INT` stops it in order, and `QUIT` as a crash does.
    fn stop(&mut self, signal: Signal) {
        let mut server = self.server.take().unwrap();
        kill_process(Pid::from_child(&server), signal).unwrap();
        wait_for("PostgreSQL to end", || server.try_wait().unwrap());
    }

    fn url(&self, role: &str) -> String {
        format!("postgres://{role}@{}/postgres", self.folder.path().display().to_string().replace('/', "%2F"))
    }

    fn try_sql(&self, sql: &str) -> Result<String, String> {
        let mut psql = Command::new(self.programs.join("psql"));
        psql.args(["-XqAt", "-v", "ON_ERROR_STOP=1", &self.url("postgres")]);
        let mut psql =
            psql.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // One that cannot connect reads nothing.
        let _unread = psql.stdin.take().unwrap().write_all(sql.as_bytes());
        let output = psql.wait_with_output().unwrap();
        if output.status.success() { Ok(said(&output).trim().to_owned()) } else { Err(said(&output)) }
    }

    fn sql(&self, sql: &str) -> String {
        self.try_sql(sql).unwrap()
    }

    /// Runs SQL in a transaction, which commits when the result is dropped.
    fn hold(&self, sql: &str) -> Held {
        let mut psql = Command::new(self.programs.join("psql"));
        psql.args(["-XqAt", "-v", "ON_ERROR_STOP=1", &self.url("postgres")]);
        let mut psql = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        writeln!(psql.stdin.as_mut().unwrap(), "BEGIN; {sql}; SELECT 'held';").unwrap();
        assert!(BufReader::new(psql.stdout.as_mut().unwrap()).lines().any(|line| line.unwrap() == "held"));
        Held(psql)
    }

    fn version(&self) -> u32 {
        self.sql("SHOW server_version_num").parse::<u32>().unwrap() / 10_000
    }

    fn capture(&self, words: &[&str]) -> Command {
        let mut capture = Command::new(env!("CARGO_BIN_EXE_sequor-capture"));
        capture.env("SEQUOR_CONTEXT", self.cluster.dir().context()).env("DATABASE_URL", self.url(self.role));
        capture.args(words);
        capture
    }

    fn spawn(&self, words: &[&str]) -> Running {
        let (stderr, mut run) =
            (NamedTempFile::new().unwrap(), self.capture(&["run", "shop", "--ttl", "2s"]));
        Running { process: run.args(words).stderr(stderr.reopen().unwrap()).spawn().unwrap(), stderr }
    }

    /// Starts the capture, and waits until it reads.
    fn run(&self, words: &[&str]) -> Running {
        let mut running = self.spawn(words);
        running.hear("prints the records");
        running
    }

    fn standing(&self) -> CaptureStanding {
        self.runtime.block_on(Capture::standings(&self.client)).unwrap().remove(0)
    }

    /// The records of the log, once there are so many.
    fn records(&self, count: usize) -> Vec<Record> {
        let end = || self.runtime.block_on(self.client.end()).unwrap();
        let log = wait_for("the records", || Some(end()).filter(|log| log.end.0 >= count as u64));
        self.runtime.block_on(async {
            let (mut tail, mut all) = (self.client.tail(log.first).await.unwrap(), Vec::new());
            while let Some(found) = tail.next_before(log.end).await.unwrap() {
                assert_eq!(&*found.producer, "capture/shop");
                all.push(found.record);
            }
            all
        })
    }

    /// The log has exactly these records: what happened, key and value. A line may leave the end of its record out.
    #[track_caller]
    fn expect(&self, expected: &[&str]) {
        let text = |bytes: &Option<bytes::Bytes>| {
            bytes.as_ref().map_or("-".into(), |it| String::from_utf8_lossy(it).into_owned())
        };
        let line = |it: &Record| format!("{} {} {}", header(it, "op"), text(&it.key), text(&it.value));
        let found: Vec<_> = self.records(expected.len()).iter().map(line).collect();
        let begins = found.len() == expected.len()
            && found.iter().zip(expected).all(|(it, line)| it.starts_with(line));
        assert!(begins, "{found:#?}");
    }
}

/// See [`Shop::hold`].
struct Held(Child);

impl Drop for Held {
    fn drop(&mut self) {
        let _gone = writeln!(self.0.stdin.take().unwrap(), "COMMIT;");
        let _gone = self.0.wait();
    }
}

impl Drop for Shop {
    fn drop(&mut self) {
        if self.server.is_some() {
            self.stop(Signal::QUIT);
        }
    }
}

impl Running {
    fn told(&self) -> String {
        fs::read_to_string(self.stderr.path()).unwrap()
    }

    #[track_caller]
    fn hear(&mut self, words: &str) {
        wait_for(words, || {
            (self.told().contains(words) || self.process.try_wait().unwrap().is_some()).then_some(())
        });
        assert!(self.told().contains(words), "{}", self.told());
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Asks it to end. Not by SIGINT: a program that a script starts in the background ignores that.
    fn end(mut self) {
        self.signal(Signal::TERM);
        let ended = wait_for("the capture to end", || self.process.try_wait().unwrap());
        assert!(ended.success(), "{}", self.told());
    }

    /// It ends by itself with code 3, and with these words.
    #[track_caller]
    fn stops(mut self, words: &str) {
        self.hear(words);
        let ended = wait_for("the capture to stop", || self.process.try_wait().unwrap());
        assert_eq!(ended.code(), Some(3), "{}", self.told());
        // `--nocapture` shows the messages.
        println!("{}", self.told());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _gone = self.process.kill();
        let _gone = self.process.wait();
    }
}

fn header(record: &Record, name: &str) -> String {
    let found = record.headers.iter().find(|header| header.name == name);
    found.map(|header| header.value.escape_ascii().to_string()).unwrap_or_default()
}

#[test]
fn a_second_process_takes_over_from_a_frozen_one_and_a_capture_is_deleted_when_nobody_runs_it() {
    let Some(shop) = Shop::open(ORDERS) else { return };
    let (mut first, mut second) = (shop.run(&TABLE), shop.spawn(&TABLE));
    second.hear("waits to take over from");
    assert!(said(&shop.capture(&["delete", "shop"]).output().unwrap()).contains("runs: stop it first"));
    first.signal(Signal::STOP);
    // The frozen one has this in its socket.
    shop.sql("INSERT INTO orders VALUES (1)");
    second.hear("prints the records");
    shop.expect(&["i public.orders/1"]);
    first.signal(Signal::CONT);
    first.hear("waits to take over from");
    second.end();
    shop.sql("INSERT INTO orders VALUES (2)");
    shop.expect(&["i public.orders/1", "i public.orders/2"]);
    first.end();

    let listed = ok(&mut shop.capture(&["list"]));
    assert!(listed.contains("--table orders") && listed.contains("nobody"), "{listed}");
    shop.spawn(&["--messages"]).stops("has read `--table orders`, and this start says `--messages`");
    ok(&mut shop.capture(&["delete", "shop"]));
    assert_eq!(
        shop.sql("SELECT slot_name FROM pg_replication_slots UNION SELECT pubname FROM pg_publication"),
        ""
    );
    assert_eq!(ok(&mut shop.capture(&["list", "-o", "json"])), "");
    shop.spawn(&["--outbox", "orders"]).stops("there was a capture shop before");
}

#[test]
fn an_idle_capture_holds_neither_the_wal_nor_the_end_of_the_server_up() {
    let Some(mut shop) = Shop::open(ORDERS) else { return };
    let mut running = shop.run(&TABLE);
    let end =
        shop.sql("CREATE TABLE other AS SELECT generate_series(1, 100000); SELECT pg_current_wal_lsn()");
    let is_free = format!("CHECKPOINT; SELECT restart_lsn >= '{end}' FROM pg_replication_slots");
    wait_for("the WAL to be free", || (shop.sql(&is_free) == "t").then_some(()));
    wait_for("a note of that", || (shop.standing().noted.held_kib < 1000).then_some(()));
    for (id, signal) in [(1, Signal::INT), (2, Signal::QUIT)] {
        shop.sql(&format!("INSERT INTO orders VALUES ({id}); INSERT INTO other VALUES (0)"));
        shop.stop(signal);
        running.hear("tries again: cannot connect");
        wait_for("the cluster to know why", || shop.standing().capture.fault);
        shop.start();
    }
    shop.sql("INSERT INTO orders VALUES (3)");
    shop.expect(&["i public.orders/1", "i public.orders/2", "i public.orders/3"]);
    assert_eq!(shop.standing().capture.fault, None);
}

#[test]
fn server_certificate_is_verified_as_the_url_demands() {
    postgres_tls::assert_tls_modes_are_enforced(|url, password| {
        let mut check = Command::new(env!("CARGO_BIN_EXE_sequor-capture"));
        check.args(["check", "--database", url, "--password-file"]).arg(password).output().unwrap()
    });
}
