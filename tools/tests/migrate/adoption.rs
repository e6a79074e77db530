//! `adopt` accounts for every row of a history, or changes nothing. `just migration-tools` runs the real tools.

use std::process::Command;

use sequor_test_support::run_and_assert_success;

use super::{TestEnv, expect_rejection};

const CREATE: &str = "CREATE TABLE account (balance int); INSERT INTO account VALUES (5);";
const DOUBLE: &str = "UPDATE account SET balance = balance * 2;";
const INCREMENT: &str = "UPDATE account SET balance = balance + 1;";
const SCRIPTS: [(&str, &str); 3] =
    [("1_create.sql", CREATE), ("2_double.sql", DOUBLE), ("3_increment.sql", INCREMENT)];

/// Returns an environment in which the first script has run, and Diesel's table has these versions.
fn with_history(scripts: &[(&str, &str)], versions: &[&str]) -> TestEnv {
    let env = TestEnv::new(scripts);
    env.databases.execute_in_all(&format!(
        "{CREATE} CREATE TABLE __diesel_schema_migrations (version text, run_on date);
         INSERT INTO __diesel_schema_migrations (version) VALUES ('{}');",
        versions.join("'), ('")
    ));
    env
}

fn adopt(env: &TestEnv, database: &str, options: &str) -> Command {
    let mut command = env.migrate_command("adopt", database);
    command.arg(env.dir.path()).args(options.split_whitespace());
    command
}

/// Checks that the first adoption is refused with this text, and leaves no trace in the database.
fn expect_refusal(env: &TestEnv, database: &str, options: &str, text: &str) {
    expect_rejection(&mut adopt(env, database, options), text);
    assert!(env.databases.try_execute_in(database, "SELECT * FROM sequor_migrations;").is_err());
}

fn balance_after_adopt_and_up(env: &TestEnv, database: &str, options: &str) -> String {
    run_and_assert_success(&mut adopt(env, database, options));
    run_and_assert_success(&mut env.up_command(database));
    env.query(database, "SELECT balance FROM account;")
}

#[test]
fn version_is_derived_as_the_tool_derives_it() {
    let scripts = [("2024-01-31-120000_create.sql", CREATE), ("2024-03-13_170000_double.sql", DOUBLE)];
    let env = with_history(&scripts, &["20240131120000", "20240313"]);
    assert_eq!(balance_after_adopt_and_up(&env, "sqlite", ""), "5");
    env.shutdown();
}

#[test]
fn pending_script_before_an_applied_one_runs_only_if_the_user_names_it() {
    let env = with_history(&SCRIPTS, &["1", "3"]);
    expect_refusal(
        &env,
        "sqlite",
        "",
        "but the later 3_increment is: pass --applied 2_double or --pending 2_double",
    );
    expect_rejection(&mut env.migrate_command("up", "sqlite"), "no migration is published");
    for database in env.database_names() {
        assert_eq!(balance_after_adopt_and_up(&env, &database, "--pending 2_double"), "10");
    }
    env.shutdown();
}

#[test]
fn row_without_a_script_makes_every_pending_script_unclear() {
    let env = with_history(&[SCRIPTS[0], ("7_renamed.sql", DOUBLE)], &["1", "2"]);
    expect_refusal(&env, "sqlite", "", "the row 2 has no script");
    expect_refusal(&env, "sqlite", "--ignore-row 2", "unless the row 2 stands for it");
    assert_eq!(
        balance_after_adopt_and_up(&env, "sqlite", "--ignore-row 2 --applied 1_create --applied 7_renamed"),
        "5"
    );
    env.shutdown();
}

#[test]
fn script_that_reuses_a_number_after_a_squash_is_not_skipped() {
    let env = TestEnv::new(&SCRIPTS);
    env.query(
        "sqlite",
        &format!(
            "{CREATE} CREATE TABLE goose_db_version (id integer PRIMARY KEY, version_id int, is_applied int DEFAULT 1,
             tstamp text); INSERT INTO goose_db_version (version_id) VALUES (0), (1), (2), (3), (4);"
        ),
    );
    expect_refusal(&env, "sqlite", "--ignore-row 4", "3_increment may reuse the number");
    expect_refusal(&env, "sqlite", "--ignore-row 4 --pending 3_increment", "2_double may reuse the number");
    let options = "--ignore-row 4 --applied 2_double --pending 3_increment";
    assert_eq!(balance_after_adopt_and_up(&env, "sqlite", options), "6");
    env.shutdown();
}

