//! Integration tests that migrate real databases, with runners that start concurrently, are killed, or are frozen.
//!
//! `SEQUOR_TEST_ROUNDS=100` repeats the timing-dependent tests.

mod adoption;
mod blocking_commands;
mod changing_tools;
mod copied_and_aliased_databases;
mod formats;
mod interrupted_runners;
mod mariadb;
mod postgres_tls;
mod sessions;

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    mem,
    os::unix::{fs::chown, process::CommandExt as _},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_broker::testing::Cluster;
use sequor_client::Client;
use sequor_test_support::{
    combined_output,
    databases::{Databases, NOBODY},
    require_program, run_and_assert_success, wait_for,
};
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// The TTL of the locks and leases that a test itself holds.
const TTL: std::time::Duration = std::time::Duration::from_secs(10);

/// The flag for a runner that a test kills or freezes, so that its lock expires soon. Other runners keep the default,
/// because they could lose so short a lease on a busy machine.
const SHORT_TTL: &str = "--ttl=2s";

/// The test environment: a cluster, databases, and a directory of scripts.
struct TestEnv {
    runtime: Runtime,
    cluster: Cluster,
    databases: Databases,
    /// The URL of the MariaDB database.
    mariadb_url: Option<String>,
    dir: TempDir,
}

impl TestEnv {
    /// Creates a test environment with SQLite and the other installed databases, or skips the test.
    fn new(scripts: &[(&str, &str)]) -> Self {
        require_program("sqlite3");
        let runtime = Runtime::new().unwrap();
        let cluster = runtime.block_on(Cluster::start(1)).unwrap();
        let databases = Databases::start();
        let mariadb_url = mariadb::create_test_database(&databases);
        let env = Self { runtime, cluster, databases, mariadb_url, dir: tempfile::tempdir().unwrap() };
        scripts.iter().for_each(|(name, text)| env.write_script(name, text));
        env
    }

    /// Creates a test environment with PostgreSQL, or skips the test.
    fn with_postgres(scripts: &[(&str, &str)]) -> Self {
        require_program("postgres");
        Self::new(scripts)
    }

