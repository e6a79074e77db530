//! Tests that each script runs in the session that its author expects.
//!
//! Each folder of `sessions.toml` must give the same schema, owners and rows as the database's shell, started for each
//! script: in one run, in one run per script, as down scripts, and when it is resumed. A folder that is expected to be
//! refused must change nothing. No command may change the session of a pooled connection.

use std::{collections::BTreeMap, process::Output};

use serde::Deserialize;

use super::*;

const TABLES: &str = "CREATE TABLE team (id integer PRIMARY KEY); CREATE TABLE log (note text);
    CREATE TABLE member (team integer, FOREIGN KEY (team) REFERENCES team (id) ON DELETE CASCADE);
    CREATE TABLE gate (id integer); INSERT INTO team VALUES (1), (2); INSERT INTO member VALUES (1), (2);";

const SESSION_STATE: &str = "SELECT pg_backend_pid(), session_user, current_user, current_setting('app.tenant'),
    current_setting('app.region'), current_setting('app.user', true), ARRAY(SELECT name FROM pg_cursors),
    ARRAY(SELECT (name, setting) FROM pg_settings WHERE source = 'session' AND name <> 'transaction_isolation'),
    ARRAY(SELECT name FROM pg_prepared_statements), ARRAY(SELECT objid FROM pg_locks WHERE locktype = 'advisory'),
    ARRAY(SELECT relname FROM pg_class WHERE relnamespace = pg_my_temp_schema())";

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
enum Target {
    Sqlite,
    Mariadb,
    Postgres,
    /// PgBouncer, whose `connect_query` selects the schema.
    Pooler,
    PoolerWithUrlSchema,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    name: String,
    only: Option<Target>,
    /// SQL that the shell runs after [`TABLES`].
    #[serde(default)]
    setup: String,
    /// A script that uses the table `gate` is also interrupted there, and resumed by another runner.
    scripts: Vec<String>,
    /// A part of the expected error.
    refusal: Option<String>,
    /// The default is all targets.
    refused_by: Option<Vec<Target>>,
    /// The replacement that follows the error's advice.
    fix: Option<[String; 2]>,
    /// The same for a script whose resumption is refused.
    fix_to_resume: Option<[String; 2]>,
    /// The stored code because of which the resumption needs `--resume-in-new-session`.
    session_changed_by: Option<String>,
}

struct Fixture {
    env: TestEnv,
    target: Target,
    database: &'static str,
    url: String,
    pooler: Option<Pooler>,
    /// Names the current migration set.
    reset_count: usize,
}

impl Fixture {
    fn start(target: Target) -> Self {
        let (database, program) = match target {
            Target::Sqlite => ("sqlite", "sqlite3"),
            Target::Mariadb => ("mariadb", "mariadbd"),
            _ => ("postgres", "postgres"),
        };
        require_program(program);
        let env = TestEnv::new(&[]);
        if database == "postgres" {
            env.query(database, "CREATE ROLE author;");
        }

        let start_pooler = |schema: &str| {
            let options = format!(
                "pool_size=1 connect_query='SET search_path = {schema}; SET statement_timeout = 30000; \
                 SET app.tenant = 1; SET app.region = 2; PREPARE theirs AS SELECT 1; CREATE TEMP SEQUENCE theirs'"
            );
            Some(Pooler::start(&env.databases, &options, ""))
        };
        let (url, pooler) = match target {
            Target::Sqlite | Target::Mariadb => (env.url(database), None),
            Target::Postgres => (env.url(database) + "?schema=shop", None),
            Target::Pooler => (env.url("pooled"), start_pooler("shop")),
            Target::PoolerWithUrlSchema => {
                (env.url("pooled") + "?schema=shop&pgbouncer=true", start_pooler("public"))
            }
        };
        Self { env, target, database, url, pooler, reset_count: 0 }
    }

    fn shell(&self, sql: &str) -> String {
        let connect = "\\connect -reuse-previous=on options=-csearch_path=shop\n";
        self.env
            .query(self.database, &format!("{}{sql}", if self.database == "postgres" { connect } else { "" }))
    }

    fn mariadb_name_and_socket(&self) -> (&str, &str) {
        self.url.split_once("localhost/").unwrap().1.split_once("?socket=").unwrap()
    }

    /// Recreates the database, and starts a new migration set with an empty folder.
    fn reset(&mut self, setup: &str) {
        self.reset_count += 1;
        self.env.dir = tempfile::tempdir().unwrap();
        let tables = match self.target {
            Target::Sqlite => {
                fs::write(self.env.databases.data_dir().join("sqlite"), "").unwrap();
                format!("BEGIN; {TABLES} COMMIT;")
            }
            Target::Mariadb => {
                format!("CREATE OR REPLACE DATABASE {0}; USE {0}; {TABLES}", self.mariadb_name_and_socket().0)
            }
            _ => format!(
                "DROP SCHEMA IF EXISTS shop, public CASCADE; CREATE SCHEMA shop; CREATE SCHEMA public; {TABLES}
                 GRANT ALL ON SCHEMA shop, public TO author; GRANT ALL ON ALL TABLES IN SCHEMA shop TO author;"
            ),
        };
        self.shell(&(tables + setup));
    }