#[test]
fn row_that_matches_two_scripts_is_refused() {
    let env = with_history(&[("1_01_create.sql", CREATE), ("1_02_double.sql", DOUBLE)], &["1"]);
    expect_refusal(
        &env,
        "sqlite",
        "--applied 1_01_create",
        "1_02_double has the same version as 1_01_create",
    );
    assert_eq!(
        balance_after_adopt_and_up(&env, "sqlite", "--applied 1_01_create --pending 1_02_double"),
        "10"
    );
    env.shutdown();
}

#[test]
fn script_with_another_checksum_is_refused() {
    let env = TestEnv::new(&SCRIPTS);
    env.databases.execute_in_all(&format!(
        "{CREATE} CREATE TABLE _prisma_migrations (migration_name text, checksum text, finished_at int, \
         rolled_back_at int); INSERT INTO _prisma_migrations VALUES ('1_create', 'e3b0', 1, NULL);"
    ));
    expect_refusal(&env, "sqlite", "", "1_create has run, but has another checksum");
    assert_eq!(balance_after_adopt_and_up(&env, "sqlite", "--applied 1_create"), "11");
    env.shutdown();
}

#[test]
fn up_to_does_not_contradict_a_readable_history() {
    let env = with_history(&SCRIPTS, &["1", "2"]);
    expect_refusal(&env, "sqlite", "--up-to 1_create", "contradicts the history from Diesel");
    expect_refusal(&env, "sqlite", "--up-to 3_increment", "about 3_increment");
    let options = "--up-to 1_create --ignore-table __diesel_schema_migrations";
    assert_eq!(balance_after_adopt_and_up(&env, "sqlite", options), "11");
    env.shutdown();
}

#[test]
fn script_that_the_other_tool_reverts_after_the_adoption_is_reported() {
    let env = with_history(&SCRIPTS, &["1", "2"]);
    run_and_assert_success(&mut adopt(&env, "sqlite", ""));
    env.query("sqlite", "DELETE FROM __diesel_schema_migrations WHERE version = '2';");
    expect_rejection(&mut env.up_command("sqlite"), "has changed since the adoption");
    expect_rejection(&mut adopt(&env, "sqlite", ""), "2_double was adopted, but has left the history");
    assert_eq!(balance_after_adopt_and_up(&env, "sqlite", "--applied 2_double"), "6");
    env.shutdown();
}

#[test]
fn new_rows_of_an_unknown_tool_stop_up_until_its_table_is_dropped() {
    let env = TestEnv::new(&SCRIPTS);
    env.databases.execute_in_all(&format!(
        "{CREATE} CREATE TABLE done (what text); INSERT INTO done VALUES ('1_create');"
    ));
    for database in env.database_names() {
        expect_refusal(&env, &database, "--up-to 1_create", "pass --table done --up-to SCRIPT");
        run_and_assert_success(&mut adopt(&env, &database, "--table done --up-to 1_create"));

        env.query(&database, &format!("{DOUBLE} INSERT INTO done VALUES ('2_double');"));
        expect_rejection(&mut env.up_command(&database), "adopt DIR --up-to SCRIPT");
        expect_rejection(&mut adopt(&env, &database, "--up-to 1_create"), "in done about 2_double");
        assert_eq!(balance_after_adopt_and_up(&env, &database, "--up-to 2_double"), "11");

        env.query(&database, "INSERT INTO done VALUES ('3_increment');");
        expect_rejection(&mut env.up_command(&database), "has changed since the adoption");
        env.query(&database, "DROP TABLE done;");
        assert_eq!(run_and_assert_success(&mut env.up_command(&database)), "nothing to do\n");
    }
    env.shutdown();
}

