//! A MariaDB server shared by all tests in this binary, each with its own database. Also tests what is specific to
//! MariaDB, where DDL statements commit implicitly.

use std::{
    fs,
    io::Write as _,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_test_support::{
    combined_output,
    databases::{Databases, server_command},
    find_program, require_program, run_and_assert_success, wait_for,
};

use super::{FIRST, TestEnv, blocking_commands::wait_for_output, expect_rejection, round_count};

/// A shell wrapper that kills the server and removes its files when the wrapper's stdin closes. That happens even if
/// the tests are killed.
const CLEANUP_WRAPPER: &str =
    r#"folder=$1; shift; "$@" & cat > /dev/null; kill -9 $!; wait $!; rm -rf "$folder""#;

/// Starts the shared server, and returns the directory that contains its socket. Returns `None` if MariaDB is not
/// installed.
fn shared_server_dir() -> Option<&'static Path> {
    static SERVER: OnceLock<(PathBuf, ChildStdin)> = OnceLock::new();

    let program = find_program("mariadbd")?;
    let install = find_program("mariadb-install-db")?;
    let (dir, _) = SERVER.get_or_init(|| {
        let dir = tempfile::tempdir().unwrap().keep();
        let data = dir.join("data");
        let command = |program: &Path| {
            let mut command = server_command(program, &dir);
            command.arg("--no-defaults").arg(format!("--datadir={}", data.display()));
            // A starting server deletes the temporary tables of all servers that share its directory for them.
            command.env("TMPDIR", &dir);
            command.arg("--innodb-log-file-size=8M");
            command
        };
        let mut install_db = command(&install);
        install_db.args([
            "--auth-root-authentication-method=normal",
            "--skip-test-db",
            "--skip-name-resolve",
        ]);
        let install_db = install_db.output().unwrap();
        assert!(install_db.status.success(), "{}", combined_output(&install_db));

        let mut server = command(&program);
        server.args(["--skip-networking", "--innodb-flush-log-at-trx-commit=0"]);
        server.arg(format!("--socket={}", dir.join("socket").display()));
        let mut shell = server_command(Path::new("sh"), &dir);
        shell.args(["-c", CLEANUP_WRAPPER, "sh"]).arg(&dir).arg(server.get_program()).args(server.get_args());
        shell.env("TMPDIR", &dir);
        // The server's log file is next to its data. The wrapper has its own process group, so that it survives a
        // signal that kills the tests.
        let log = fs::File::create(dir.join("log")).unwrap();
        let shell =
            shell.current_dir("/").process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        let input = shell.spawn().unwrap().stdin.take().unwrap();
        (dir, input)
    });
    Some(dir)
}

/// Creates a MariaDB database for a test, and returns its URL.
pub(crate) fn create_test_database(databases: &Databases) -> Option<String> {
    static NEXT: AtomicU64 = AtomicU64::new(0);

    let socket = shared_server_dir()?.join("socket").display().to_string();
    let name = format!("shop{}", NEXT.fetch_add(1, Ordering::Relaxed));
    let client = find_program("mariadb")?;
    let mut create = Command::new(&client);
    create.args(["--no-defaults", "-uroot", "-S", &socket, "-e", &format!("CREATE DATABASE {name}")]);
    wait_for("MariaDB to accept connections", || create.output().unwrap().status.success().then_some(()));
    let client = client.display();
    let script = format!("exec {client} --no-defaults -uroot -N -B -S {socket} {name}");
    fs::write(databases.scripts_dir().join("mariadb"), script).unwrap();
    Some(format!("mysql://root@localhost/{name}?socket={socket}"))
}

const DATABASE: &str = "mariadb";

/// Creates a test environment with MariaDB, or skips the test.
fn mariadb_env(scripts: &[(&str, &str)]) -> TestEnv {
    require_program("mariadbd");
    TestEnv::new(scripts)
}

fn kill(mut runner: Child) {
    runner.kill().unwrap();
    runner.wait().unwrap();
}

/// Waits until a session of this database is executing a statement that contains `like`.
fn wait_for_statement(env: &TestEnv, like: &str) {
    let query = format!(
        "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE() AND info LIKE '%{like}%' \
         AND id <> CONNECTION_ID();"
    );
    wait_for(like, || (env.query(DATABASE, &query) != "0").then_some(()));
}