    /// Returns the schema, the owners and the rows, without the history.
    fn dump(&self) -> String {
        let dump = match self.target {
            Target::Sqlite => {
                self.shell(".dump\nPRAGMA user_version; PRAGMA journal_mode; PRAGMA auto_vacuum;")
            }
            Target::Mariadb => {
                let (name, socket) = self.mariadb_name_and_socket();
                let mut dump = Command::new(require_program("mariadb-dump"));
                dump.args(["--no-defaults", "-uroot", "--compact", "--routines", "-S", socket, name]);
                run_and_assert_success(dump.arg(format!("--ignore-table={name}.sequor_migrations")))
            }
            _ => {
                let mut dump = Command::new(require_program("postgres").with_file_name("pg_dump"));
                run_and_assert_success(dump.args(["-T", "shop.sequor_migrations", &self.env.url("postgres")]))
            }
        };

        // The dumps have a random key (PostgreSQL), and the character set of the shell's locale (MariaDB).
        let ignored = ["sequor_migrations", "restrict ", "SET character_set_", "SET collation_connection"];
        dump.split_inclusive('\n').filter(|line| !ignored.iter().any(|text| line.contains(text))).collect()
    }

    fn pooled_session(&self) -> Option<String> {
        self.pooler.as_ref().map(|_| query_pooler(&self.env, SESSION_STATE))
    }

    fn write_scripts(&self, scripts: &[String]) {
        for (script, number) in scripts.iter().zip(1..) {
            self.env.write_script(&format!("{number}_s.up.sql"), script);
        }
    }

    fn command(&self, name: &str) -> Command {
        let mut command = self.env.migrate_command(name, &self.url);
        command.env("SEQUOR_MIGRATIONS", format!("set{}", self.reset_count));
        command
    }

    fn up(&self, scripts: &[String]) -> Output {
        self.write_scripts(scripts);
        self.command("up").arg(self.env.dir.path()).arg("--allow-non-empty").output().unwrap()
    }

    fn check(&mut self, case: &Case) {
        let name = &case.name;
        let assert_success =
            |output: Output| assert!(output.status.success(), "{name}: {}", combined_output(&output));
        let assert_failure = |output: Output, expected: &str| {
            let text = combined_output(&output);
            assert!(!output.status.success() && text.contains(expected), "{name}: {text}");
        };
        let replace = |scripts: &[String], [old, new]: &[String; 2]| -> Vec<String> {
            scripts.iter().map(|script| script.replace(old, new)).collect()
        };

        let mut scripts = case.scripts.clone();
        self.reset(&case.setup);
        if let Some(refusal) = &case.refusal
            && case.refused_by.as_ref().is_none_or(|targets| targets.contains(&self.target))
        {
            let before = self.dump();
            assert_failure(self.up(&scripts), refusal);
            assert_eq!(self.dump(), before, "{name}: refused");
            let Some(fix) = &case.fix else { return };
            scripts = replace(&scripts, fix);
        }
        assert_success(self.up(&scripts));
        let one_run = self.dump();

        self.reset(&case.setup);
        for script in &scripts {
            self.shell(script);
        }
        assert_eq!(one_run, self.dump(), "{name}: the shell");

        if scripts.len() > 1 {
            self.reset(&case.setup);
            (1..=scripts.len()).for_each(|count| assert_success(self.up(&scripts[..count])));
            assert_eq!(one_run, self.dump(), "{name}: one run per script");

            self.reset(&case.setup);
            for (script, number) in scripts.iter().rev().zip(2..) {
                self.env.write_script(&format!("{number}_s.down.sql"), script);
            }
            let ups: Vec<_> = (0..=scripts.len()).map(|number| format!("SELECT {number};")).collect();
            assert_success(self.up(&ups));
            assert_success(self.command("down").args(["--to", "1_s"]).output().unwrap());
            assert_eq!(one_run, self.dump(), "{name}: down scripts");
        }

        if scripts.concat().contains("FROM gate") {
            self.reset(&format!("{} ALTER TABLE gate RENAME TO closed;", case.setup));
            assert_failure(self.up(&scripts), "gate");
            self.shell("ALTER TABLE closed RENAME TO gate;");
            if let Some(fix) = &case.fix_to_resume {
                assert_failure(
                    self.up(&scripts),
                    case.session_changed_by.as_deref().unwrap_or("Create or set it again"),
                );
                scripts = replace(&scripts, fix);
            }
            if case.session_changed_by.is_some() {
                assert_failure(self.up(&scripts), "pass --resume-in-new-session");
                assert_success(self.command("up").args(["--resume-in-new-session", "1_s"]).output().unwrap());
            }
            assert_success(self.up(&scripts));
            // SQLite quotes the name of a renamed table.
            assert_eq!(
                one_run,
                self.dump().replace("IF NOT EXISTS \"gate\"", "gate").replace("\"gate\"", "gate"),
                "{name}: resumed"
            );
        }
    }
}

fn query_pooler(env: &TestEnv, sql: &str) -> String {
    let psql = require_program("postgres").with_file_name("psql");
    run_and_assert_success(Command::new(psql).args(["-XqAt", "-c", sql, &env.url("pooled")]))
}