#[test]
fn table_that_looks_like_a_history_stops_up_unless_a_script_creates_it_or_it_is_ignored() {
    let own = "CREATE TABLE bird_migrations AS SELECT 1 AS id;";
    let env = TestEnv::new(&[("0_own.sql", own), SCRIPTS[0], SCRIPTS[1]]);
    for database in env.database_names() {
        for script in ["0_own", "1_create"] {
            run_and_assert_success(env.up_command(&database).args(["--until", script]));
        }
        env.query(
            &database,
            "CREATE TABLE patches (hash text, applied_at int); INSERT INTO patches VALUES ('a', 1);",
        );
        expect_rejection(&mut env.up_command(&database), "pass --ignore-table patches");
        run_and_assert_success(env.up_command(&database).args(["--ignore-table", "patches"]));
    }
    env.shutdown();
}

#[test]
fn script_that_is_restored_after_the_adoption_does_not_run_again() {
    let env = with_history(&SCRIPTS[..1], &["1", "2"]);
    run_and_assert_success(&mut adopt(&env, "sqlite", "--ignore-row 2 --applied 1_create"));
    env.write_script("2_double.sql", DOUBLE);
    expect_rejection(&mut env.up_command("sqlite"), "which covers 2_double");
    expect_rejection(&mut adopt(&env, "sqlite", ""), "pass --applied 2_double");
    assert_eq!(balance_after_adopt_and_up(&env, "sqlite", "--applied 2_double"), "5");
    env.shutdown();
}

#[test]
fn list_of_numbers_is_no_high_water_mark_and_scripts_may_extend_it() {
    let env = TestEnv::new(&SCRIPTS);
    env.write_script("2_double.sql", &format!("{DOUBLE} INSERT INTO schema_version VALUES (2);"));
    env.query("sqlite", CREATE);
    env.query(
        "sqlite",
        "CREATE TABLE schema_version (version int); INSERT INTO schema_version VALUES (1), (3);",
    );
    expect_refusal(&env, "sqlite", "", "from an unknown tool");
    expect_refusal(
        &env,
        "sqlite",
        "--table schema_version --applied 3_increment",
        "1_create would be pending",
    );
    let options = "--table schema_version --up-to 3_increment --pending 2_double";
    assert_eq!(balance_after_adopt_and_up(&env, "sqlite", options), "10");
    run_and_assert_success(&mut env.up_command("sqlite"));
    env.shutdown();
}

#[test]
fn ignored_table_does_not_hide_one_with_the_same_name_in_another_schema() {
    let env = TestEnv::with_postgres(&SCRIPTS);
    env.query("postgres", CREATE);
    env.query(
        "postgres",
        "CREATE TABLE schema_migrations AS SELECT 1 AS version, false AS dirty; CREATE SCHEMA library;
         CREATE TABLE library.schema_migrations AS SELECT 9 AS version, false AS dirty;",
    );
    assert_eq!(
        balance_after_adopt_and_up(&env, "postgres", "--ignore-table library.schema_migrations"),
        "11"
    );
    env.shutdown();
}

#[test]
fn up_to_does_not_contradict_the_number_of_rows_of_an_unknown_tool() {
    let env = TestEnv::new(&SCRIPTS);
    env.query(
        "sqlite",
        &format!("{CREATE} CREATE TABLE migrations (hash text); INSERT INTO migrations VALUES ('a'), ('b');"),
    );
    expect_refusal(&env, "sqlite", "--table migrations --up-to 1_create", "about 2_double");
    assert_eq!(balance_after_adopt_and_up(&env, "sqlite", "--table migrations --up-to 2_double"), "6");
    env.shutdown();
}

#[test]
fn user_version_of_sqlite_counts_as_a_history() {
    let env = TestEnv::new(&SCRIPTS);
    env.query("sqlite", &format!("{CREATE} PRAGMA user_version = 1;"));
    expect_refusal(&env, "sqlite", "--up-to 1_create", "pass --table pragma.user_version");
    run_and_assert_success(&mut adopt(&env, "sqlite", "--table pragma.user_version --up-to 1_create"));

    env.query("sqlite", &format!("{DOUBLE} PRAGMA user_version = 2;"));
    expect_rejection(&mut env.up_command("sqlite"), "has changed since the adoption");
    assert_eq!(balance_after_adopt_and_up(&env, "sqlite", "--up-to 2_double"), "11");
    env.shutdown();
}