    fn write_script(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    async fn client(&self) -> Client {
        Client::connect(&self.cluster.client_config()).await.unwrap()
    }

    fn migrator(&self) -> sequor_migrate_state::Migrator {
        sequor_migrate_state::Migrator::new(&self.runtime.block_on(self.client()), "shop")
    }

    /// Returns the URL of a database.
    fn url(&self, database: &str) -> String {
        let dir = self.databases.data_dir().display().to_string();
        match database {
            address if address.contains(':') => address.to_owned(),
            "sqlite" => format!("sqlite:{dir}/sqlite"),
            "mariadb" => self.mariadb_url.clone().unwrap(),
            "archive" => self.url("postgres") + "?options=-c%20search_path%3Darchive",
            "tenant1" | "tenant2" => self.url("postgres") + "?pgbouncer=true&schema=" + database,
            "pooled" => format!("postgres://postgres@{}:{POOLER_PORT}/postgres", dir.replace('/', "%2F")),
            _ => format!("postgres://postgres@{}/postgres", dir.replace('/', "%2F")),
        }
    }

    /// Builds a `sequor migrate` command with the arguments that the subcommand needs.
    fn migrate_command(&self, command: &str, database: &str) -> Command {
        let mut migrate = crate::cluster::subcommand("migrate");
        migrate
            .env("SEQUOR_CONTEXT", self.cluster.dir().context_path())
            .env("SEQUOR_MIGRATIONS", "shop")
            .arg(command);
        if !["why", "publish", "unregister"].contains(&command) {
            migrate.args(["--database", &self.url(database)]);
        }
        migrate
    }

    fn up_command(&self, database: &str) -> Command {
        let mut up = self.migrate_command("up", database);
        up.arg(self.dir.path());
        up
    }

    /// Starts a `migrate up` with [`SHORT_TTL`] and piped output.
    fn spawn_up_with_short_ttl(&self, database: &str) -> Child {
        spawn_piped(self.up_command(database).arg(SHORT_TTL))
    }

    /// Runs SQL in a database and returns its trimmed output.
    fn query(&self, database: &str, sql: &str) -> String {
        self.databases.try_execute_in(database, sql).unwrap().trim().to_owned()
    }

    /// Starts a PostgreSQL session that runs `sql` and keeps its transaction open until its stdin is closed.
    fn hold_transaction(&self, sql: &str) -> Child {
        let mut shell = Command::new("sh");
        shell.arg(self.databases.scripts_dir().join("postgres")).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut holder = shell.spawn().unwrap();
        writeln!(holder.stdin.as_mut().unwrap(), "BEGIN; {sql};").unwrap();
        let is_held = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction';";
        wait_for("an open transaction", || (self.query("postgres", is_held) == "1").then_some(()));
        holder
    }

    /// Returns the names of the available databases.
    fn database_names(&self) -> Vec<String> {
        self.databases.names()
    }

    fn shutdown(self) {
        self.runtime.block_on(self.cluster.stop()).unwrap();
    }
}

/// The port of PgBouncer. It appears only in the name of its Unix socket.
const POOLER_PORT: u16 = 6432;

/// A PgBouncer in front of the test's PostgreSQL, in transaction pooling mode.
struct Pooler(Child);

impl Pooler {
    /// Starts PgBouncer with further options for its database and further settings, or skips the test.
    fn start(databases: &Databases, options: &str, settings: &str) -> Self {
        let program = require_program("pgbouncer");
        let dir = databases.data_dir();
        let file = dir.join("pgbouncer.ini");
        let path = dir.display();
        let text = format!(
            "[databases]\npostgres = host={path} user=postgres {options}\n[pgbouncer]\nunix_socket_dir = {path}\n\
             listen_port = {POOLER_PORT}\nlisten_addr =\nauth_type = any\npool_mode = transaction\n\
             default_pool_size = 5\nlogfile = {path}/pgbouncer.log\n{settings}\n"
        );
        fs::write(&file, text).unwrap();

        let mut command = Command::new(program);
        command.arg("-q").arg(&file).stdin(Stdio::null()).stderr(Stdio::null());
        if rustix::process::geteuid().is_root() {
            chown(&file, Some(NOBODY), Some(NOBODY)).unwrap();
            command.uid(NOBODY).gid(NOBODY);
        }

        let pooler = Self(command.spawn().unwrap());
        let socket = dir.join(format!(".s.PGSQL.{POOLER_PORT}"));
        wait_for("PgBouncer to listen", || socket.exists().then_some(()));
        pooler
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        let _ignored = self.0.kill();
        let _ignored = self.0.wait();
    }
}

/// Runs a command, and asserts that it exits with code 3 and prints `expected`. Returns its output.
fn expect_rejection(command: &mut Command, expected: &str) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.code() == Some(3) && combined_output(&output).contains(expected),
        "{}",
        combined_output(&output)
    );
    combined_output(&output)
}

/// Starts a command with piped stdout and stderr.
fn spawn_piped(command: &mut Command) -> Child {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn expect_success(command: Child) {
    let output = command.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", combined_output(&output));
}

fn round_count(default: u64) -> u64 {
    std::env::var("SEQUOR_TEST_ROUNDS").map_or(default, |text| text.parse().expect("a number"))
}

const FIRST: (&str, &str) =
    ("0001_notes.sql", "CREATE TABLE notes (note text); INSERT INTO notes VALUES ('first');");
const SECOND: (&str, &str) = ("0002_more.up.sql", "INSERT INTO notes VALUES ('second');");

#[test]
fn scripts_are_applied_once_and_reverted_and_why_shows_the_history() {
    let env =
        TestEnv::new(&[FIRST, SECOND, ("0002_more.down.sql", "DELETE FROM notes WHERE note = 'second';")]);
    for database in env.database_names() {
        let output_text = run_and_assert_success(&mut env.up_command(&database));
        assert!(output_text.contains("0001_notes") && output_text.contains("0002_more"), "{output_text}");
        assert_eq!(run_and_assert_success(&mut env.up_command(&database)), "nothing to do\n");
        assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "2");
        run_and_assert_success(&mut env.migrate_command("down", &database));
        assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "1");
        let status = run_and_assert_success(&mut env.migrate_command("status", &database));
        assert!(status.contains("pending") && status.contains("done\n"), "{status}");
        // An older version of the application lacks this file, and gets the script from the cluster.
        run_and_assert_success(env.migrate_command("up", &database).args(["--until", "0002_more"]));
        assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "2");
    }

    let explanation = run_and_assert_success(env.migrate_command("why", "").arg("0002_more"));
    assert!(explanation.contains("started by ") && explanation.contains("reverted"), "{explanation}");
    env.shutdown();
}