fn compare_with_shell(target: Target) {
    let cases =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/migrate/sessions.toml")).unwrap();
    let cases: BTreeMap<String, Vec<Case>> = toml::from_str(&cases).unwrap();
    let mut fixture = Fixture::start(target);
    let session = fixture.pooled_session();
    for case in cases[fixture.database].iter().filter(|case| case.only.is_none_or(|only| only == target)) {
        fixture.check(case);
        assert_eq!(fixture.pooled_session(), session, "{}", case.name);
    }
    fixture.env.shutdown();
}

#[test]
fn sqlite_results_equal_those_of_the_shell() {
    compare_with_shell(Target::Sqlite);
}

#[test]
fn mariadb_results_equal_those_of_the_shell() {
    compare_with_shell(Target::Mariadb);
}

#[test]
fn postgres_results_equal_those_of_the_shell() {
    compare_with_shell(Target::Postgres);
}

#[test]
fn pooled_results_equal_those_of_the_shell() {
    compare_with_shell(Target::Pooler);
}

#[test]
fn pooled_results_in_the_schema_of_the_url_equal_those_of_the_shell() {
    compare_with_shell(Target::PoolerWithUrlSchema);
}

#[test]
fn url_settings_apply_although_the_pooler_ignores_startup_options() {
    let script =
        "CREATE TABLE a AS SELECT current_setting('work_mem'); SET ROLE author; CREATE TEMP TABLE t ();";
    let env = TestEnv::with_postgres(&[("1_a.sql", script)]);
    let _pooler = Pooler::start(&env.databases, "user=app", "ignore_startup_parameters = options");
    env.query(
        "postgres",
        "CREATE SCHEMA t1; CREATE SCHEMA t2; CREATE ROLE author; CREATE USER app NOINHERIT IN ROLE author;
         GRANT ALL ON SCHEMA t1, t2, public TO app;",
    );
    for options in ["?options=-c%20search_path%3Dt1", "?schema=t2&options=--work-mem%3D9MB"] {
        run_and_assert_success(&mut env.up_command(&(env.url("pooled") + options)));
    }
    assert_eq!(env.query("postgres", "TABLE t1.a; TABLE t2.a;"), "4MB\n9MB");

    // The pooler's own search path leads to this schema, so a standalone statement can run.
    env.write_script("2_b.sql", "VACUUM a;");
    run_and_assert_success(env.up_command(&(env.url("pooled") + "?schema=public")).arg("--allow-non-empty"));
    env.shutdown();
}

#[test]
fn script_is_refused_if_the_search_path_of_the_pool_has_changed() {
    let env = TestEnv::with_postgres(&[]);
    let _pooler = Pooler::start(&env.databases, "pool_size=1", "");
    env.write_script("1_a.sql", "CREATE SCHEMA other; SELECT pg_advisory_xact_lock(1);");
    env.write_script("2_b.sql", "CREATE TABLE b (i int);");
    let mut holder = env.hold_transaction("SELECT pg_advisory_xact_lock(1)");
    let up = spawn_piped(&mut env.up_command("pooled"));
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted;";
    wait_for("the first script", || (env.query("postgres", waiting) == "1").then_some(()));

    // Another client gets the only server connection between the two scripts.
    let psql = require_program("postgres").with_file_name("psql");
    let client =
        spawn_piped(Command::new(&psql).args(["-Xc", "SET search_path = other", &env.url("pooled")]));
    let mut clients = Command::new(psql);
    clients.args(["-Xc", "SHOW CLIENTS", &(env.url("pooled") + "?dbname=pgbouncer")]);
    wait_for("the other client", || run_and_assert_success(&mut clients).contains("waiting").then_some(()));
    drop(holder.stdin.take());
    holder.wait().unwrap();
    expect_success(client);

    let text = combined_output(&up.wait_with_output().unwrap());
    assert!(text.contains("Add `?schema=NAME`"), "{text}");
    run_and_assert_success(&mut env.up_command(&(env.url("pooled") + "?schema=public")));
    assert_eq!(env.query("postgres", "SELECT schemaname FROM pg_tables WHERE tablename = 'b';"), "public");
    env.shutdown();
}

#[test]
fn retry_after_a_lock_timeout_starts_with_the_same_variables() {
    let mut fixture = Fixture::start(Target::Mariadb);
    // A rollback does not reset a sequence, so only the first attempt times out.
    fixture.reset(
        "CREATE SEQUENCE attempts;\nDELIMITER //\nCREATE TRIGGER t BEFORE INSERT ON log FOR EACH ROW
         IF NEXTVAL(attempts) = 1 THEN SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205; END IF",
    );
    let script = "SET @n = 1; BEGIN NOT ATOMIC DO 1; END; SET @n = @n + 1; INSERT INTO log VALUES (@n);";
    let text = combined_output(&fixture.up(&[script.to_owned()]));
    assert!(text.contains("Retrying"), "{text}");
    assert_eq!(fixture.shell("SELECT note FROM log;"), "2");
    fixture.env.shutdown();
}
