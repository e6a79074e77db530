//! Tests of captures against a real PostgreSQL. Each test sets up one scenario. The chaos test
//! `benches/system/chaos/capture.py fire` covers random process kills.
//!
//! `SEQUOR_TEST_POSTGRES` selects a directory with the binaries of a different PostgreSQL installation.

mod change_to_record_mapping;
mod lost_changes;
mod running_conditions;
mod schema_changes;
mod table_topics;

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_broker::testing::Cluster;
use sequor_capture_state::{CdcState, CdcStatus};
use sequor_client::{Client, Record};
use sequor_test_support::{
    combined_output,
    databases::{create_postgres_data_dir, server_command},
    postgres_tls, require_program, run_and_assert_success, wait_for,
};
use tempfile::{NamedTempFile, TempDir};
use tokio::runtime::Runtime;

const ORDERS: &str = "CREATE TABLE orders (id int PRIMARY KEY, note text);";
const TABLE: [&str; 2] = ["--table", "orders"];

/// The test environment: a cluster and a PostgreSQL server. Each test's capture is named `shop`.
struct CaptureEnv {
    runtime: Runtime,
    client: Client,
    cluster: Cluster,
    postgres_bin_dir: PathBuf,
    server: Option<Child>,
    dir: TempDir,
    /// The role that captures connect as.
    role: &'static str,
    /// The database that captures and SQL use.
    database: &'static str,
}

/// A running `sequor capture run` process.
struct CaptureProcess {
    process: Child,
    stderr: NamedTempFile,
}

impl CaptureEnv {
    /// Starts the environment and runs the SQL in `tables`. Skips the test if PostgreSQL is not installed.
    fn open(tables: &str) -> Self {
        let named = env::var_os("SEQUOR_TEST_POSTGRES").map(PathBuf::from);
        let postgres_bin_dir = named.unwrap_or_else(|| require_program("postgres").with_file_name(""));
        let runtime = Runtime::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let cluster = runtime.block_on(Cluster::start(1)).unwrap();
        let client = runtime.block_on(Client::connect(&cluster.client_config())).unwrap();
        create_postgres_data_dir(&postgres_bin_dir.join("initdb"), dir.path());

        let mut shop = Self {
            runtime,
            client,
            cluster,
            postgres_bin_dir,
            server: None,
            dir,
            role: "postgres",
            database: "postgres",
        };

        shop.run_shell("echo 'wal_level = logical' >> data/postgresql.conf");
        shop.start_postgres();
        shop.run_sql(tables);
        shop
    }

    /// Runs a shell command in the directory that contains the server's `data` directory.
    fn run_shell(&self, line: &str) {
        run_and_assert_success(server_command(Path::new("sh"), self.dir.path()).args(["-ec", line]));
    }

    fn start_postgres(&mut self) {
        let mut server = server_command(&self.postgres_bin_dir.join("postgres"), self.dir.path());
        server.args(["-D", "data", "--listen_addresses=", "--fsync=off", "-k"]).arg(self.dir.path());
        self.server = Some(server.stderr(Stdio::null()).spawn().unwrap());
        wait_for("PostgreSQL to accept connections", || self.try_run_sql("SELECT 1").ok());
    }

    /// Stops the server. `INT` is a clean shutdown, and `QUIT` simulates a crash.
    fn stop_postgres(&mut self, signal: Signal) {
        let mut server = self.server.take().unwrap();
        kill_process(Pid::from_child(&server), signal).unwrap();
        wait_for("PostgreSQL to end", || server.try_wait().unwrap());
    }

    fn url(&self, role: &str) -> String {
        let host = self.dir.path().display().to_string().replace('/', "%2F");
        format!("postgres://{role}@{host}/{}", self.database)
    }

    fn try_run_sql(&self, sql: &str) -> Result<String, String> {
        let mut psql = Command::new(self.postgres_bin_dir.join("psql"));
        psql.env_remove("PGPORT").args(["-XqAt", "-v", "ON_ERROR_STOP=1", &self.url("postgres")]);
        let mut psql =
            psql.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

        // psql does not read its input if it cannot connect.
        let _ignored = psql.stdin.take().unwrap().write_all(sql.as_bytes());
        let output = psql.wait_with_output().unwrap();
        if output.status.success() {
            Ok(combined_output(&output).trim().to_owned())
        } else {
            Err(combined_output(&output))
        }
    }

    fn run_sql(&self, sql: &str) -> String {
        self.try_run_sql(sql).unwrap()
    }