#[test]
fn dry_run_includes_unpublished_scripts() {
    let env = TestEnv::new(&[FIRST, SECOND, ("0003_c.sql", "INSERT INTO notes VALUES ('c');")]);
    let database = &env.database_names()[0];
    let output_text =
        run_and_assert_success(env.up_command(database).args(["--dry-run", "--until", "0002_more"]));
    let names: Vec<_> = output_text.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(names, ["0001_notes", "0002_more"], "{output_text}");
    let unknown = env.up_command(database).args(["--dry-run", "--until", "0004_d"]).output().unwrap();
    assert_eq!(unknown.status.code(), Some(2), "{}", combined_output(&unknown));
    assert!(
        run_and_assert_success(env.migrate_command("publish", "").arg(env.dir.path()))
            .starts_with("3 of 3 scripts are new")
    );
    env.shutdown();
}

#[test]
fn published_but_unapplied_script_can_be_emptied() {
    let env = TestEnv::new(&[FIRST, ("0002_mistake.sql", "DROP TABLE notes;")]);
    run_and_assert_success(env.migrate_command("publish", "").arg(env.dir.path()));
    env.write_script("0002_mistake.sql", "-- nothing\n");
    for database in env.database_names() {
        run_and_assert_success(&mut env.up_command(&database));
        assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "1");
        assert_eq!(run_and_assert_success(&mut env.up_command(&database)), "nothing to do\n");
    }
    env.shutdown();
}

#[test]
fn status_reports_a_partially_reverted_script() {
    let down = "INSERT INTO notes VALUES ('undone'); VACUUM; DELETE FROM nothing;";
    let env = TestEnv::new(&[FIRST, SECOND, ("0002_more.down.sql", down)]);
    for database in env.database_names() {
        run_and_assert_success(&mut env.up_command(&database));
        let stopped = env.migrate_command("down", &database).output().unwrap();
        assert_eq!(stopped.status.code(), Some(1), "{}", combined_output(&stopped));
        let status = run_and_assert_success(&mut env.migrate_command("status", &database));
        assert!(status.contains("partially reverted: run `sequor migrate down` again"), "{status}");
    }
    env.shutdown();
}

#[test]
fn late_script_with_a_lower_number_runs_and_a_modified_one_is_rejected() {
    let env = TestEnv::new(&[FIRST, ("0003_c.sql", "INSERT INTO notes VALUES ('c');")]);
    for database in env.database_names() {
        run_and_assert_success(&mut env.up_command(&database));
    }
    env.write_script("0002_b.sql", "INSERT INTO notes VALUES ('b');");

    for database in env.database_names() {
        let output_text = run_and_assert_success(&mut env.up_command(&database));
        assert!(output_text.starts_with("0002_b") && output_text.lines().count() == 1, "{output_text}");
    }

    env.write_script("0003_c.sql", "INSERT INTO notes VALUES ('d');");
    let output_text =
        expect_rejection(&mut env.up_command(&env.database_names()[0]), "- INSERT INTO notes VALUES ('c');");
    assert!(output_text.contains("+ INSERT"), "{output_text}");
    env.shutdown();
}