/// A session with an uncommitted write to a table, which blocks DDL on that table.
struct Writer(Child);

impl Writer {
    fn start(env: &TestEnv) -> Self {
        let mut writer = Command::new("sh");
        writer.arg(env.databases.scripts_dir().join(DATABASE)).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut writer = writer.spawn().unwrap();
        let hold = b"BEGIN; INSERT INTO notes VALUES ('held'); SELECT 'written', SLEEP(600);\n";
        writer.stdin.as_mut().unwrap().write_all(hold).unwrap();
        wait_for_statement(env, "written");
        Self(writer)
    }

    fn end(mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn each_statement_is_applied_once_whenever_the_runner_is_killed() {
    let env = mariadb_env(&[FIRST]);
    run_and_assert_success(&mut env.up_command(DATABASE));
    env.query(DATABASE, "CREATE TABLE big (a int); INSERT INTO big SELECT seq FROM seq_1_to_200000;");

    for round in 0..round_count(6) {
        let script = format!(
            "SET @note = 'round {round}'; INSERT INTO notes VALUES (@note);
             ALTER TABLE big ADD COLUMN c{round} int, ALGORITHM = COPY;
             INSERT INTO notes VALUES (@note);
             CREATE TABLE t{round} AS SELECT * FROM big; RENAME TABLE t{round} TO u{round}; DROP TABLE u{round};
             INSERT INTO notes VALUES (@note);"
        );
        env.write_script(&format!("{:04}_round.sql", round + 2), &script);

        let first = env.spawn_up_with_short_ttl(DATABASE);
        std::thread::sleep(std::time::Duration::from_millis(round * 311 % 1500));
        kill(first);
        run_and_assert_success(&mut env.up_command(DATABASE));
        let count = format!("SELECT count(*) FROM notes WHERE note = 'round {round}';");
        assert_eq!(env.query(DATABASE, &count), "3", "round {round}");
    }
    env.shutdown();
}

#[test]
fn frozen_runner_executes_no_further_statement_after_waking() {
    let env = mariadb_env(&[FIRST]);
    run_and_assert_success(&mut env.up_command(DATABASE));
    env.query(DATABASE, "CREATE TABLE big (a int); INSERT INTO big SELECT seq FROM seq_1_to_1000000;");
    env.write_script(
        "0002_slow.sql",
        "INSERT INTO notes VALUES ('slow'); ALTER TABLE big ADD COLUMN b int, ALGORITHM = COPY;
         INSERT INTO notes VALUES ('slow'); CREATE TABLE last (a int); INSERT INTO notes VALUES ('slow');",
    );

    let frozen = env.spawn_up_with_short_ttl(DATABASE);
    wait_for_statement(&env, "ALTER TABLE big");
    let signal = |signal| kill_process(Pid::from_child(&frozen), signal).unwrap();
    signal(Signal::STOP);
    let output = env.up_command(DATABASE).output().unwrap();
    let output_text = combined_output(&output);
    assert!(output.status.success() && output_text.contains("0002_slow"), "{output_text}");

    signal(Signal::CONT);
    let output = frozen.wait_with_output().unwrap();
    assert!(!output.status.success(), "{}", combined_output(&output));
    assert_eq!(env.query(DATABASE, "SELECT count(*) FROM notes WHERE note = 'slow';"), "3");
    let explanation = run_and_assert_success(env.migrate_command("why", "").arg("0002_slow"));
    assert!(explanation.contains("applied by the previous runner: ALTER TABLE big"), "{explanation}");
    env.shutdown();
}

#[test]
fn unprivileged_runner_reports_the_connection_that_blocks_it() {
    let env = mariadb_env(&[
        ("0001_pause.sql", "CREATE TABLE pause (seconds int);"),
        ("0002_slow.sql", "INSERT INTO pause VALUES (SLEEP(IF(USER() LIKE 'root%', 600, 0)));"),
    ]);

    env.query(DATABASE, "CREATE USER other@localhost; GRANT ALL ON * TO other@localhost;");
    let frozen = env.spawn_up_with_short_ttl(DATABASE);
    wait_for_statement(&env, "SLEEP(IF");
    kill_process(Pid::from_child(&frozen), Signal::STOP).unwrap();

    let mut other = env.up_command(&env.url(DATABASE).replace("root@", "other@"));
    let mut other = other.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let output_text = wait_for_output(&mut other, "KILL CONNECTION");
    let advice = output_text.split('`').nth(1).unwrap();
    env.query(DATABASE, advice);
    assert!(other.wait().unwrap().success());
    assert_eq!(env.query(DATABASE, "SELECT count(*) FROM pause;"), "1");
    kill(frozen);
    env.shutdown();
}

#[test]
fn statement_with_an_unknown_outcome_is_not_retried_until_resolved() {
    let env = mariadb_env(&[FIRST]);
    run_and_assert_success(&mut env.up_command(DATABASE));
    env.write_script("0002_empty.sql", "TRUNCATE TABLE notes; INSERT INTO notes VALUES ('new');");
    let writer = Writer::start(&env);
    let first = env.spawn_up_with_short_ttl(DATABASE);
    wait_for_statement(&env, "TRUNCATE TABLE notes");
    kill(first);
    writer.end();

    for _ in 0..2 {
        let message = expect_rejection(&mut env.up_command(DATABASE), "TRUNCATE TABLE notes");
        assert!(message.contains("migrate resolve"), "{message}");
    }

    run_and_assert_success(env.migrate_command("resolve", DATABASE).args(["0002_empty", "--again"]));
    run_and_assert_success(&mut env.up_command(DATABASE));
    assert_eq!(env.query(DATABASE, "SELECT note FROM notes;"), "new");
    env.shutdown();
}

#[test]
fn unapplied_part_of_a_script_can_be_fixed() {
    let env = mariadb_env(&[FIRST]);
    let run_script = |text: &str| {
        env.write_script("0002_two.sql", text);
        let output = env.up_command(DATABASE).output().unwrap();
        (output.status.code(), combined_output(&output))
    };
    let (code, text) = run_script("CREATE TABLE two (a int); ALTER TABLE tow ADD COLUMN b int;");
    assert!(code == Some(1) && text.contains("tow"), "{text}");

    let (code, text) = run_script("CREATE TABLE two (a bigint); ALTER TABLE two ADD COLUMN b int;");
    assert!(code == Some(3) && text.contains("was changed: restore it"), "{text}");
    let (code, text) = run_script("CREATE TABLE two (a int); ALTER TABLE two ADD COLUMN b int;");
    assert!(code == Some(0), "{text}");

    // A statement that failed halfway is not retried automatically.
    let (_, text) = {
        env.write_script("0003_drop.sql", "DROP TABLE two, nowhere;");
        let output = env.up_command(DATABASE).output().unwrap();
        (output.status.code(), combined_output(&output))
    };
    assert!(text.contains("nowhere"), "{text}");

    expect_rejection(&mut env.up_command(DATABASE), "migrate resolve");
    run_and_assert_success(env.migrate_command("resolve", DATABASE).args(["0003_drop", "--done"]));
    assert_eq!(run_and_assert_success(&mut env.up_command(DATABASE)), "nothing to do\n");
    env.shutdown();
}

#[test]
fn writes_to_non_transactional_tables_run_standalone() {
    let env = mariadb_env(&[("0001_log.sql", "CREATE TABLE log (a int) ENGINE = MyISAM;")]);

    run_and_assert_success(&mut env.up_command(DATABASE));
    let rows = "INSERT INTO log VALUES (1); INSERT INTO log VALUES (2);";
    env.write_script("0002_rows.sql", rows);
    let rejected = env.up_command(DATABASE).output().unwrap();
    assert!(
        rejected.status.code() == Some(2) && combined_output(&rejected).contains("the table log"),
        "{}",
        combined_output(&rejected)
    );

    env.write_script("0002_rows.sql", &format!("-- sequor: no transaction\n{rows}"));
    run_and_assert_success(&mut env.up_command(DATABASE));
    assert_eq!(env.query(DATABASE, "SELECT count(*) FROM log;"), "2");
    env.shutdown();
}