    /// Runs SQL in a transaction that commits when the returned guard is dropped.
    fn hold_transaction(&self, sql: &str) -> TransactionGuard {
        let mut psql = Command::new(self.postgres_bin_dir.join("psql"));
        psql.env_remove("PGPORT").args(["-XqAt", "-v", "ON_ERROR_STOP=1", &self.url("postgres")]);
        let mut psql = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        writeln!(psql.stdin.as_mut().unwrap(), "BEGIN; {sql}; SELECT 'held';").unwrap();
        assert!(BufReader::new(psql.stdout.as_mut().unwrap()).lines().any(|line| line.unwrap() == "held"));
        TransactionGuard(psql)
    }

    fn postgres_version(&self) -> u32 {
        self.run_sql("SHOW server_version_num").parse::<u32>().unwrap() / 10_000
    }

    fn capture_command(&self, args: &[&str]) -> Command {
        let mut capture = crate::cluster::subcommand("capture");
        capture
            .env("SEQUOR_CONTEXT", self.cluster.dir().context_path())
            .env("DATABASE_URL", self.url(self.role));
        capture.args(args);
        capture
    }

    fn spawn_capture(&self, args: &[&str]) -> CaptureProcess {
        self.spawn_named("shop", args)
    }

    fn spawn_named(&self, name: &str, args: &[&str]) -> CaptureProcess {
        let stderr = NamedTempFile::new().unwrap();
        let mut run = self.capture_command(&["run", name, "--ttl", "2s"]);
        CaptureProcess { process: run.args(args).stderr(stderr.reopen().unwrap()).spawn().unwrap(), stderr }
    }

    /// Starts the capture, and waits until it is reading.
    fn start_capture(&self, args: &[&str]) -> CaptureProcess {
        let mut running = self.spawn_capture(args);
        running.wait_for_output("prints the records");
        running
    }

    fn status(&self) -> CdcStatus {
        self.runtime.block_on(CdcState::list_statuses(&self.client)).unwrap().remove(0)
    }

    /// Waits until the log has at least `count` records other than `schema` records, and returns all of them.
    fn wait_for_records(&self, count: usize) -> Vec<Record> {
        wait_for("the records", || {
            let mut all = self.all_records();
            all.retain(|record| header(record, "op") != "schema");
            (all.len() >= count).then_some(all)
        })
    }

    fn all_records(&self) -> Vec<Record> {
        self.runtime.block_on(async {
            let log = self.client.end().await.unwrap();
            let mut tail = self.client.tail(log.first).await.unwrap();
            let mut all = Vec::new();
            while let Some(found) = tail.next_before(log.end).await.unwrap() {
                assert!(found.producer.starts_with("capture/"));
                all.push(found.into());
            }
            all
        })
    }

    /// Asserts that the log has exactly these records, each given as a prefix of "op key value".
    #[track_caller]
    fn assert_records(&self, expected: &[&str]) {
        let text = |bytes: &Option<bytes::Bytes>| {
            bytes.as_ref().map_or("-".into(), |it| String::from_utf8_lossy(it).into_owned())
        };
        let line = |it: &Record| format!("{} {} {}", header(it, "op"), text(&it.key), text(&it.value));
        let found: Vec<_> = self.wait_for_records(expected.len()).iter().map(line).collect();
        let all_match = found.len() == expected.len()
            && found.iter().zip(expected).all(|(it, line)| it.starts_with(line));
        assert!(all_match, "{found:#?}");
    }
}

/// Keeps a transaction open, and commits it on drop. See [`CaptureEnv::hold_transaction`].
struct TransactionGuard(Child);

impl Drop for TransactionGuard {
    fn drop(&mut self) {
        let _ignored = writeln!(self.0.stdin.take().unwrap(), "COMMIT;");
        let _ignored = self.0.wait();
    }
}

impl Drop for CaptureEnv {
    fn drop(&mut self) {
        if self.server.is_some() {
            self.stop_postgres(Signal::QUIT);
        }
    }
}

impl CaptureProcess {
    fn stderr_text(&self) -> String {
        fs::read_to_string(self.stderr.path()).unwrap()
    }