#[test]
fn renamed_script_is_not_run_again() {
    let env = TestEnv::new(&[FIRST]);
    for database in env.database_names() {
        run_and_assert_success(&mut env.up_command(&database));
    }

    let [old, new] = ["0001_notes.sql", "1_notes.sql"].map(|name| env.dir.path().join(name));
    fs::rename(&old, &new).unwrap();
    for database in env.database_names() {
        expect_rejection(&mut env.up_command(&database), "1_notes has the same text as 0001_notes");
        expect_rejection(
            env.up_command(&database).arg("--dry-run"),
            "1_notes has the same text as 0001_notes",
        );
    }

    fs::write(&new, "-- a comment\nDELETE FROM notes;").unwrap();
    let publish = &mut env.migrate_command("publish", "");
    expect_rejection(publish.arg(env.dir.path()), "two scripts have the same number: 0001_notes");
    run_and_assert_success(env.migrate_command("publish", "").arg("--ignore-history").arg(env.dir.path()));
    fs::rename(&new, &old).unwrap();
    env.write_script(FIRST.0, FIRST.1);

    for database in env.database_names() {
        assert_eq!(run_and_assert_success(&mut env.up_command(&database)), "nothing to do\n");
        // The script does not run again under a different migration set name either.
        let other = |command: &mut Command| command.args(["--name", "shop2"]).output().unwrap();
        let output_text = combined_output(&other(&mut env.up_command(&database)));
        assert!(
            output_text.contains("has a migration history from `sequor migrate` under the name shop"),
            "{output_text}"
        );
        run_and_assert_success(
            env.migrate_command("adopt", &database).args(["--name", "shop2"]).arg(env.dir.path()),
        );
        assert_eq!(combined_output(&other(&mut env.up_command(&database))), "nothing to do\n");
        assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "1");
    }
    env.shutdown();
}

#[test]
fn unapplied_script_is_withdrawn_when_its_file_is_deleted() {
    let env =
        TestEnv::new(&[FIRST, SECOND, ("0002_more.down.sql", "DELETE FROM notes WHERE note = 'second';")]);
    let file = |name: &str| env.dir.path().join(name);
    for database in env.database_names() {
        run_and_assert_success(&mut env.up_command(&database));
        run_and_assert_success(&mut env.migrate_command("down", &database));
    }

    // Rename the reverted script, and delete a script that was only published.
    fs::rename(file("0002_more.up.sql"), file("0003_more.up.sql")).unwrap();
    fs::rename(file("0002_more.down.sql"), file("0003_more.down.sql")).unwrap();
    env.write_script("0004_oops.sql", "DROP TABLE notes;");
    run_and_assert_success(env.migrate_command("publish", "").arg(env.dir.path()));
    fs::remove_file(file("0004_oops.sql")).unwrap();

    let output_text =
        combined_output(&env.migrate_command("publish", "").arg(env.dir.path()).output().unwrap());
    assert!(
        output_text.contains("withdrew 0004_oops") && output_text.contains("0 of 2 scripts are new"),
        "{output_text}"
    );

    for database in env.database_names() {
        // Without a directory, `up` applies all published scripts.
        let output_text = run_and_assert_success(&mut env.migrate_command("up", &database));
        assert!(output_text.starts_with("0003_more") && output_text.lines().count() == 1, "{output_text}");
        assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "2");
    }

    // A failed script that left no changes is withdrawn too, and a later script does not reuse its rank.
    env.write_script("0005_typo.sql", "SELEKT 1;");
    for database in env.database_names() {
        assert!(!env.up_command(&database).output().unwrap().status.success());
    }

    fs::rename(file("0005_typo.sql"), file("0006_fixed.sql")).unwrap();
    env.write_script("0006_fixed.sql", "INSERT INTO notes VALUES ('fixed');");
    for database in env.database_names() {
        run_and_assert_success(&mut env.up_command(&database));
        assert_eq!(run_and_assert_success(&mut env.migrate_command("up", &database)), "nothing to do\n");
        assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "3");
    }
    env.shutdown();
}

#[test]
fn replacing_a_script_or_reverting_nothing_is_reported() {
    let env = TestEnv::new(&[FIRST]);
    let publish =
        || combined_output(&env.migrate_command("publish", "").arg(env.dir.path()).output().unwrap());
    publish();
    env.write_script(FIRST.0, "CREATE TABLE notes (note text);");
    let output_text = publish();
    assert!(
        output_text.contains("0001_notes has changed") && output_text.contains("are new, 1 changed"),
        "{output_text}"
    );

    let file = env.databases.data_dir().join("sqlite-that-is-not-there");
    let mut down = env.migrate_command("down", "sqlite");
    expect_rejection(down.env("SEQUOR_MIGRATIONS", "shpo"), "no migration is published under the name shpo");
    let mut down = env.migrate_command("down", "sqlite");
    expect_rejection(&mut down, "no script of shop is applied to");
    let url = format!("sqlite:{}", file.display());
    expect_rejection(
        env.migrate_command("down", "sqlite").args(["--database", &url]),
        "no script of shop is applied to",
    );
    assert!(!file.exists());

    let output_text = run_and_assert_success(
        env.migrate_command("adopt", "sqlite").arg(env.dir.path()).args(["--up-to", "0001_notes"]),
    );
    assert!(output_text.contains("recorded as applied without running it"), "{output_text}");
    env.shutdown();
}

