//! A team moves from another tool: its history, its existing tables, and the features that it relies on.

use sequor_test_support::{combined_output, require_program, run_and_assert_success};

use super::{FIRST, SECOND, TestEnv, expect_rejection};

const NOTES: &str = "SELECT note FROM notes ORDER BY note;";

#[test]
fn script_that_the_other_tool_applies_after_the_adoption_does_not_run_again() {
    let env = TestEnv::new(&[FIRST, SECOND]);
    env.databases.execute_in_all(FIRST.1);
    env.databases.execute_in_all(
        "CREATE TABLE shop_versions (version bigint, dirty boolean); INSERT INTO shop_versions VALUES (1, false);",
    );

    for database in env.database_names() {
        let mut adopt = env.migrate_command("adopt", &database);
        expect_rejection(adopt.arg(env.dir.path()), "pass --table shop_versions");
        run_and_assert_success(adopt.args(["--table", "shop_versions"]));

        env.query(&database, &format!("{} UPDATE shop_versions SET version = 2;", SECOND.1));
        expect_rejection(env.up_command(&database).arg("--dry-run"), "which has changed since the adoption");
        expect_rejection(&mut env.up_command(&database), "run `sequor migrate adopt DIR`");

        run_and_assert_success(&mut adopt);
        assert_eq!(run_and_assert_success(&mut env.up_command(&database)), "nothing to do\n");
        assert_eq!(env.query(&database, NOTES), "first\nsecond");
    }
    env.shutdown();
}

#[test]
fn other_history_is_read_before_each_script_and_a_script_can_drop_it() {
    // The first script stands in for another tool that runs at the same time.
    let env = TestEnv::new(&[
        ("1_a.sql", "INSERT INTO gorp_migrations VALUES ('2_b.sql', NULL);"),
        ("2_b.sql", "SELECT must_not_run;"),
        ("3_c.sql", "DROP TABLE gorp_migrations;"),
        ("4_d.sql", FIRST.1),
    ]);
    env.databases.execute_in_all("CREATE TABLE gorp_migrations (id text, applied_at date);");

    for database in env.database_names() {
        expect_rejection(&mut env.up_command(&database), "sql-migrate in gorp_migrations, which covers 2_b");
        run_and_assert_success(env.migrate_command("adopt", &database).arg(env.dir.path()));
        run_and_assert_success(&mut env.up_command(&database));
        assert_eq!(env.query(&database, NOTES), "first");
    }
    env.shutdown();
}

#[test]
fn non_empty_database_without_a_history_needs_a_flag_once() {
    let env = TestEnv::new(&[FIRST, SECOND]);
    env.databases.execute_in_all("CREATE TABLE accounts (version int); INSERT INTO accounts VALUES (7);");

    for database in env.database_names() {
        expect_rejection(env.up_command(&database).arg("--dry-run"), "has tables, such as accounts");
        expect_rejection(&mut env.up_command(&database), "--allow-non-empty");
        assert!(env.databases.try_execute_in(&database, "SELECT * FROM sequor_migrations;").is_err());

        run_and_assert_success(env.up_command(&database).args([
            "--allow-non-empty",
            "--until",
            "0001_notes",
        ]));
        run_and_assert_success(&mut env.up_command(&database));
        assert_eq!(env.query(&database, NOTES), "first\nsecond");
    }
    env.shutdown();
}

#[test]
fn script_that_could_not_run_is_adopted_only_with_a_flag() {
    let env = TestEnv::new(&[("1_a.sql", "SELECT 1;\nCOMMIT;")]);
    let mut adopt = env.migrate_command("adopt", "sqlite");
    let output = adopt.arg(env.dir.path()).args(["--up-to", "1_a"]).output().unwrap();
    assert!(!output.status.success() && combined_output(&output).contains("1_a.sql: line 2 has COMMIT"));

    assert!(run_and_assert_success(adopt.arg("--no-validate")).starts_with("1_a"));
    env.shutdown();
}

#[test]
fn repeatable_script_runs_last_and_again_when_its_text_or_a_value_changes() {
    let env = TestEnv::new(&[("V1__a.sql", "CREATE TABLE notes (note text);")]);
    let up_everywhere = |region: &str, notes: &str| {
        for database in env.database_names() {
            run_and_assert_success(env.up_command(&database).env("FLYWAY_PLACEHOLDERS_REGION", region));
            assert_eq!(env.query(&database, NOTES), notes, "{database}");
        }
    };

    env.write_script("R__seed.sql", "BEGIN; INSERT INTO notes VALUES ('${region}'); COMMIT;");
    up_everywhere("eu", "eu");
    up_everywhere("eu", "eu");
    up_everywhere("us", "eu\nus");

    env.write_script("V2__b.sql", "DELETE FROM notes;");
    env.write_script("U2__b.sql", "INSERT INTO notes VALUES ('undone');");
    env.write_script("R__seed.sql", "INSERT INTO notes VALUES ('changed');");
    up_everywhere("us", "changed");

    run_and_assert_success(&mut env.migrate_command("down", "sqlite"));
    assert_eq!(env.query("sqlite", NOTES), "changed\nundone");
    env.shutdown();
}

#[test]
fn check_exits_with_8_if_a_script_is_pending_and_with_3_if_an_applied_one_changed() {
    let env = TestEnv::new(&[FIRST]);
    let check = || env.up_command("sqlite").arg("--check").output().unwrap().status.code();
    assert_eq!(check(), Some(8));

    run_and_assert_success(&mut env.up_command("sqlite"));
    assert_eq!(check(), Some(0));

    env.write_script(FIRST.0, "SELECT 1;");
    assert_eq!(check(), Some(3));
    env.shutdown();
}

#[test]
fn warnings_of_the_server_are_shown() {
    require_program("mariadbd");
    let env = TestEnv::with_postgres(&[]);
    for (database, statement, warning) in [
        ("postgres", "DO $$ BEGIN RAISE WARNING '3 rows were skipped'; END $$;", "3 rows were skipped"),
        ("mariadb", "INSERT IGNORE INTO t VALUES ('long');", "Data truncated for column 'v'"),
    ] {
        env.write_script("1_a.sql", &format!("CREATE TABLE t (v char(1)); {statement} DELETE FROM t;"));
        let output = env.up_command(database).args(["--name", database]).output().unwrap();
        let text = combined_output(&output);
        assert!(output.status.success() && text.contains(warning), "{text}");
    }
    env.shutdown();
}

#[test]
fn history_in_a_schema_of_its_own_is_found() {
    let env = TestEnv::with_postgres(&[FIRST]);
    env.query(
        "postgres",
        "CREATE SCHEMA meta; CREATE TABLE meta.versions AS SELECT 1 AS version, false AS dirty;",
    );
    expect_rejection(
        &mut env.up_command("postgres"),
        "golang-migrate in meta.versions, which covers 0001_notes",
    );
    run_and_assert_success(
        env.migrate_command("adopt", "postgres").arg(env.dir.path()).args(["--table", "meta.versions"]),
    );
    env.shutdown();
}