    #[track_caller]
    fn wait_for_output(&mut self, expected: &str) {
        wait_for(expected, || {
            (self.stderr_text().contains(expected) || self.process.try_wait().unwrap().is_some())
                .then_some(())
        });
        assert!(self.stderr_text().contains(expected), "{}", self.stderr_text());
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Terminates the capture with SIGTERM. A program that a script starts in the background ignores SIGINT.
    fn terminate(mut self) {
        self.signal(Signal::TERM);
        let ended = wait_for("the capture to end", || self.process.try_wait().unwrap());
        assert!(ended.success(), "{}", self.stderr_text());
    }

    /// Asserts that the capture exits on its own with code 3, and prints `expected`.
    #[track_caller]
    fn assert_stops_with(mut self, expected: &str) {
        self.wait_for_output(expected);
        let ended = wait_for("the capture to stop", || self.process.try_wait().unwrap());
        assert_eq!(ended.code(), Some(3), "{}", self.stderr_text());
    }
}

impl Drop for CaptureProcess {
    fn drop(&mut self) {
        let _ignored = self.process.kill();
        let _ignored = self.process.wait();
    }
}

fn header(record: &Record, name: &str) -> String {
    let found = record.headers.iter().find(|header| header.name == name);
    found
        .map(|header| String::from_utf8_lossy(header.value.as_ref().unwrap()).into_owned())
        .unwrap_or_default()
}

fn value(record: &Record) -> serde_json::Value {
    serde_json::from_slice(record.value.as_ref().unwrap()).unwrap()
}

#[test]
fn standby_replaces_a_frozen_capture_and_delete_requires_it_stopped() {
    let shop = CaptureEnv::open(ORDERS);
    let mut first = shop.start_capture(&TABLE);
    let mut second = shop.spawn_capture(&TABLE);
    second.wait_for_output("waiting to take over from");
    assert!(
        combined_output(&shop.capture_command(&["delete", "shop"]).output().unwrap())
            .contains("is running: stop it first")
    );
    first.signal(Signal::STOP);
    // This change ends up in the frozen process's socket buffer.
    shop.run_sql("INSERT INTO orders VALUES (1)");
    second.wait_for_output("prints the records");
    shop.assert_records(&["i public.orders/1"]);
    first.signal(Signal::CONT);
    first.wait_for_output("waiting to take over from");
    second.terminate();
    shop.run_sql("INSERT INTO orders VALUES (2)");
    shop.assert_records(&["i public.orders/1", "i public.orders/2"]);
    first.terminate();

    let listed = run_and_assert_success(&mut shop.capture_command(&["list"]));
    assert!(listed.contains("--table orders") && listed.contains("none"), "{listed}");
    shop.spawn_capture(&["--messages"])
        .assert_stops_with("was created with `--table orders`, but was now started with `--messages`");
    run_and_assert_success(&mut shop.capture_command(&["delete", "shop"]));
    assert_eq!(
        shop.run_sql("SELECT slot_name FROM pg_replication_slots UNION SELECT pubname FROM pg_publication"),
        ""
    );
    assert_eq!(run_and_assert_success(&mut shop.capture_command(&["list", "-o", "json"])), "");
    shop.spawn_capture(&["--outbox", "orders"]).assert_stops_with("a capture shop existed before");
    let _running = shop.start_capture(&TABLE);
    assert!(
        value(&shop.wait_for_records(3)[2])["reason"].as_str().unwrap().contains("deleted and created again")
    );
}

#[test]
fn idle_capture_neither_retains_wal_nor_blocks_server_shutdown() {
    let mut shop = CaptureEnv::open(ORDERS);
    let mut running = shop.start_capture(&TABLE);
    let end =
        shop.run_sql("CREATE TABLE other AS SELECT generate_series(1, 100000); SELECT pg_current_wal_lsn()");
    let is_free = format!("CHECKPOINT; SELECT restart_lsn >= '{end}' FROM pg_replication_slots");
    wait_for("the WAL to be released", || (shop.run_sql(&is_free) == "t").then_some(()));
    wait_for("a heartbeat that reports it", || {
        (shop.status().heartbeat.retained_wal_bytes < 1000 << 10).then_some(())
    });

    for (id, signal) in [(1, Signal::INT), (2, Signal::QUIT)] {
        shop.run_sql(&format!("INSERT INTO orders VALUES ({id}); INSERT INTO other VALUES (0)"));
        shop.stop_postgres(signal);
        running.wait_for_output("retrying: cannot connect");
        wait_for("the error to be stored in the cluster", || shop.status().capture.last_error);
        shop.start_postgres();
    }

    shop.run_sql("INSERT INTO orders VALUES (3)");
    shop.assert_records(&["i public.orders/1", "i public.orders/2", "i public.orders/3"]);
    assert_eq!(shop.status().capture.last_error, None);
}

#[test]
fn server_certificate_is_verified_as_the_url_demands() {
    postgres_tls::assert_tls_modes_are_enforced(|url, password| {
        let mut check = crate::cluster::subcommand("capture");
        check.args(["check", "--database", url, "--password-file"]).arg(password).output().unwrap()
    });
}