#[test]
fn script_can_change_once_it_is_applied_to_no_database() {
    let env = TestEnv::with_postgres(&[FIRST, ("0001_notes.down.sql", "DROP TABLE notes;")]);
    let [first, .., last] = &env.database_names()[..] else { panic!("there are several databases") };
    let rows = |rows: &str| {
        env.write_script(
            FIRST.0,
            &format!("CREATE TABLE notes (note text); INSERT INTO notes VALUES {rows};"),
        );
    };
    run_and_assert_success(&mut env.up_command(first));
    run_and_assert_success(&mut env.migrate_command("down", first));
    rows("('a'), ('b')");
    run_and_assert_success(&mut env.up_command(first));
    // Recreate the database.
    env.query(first, "DROP TABLE notes; DROP TABLE sequor_migrations;");
    rows("('a'), ('b'), ('c')");
    let output_text = combined_output(&env.up_command(first).output().unwrap());
    let advice = output_text.rsplit_once("`sequor migrate unregister ").unwrap().1.split_once('`').unwrap().0;
    run_and_assert_success(env.migrate_command("unregister", "").arg(advice));
    run_and_assert_success(&mut env.up_command(first));
    assert_eq!(env.query(first, "SELECT count(*) FROM notes;"), "3");

    rows("('d')");
    let output_text = expect_rejection(&mut env.up_command(last), "migrate unregister");
    let gone = output_text.split_once("run in ").unwrap().1.split_once(". Restore").unwrap().0;
    let unknown = expect_rejection(env.migrate_command("unregister", "").arg("elsewhere"), "Known databases");
    assert!(unknown.contains(gone), "{unknown}");
    run_and_assert_success(env.migrate_command("unregister", "").arg(gone));
    run_and_assert_success(&mut env.up_command(last));
    assert_eq!(env.query(last, "SELECT count(*) FROM notes;"), "1");
    env.shutdown();
}

#[test]
fn database_of_another_cluster_is_taken_over_only_with_the_flag() {
    let mut env = TestEnv::new(&[FIRST]);
    for database in env.database_names() {
        // Run a migration, so that the database's last fencing token is higher than the other cluster's tokens.
        run_and_assert_success(&mut env.up_command(&database));
    }
    let take_over = |env: &TestEnv| {
        for database in env.database_names() {
            expect_rejection(&mut env.up_command(&database), "of another cluster");
            assert_eq!(
                run_and_assert_success(env.up_command(&database).arg("--from-another-cluster")),
                "nothing to do\n"
            );
            assert_eq!(run_and_assert_success(&mut env.up_command(&database)), "nothing to do\n");
            assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "1");
        }
    };
    let mut other = env.runtime.block_on(Cluster::start(1)).unwrap();
    mem::swap(&mut env.cluster, &mut other);
    take_over(&env);

    // Set up a third cluster as a restore of the second, which still runs. The third takes over the database without
    // `--from-another-cluster`.
    let key = sequor_migrate_state::NAMESPACE.kind("clusters").key("shop");
    let mut restored = env.runtime.block_on(Cluster::start(1)).unwrap();
    let known =
        env.runtime.block_on(async { env.client().await.kv().get(key.clone()).await.unwrap().unwrap() });
    mem::swap(&mut env.cluster, &mut restored);
    let copy = async { env.client().await.kv().put(key, known.value.unwrap()).await.unwrap() };
    env.runtime.block_on(copy);
    for database in env.database_names() {
        let output = env.up_command(&database).output().unwrap();
        assert!(
            output.status.success() && combined_output(&output).contains("was restored"),
            "{}",
            combined_output(&output)
        );
        assert_eq!(run_and_assert_success(&mut env.up_command(&database)), "nothing to do\n");
    }
    mem::swap(&mut env.cluster, &mut restored);
    take_over(&env);
    for cluster in [other, restored] {
        env.runtime.block_on(cluster.stop()).unwrap();
    }
    env.shutdown();
}

#[test]
fn script_can_exceed_the_cluster_transaction_size_limit() {
    let rows: String =
        (0..200).map(|_| format!("INSERT INTO notes VALUES ('{}');\n", "x".repeat(6000))).collect();
    let env = TestEnv::new(&[FIRST, ("0002_rows.sql", &rows)]);
    for database in env.database_names() {
        run_and_assert_success(&mut env.up_command(&database));
        assert_eq!(env.query(&database, "SELECT count(*) FROM notes WHERE length(note) = 6000;"), "200");
    }
    env.shutdown();
}

#[test]
fn a_dump_can_be_the_first_script() {
    let env = TestEnv::new(&[]);
    env.databases.execute_in_all(FIRST.1);
    let url = |database: &str| env.url(database).replace("mysql://", "").replace("sqlite:", "");
    for database in env.database_names() {
        let mut dump = match &*database {
            "postgres" => Command::new(require_program("pg_dump")),
            "mariadb" => Command::new(require_program("mariadb-dump")),
            _ => Command::new(require_program("sqlite3")),
        };

        match &*database {
            "postgres" => dump.args(["--inserts", &url(&database)]),
            "mariadb" => {
                let url = url(&database);
                let (name, socket) = url.split_once('/').unwrap().1.split_once("?socket=").unwrap();
                dump.args(["--no-defaults", "-uroot", "-S", socket, name])
            }
            _ => dump.args([
                &*url(&database),
                ".schema notes",
                "SELECT 'INSERT INTO notes VALUES (''first'');'",
            ]),
        };

        // Newer PostgreSQL versions wrap their dumps in `\restrict` and `\unrestrict` lines, so add those to the dump.
        let dump = run_and_assert_success(&mut dump);
        let dump = match &*database {
            "postgres" => format!("\\restrict aB1\n{dump}\\unrestrict aB1\n"),
            _ => dump,
        };
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("1_dump.sql"), dump).unwrap();

        let up = || {
            let mut up = env.migrate_command("up", &database);
            up.args(["--name", &database]).arg(dir.path());
            up
        };

        expect_rejection(&mut up(), "migrate adopt DIR --up-to");
        env.query(&database, "DROP TABLE notes;");
        run_and_assert_success(&mut up());
        assert_eq!(env.query(&database, "SELECT note FROM notes;"), "first");
    }
    env.shutdown();
}

#[test]
fn each_tenant_can_have_a_schema() {
    let env = TestEnv::with_postgres(&[FIRST]);
    env.query("postgres", "CREATE SCHEMA tenant1; CREATE SCHEMA tenant2;");
    run_and_assert_success(&mut env.up_command("tenant1"));
    let output_text =
        run_and_assert_success(env.up_command("tenant1").args(["--database", &env.url("tenant2")]));
    assert!(
        output_text.lines().count() == 1 && output_text.contains("/postgres/tenant2  done"),
        "{output_text}"
    );
    assert_eq!(env.query("postgres", "SELECT count(*) FROM tenant1.notes, tenant2.notes;"), "1");
    env.shutdown();
}

#[test]
fn new_migration_set_uses_the_saved_order() {
    let env = TestEnv::new(&[FIRST, ("0003_c.sql", "INSERT INTO notes VALUES ('c');")]);
    let publish = |more: &[&str]| {
        run_and_assert_success(env.migrate_command("publish", "").arg(env.dir.path()).args(more))
    };
    publish(&[]);
    env.write_script(
        "0002_late.sql",
        "INSERT INTO notes SELECT note || ' and late' FROM notes WHERE note = 'c';",
    );
    publish(&["--save-order"]);
    run_and_assert_success(env.up_command("sqlite").args(["--name", "laptop"]));
    assert_eq!(env.query("sqlite", "SELECT note FROM notes;"), "first\nc\nc and late");
    env.shutdown();
}

#[test]
fn ten_concurrent_runners_apply_each_script_once() {
    for _ in 0..round_count(1) {
        let env = TestEnv::new(&[FIRST, SECOND]);
        for database in env.database_names() {
            let start =
                |_| env.up_command(&database).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
            let runners: Vec<Child> = (0..10).map(start).collect();
            runners.into_iter().for_each(expect_success);
            assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "2");
        }
        env.shutdown();
    }
}

#[test]
fn failed_script_is_rolled_back_and_applies_after_a_fix() {
    for database in TestEnv::new(&[]).database_names() {
        let env = TestEnv::new(&[FIRST]);
        env.write_script("0002_bad.sql", "INSERT INTO notes VALUES ('x'); SELECT * FROM nowhere;");
        let output = env.up_command(&database).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert!(combined_output(&output).contains("nowhere"), "{}", combined_output(&output));
        assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "1");
        env.write_script("0002_bad.sql", "INSERT INTO notes VALUES ('x');");
        assert!(run_and_assert_success(&mut env.up_command(&database)).starts_with("0002_bad"));
        assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "2");
        env.shutdown();
    }
}

#[test]
fn session_setting_applies_to_all_parts_of_a_script() {
    let env =
        TestEnv::with_postgres(&[("0001_a.sql", "CREATE SCHEMA archive; CREATE TABLE orders (a int);")]);
    let database = "postgres";
    env.write_script(
        "0002_b.sql",
        "-- sequor: no transaction
         SET search_path = archive;
         CREATE TABLE orders AS SELECT 1 AS a;
         INSERT INTO public.orders VALUES (1);
         DELETE FROM orders;",
    );
    run_and_assert_success(&mut env.up_command(database));
    let rows = "SELECT (SELECT count(*) FROM public.orders) || ' ' || (SELECT count(*) FROM archive.orders);";
    assert_eq!(env.query(database, rows), "1 0");

    env.write_script("0003_c.sql", "SELECT 1;\nSELEC 2;");
    let rejected = env.up_command(database).output().unwrap();
    assert!(combined_output(&rejected).contains("in the line: SELEC 2"), "{}", combined_output(&rejected));
    env.shutdown();
}

#[test]
fn same_database_given_twice_is_rejected() {
    let env = TestEnv::new(&[FIRST]);
    for database in env.database_names() {
        let twice = ["--database", &env.url(&database)].map(str::to_owned);
        let rejected = env.up_command(&database).args(twice).output().unwrap();
        assert!(
            combined_output(&rejected).contains("specify each database only once"),
            "{}",
            combined_output(&rejected)
        );
        assert!(
            run_and_assert_success(&mut env.up_command(&database)).starts_with("0001"),
            "the rejected run applied nothing"
        );
    }
    env.shutdown();
}

#[test]
fn different_search_path_does_not_rerun_scripts() {
    let env = TestEnv::with_postgres(&[FIRST]);
    let rejected = env.up_command("archive").output().unwrap();
    assert!(
        combined_output(&rejected).contains("no schema on the connection's search_path exists"),
        "{}",
        combined_output(&rejected)
    );

    run_and_assert_success(&mut env.up_command("postgres"));
    env.query("postgres", "CREATE SCHEMA archive;");
    for command in ["up", "down", "status"] {
        let rejected = env.migrate_command(command, "archive").output().unwrap();
        assert_eq!(rejected.status.code(), Some(2), "{}", combined_output(&rejected));
        assert!(
            combined_output(&rejected).contains("the history of shop is in public.sequor_migrations"),
            "{}",
            combined_output(&rejected)
        );
    }
    assert_eq!(env.query("postgres", "SELECT count(*) FROM notes;"), "1");

    // A schema with its own migration set gets its own history table.
    run_and_assert_success(env.up_command("archive").args(["--name", "archive"]));
    let notes = "SELECT count(*) FROM archive.notes, archive.sequor_migrations WHERE script <> '';";
    assert_eq!(env.query("postgres", notes), "1");

    // The rejected commands have released the lock.
    let status = run_and_assert_success(&mut env.migrate_command("status", "postgres"));
    assert!(!status.contains("is running migrations"), "{status}");
    env.shutdown();
}

#[test]
fn rejected_standalone_statement_is_not_treated_as_applied_on_retry() {
    let env = TestEnv::with_postgres(&[FIRST, ("0002_index.sql", "CREATE INDEX taken ON notes (note);")]);
    let database = "postgres";

    // As in pg_dump output: after this, table names must be schema-qualified.
    env.write_script(
        "0003_dump.sql",
        "SELECT pg_catalog.set_config('search_path', '', false); CREATE TABLE public.other (a int);",
    );
    run_and_assert_success(&mut env.up_command(database));
    env.write_script("0004_again.sql", "CREATE INDEX CONCURRENTLY taken ON other (a);");

    for _ in 0..2 {
        let output = env.up_command(database).output().unwrap();
        assert!(
            !output.status.success() && combined_output(&output).contains("already exists"),
            "{}",
            combined_output(&output)
        );
    }

    env.write_script("0004_again.sql", "CREATE INDEX CONCURRENTLY free ON other (a);");
    run_and_assert_success(&mut env.up_command(database));
    env.shutdown();
}

/// Returns a statement that takes about `seconds` to run. For SQLite, it is a long recursive count.
fn slow_statement(database: &str, seconds: f64) -> String {
    match database {
        "sqlite" => {
            let count = (seconds * 4e6) as u64;
            format!(
                "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) SELECT max(i) \
                 FROM n;"
            )
        }
        "mariadb" => format!("SELECT SLEEP({seconds});"),
        _ => format!("SELECT pg_sleep({seconds});"),
    }
}

#[test]
fn history_of_another_tool_is_adopted() {
    let env = TestEnv::new(&[FIRST, SECOND]);
    let first = "CREATE TABLE notes (note text); INSERT INTO notes VALUES ('first');";
    let history = "CREATE TABLE schema_migrations (version bigint NOT NULL, dirty boolean NOT NULL);
        INSERT INTO schema_migrations VALUES (1, false);";
    env.databases.execute_in_all(&format!("{first} {history}"));

    for database in env.database_names() {
        env.query(&database, "UPDATE schema_migrations SET dirty = true;");
        expect_rejection(&mut env.up_command(&database), "");
        expect_rejection(env.migrate_command("adopt", &database).arg(env.dir.path()), "");
        env.query(&database, "UPDATE schema_migrations SET dirty = false;");
        let output_text = expect_rejection(&mut env.up_command(&database), "golang-migrate");
        assert!(output_text.contains("adopt"), "{output_text}");
        let output_text = run_and_assert_success(env.migrate_command("adopt", &database).arg(env.dir.path()));
        assert!(
            output_text.starts_with("0001_notes") && output_text.ends_with("would be run\n"),
            "{output_text}"
        );
        let output_text = run_and_assert_success(&mut env.up_command(&database));
        assert!(output_text.starts_with("0002_more"), "{output_text}");
    }
    env.shutdown();
}

#[test]
fn script_with_a_minimum_version_waits_for_old_instances_to_exit() {
    let mut env =
        TestEnv::new(&[FIRST, ("0002_drop.sql", "-- requires: no instance below 42\nDELETE FROM notes;")]);
    let database = env.database_names()[0].clone();
    let (migrator, ttl) = env.runtime.block_on(async {
        (sequor_migrate_state::Migrator::new(&env.client().await, "shop"), std::time::Duration::from_secs(10))
    });
    let old = env.runtime.block_on(migrator.register_app_instance(41, ttl)).unwrap();
    let up = spawn_piped(&mut env.up_command(&database));
    wait_for("the first script to be done", || {
        let events = env.runtime.block_on(migrator.events()).unwrap();
        events
            .iter()
            .any(|noted| matches!(noted.event, sequor_migrate_state::MigrationEvent::Done { .. }))
            .then_some(())
    });
    assert_eq!(env.query(&database, "SELECT count(*) FROM notes;"), "1", "the old version still runs");
    env.runtime.block_on(old.revoke()).unwrap();
    expect_success(up);
    let rejected = env.runtime.block_on(migrator.register_app_instance(41, ttl)).unwrap_err().to_string();
    assert!(rejected.contains("version 41 is too old"), "{rejected}");
    env.runtime.block_on(migrator.register_app_instance(42, ttl)).unwrap();

    // A cluster that has no minimum version, such as one restored from an older backup, reads it from the database.
    let newer = env.runtime.block_on(Cluster::start(1)).unwrap();
    let older = mem::replace(&mut env.cluster, newer);
    assert_eq!(
        run_and_assert_success(env.up_command(&database).arg("--from-another-cluster")),
        "nothing to do\n"
    );
    let rejected = env.runtime.block_on(async {
        sequor_migrate_state::Migrator::new(&env.client().await, "shop")
            .register_app_instance(41, ttl)
            .await
            .unwrap_err()
            .to_string()
    });
    assert!(rejected.contains("version 41 is too old"), "{rejected}");
    env.runtime.block_on(older.stop()).unwrap();
    env.shutdown();
}
