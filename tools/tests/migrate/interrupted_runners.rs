//! Tests of runners that are killed, frozen or blocked in the middle of a script.

use super::*;

#[test]
fn killed_runner_needs_no_manual_recovery() {
    let all = TestEnv::new(&[]).database_names();
    for database in all {
        let env = TestEnv::new(&[FIRST]);
        run_and_assert_success(&mut env.up_command(&database));
        for round in 0..round_count(4) {
            let name = format!("{:04}_round.sql", round + 2);
            let slow = slow_statement(&database, 0.4);
            let script =
                format!("INSERT INTO notes VALUES ('{round}'); {slow} INSERT INTO notes VALUES ('{round}');");
            env.write_script(&name, &script);
            let mut first = env.spawn_up_with_short_ttl(&database);

            // The kill times range from before the runner connects to after it commits.
            std::thread::sleep(std::time::Duration::from_millis(round * 211 % 900));
            first.kill().unwrap();
            first.wait().unwrap();
            run_and_assert_success(&mut env.up_command(&database));
            let count = format!("SELECT count(*) FROM notes WHERE note = '{round}';");
            assert_eq!(env.query(&database, &count), "2", "round {round} in {database}");
        }
        env.shutdown();
    }
}

#[test]
fn migrations_work_behind_a_transaction_pooler() {
    let env = TestEnv::with_postgres(&[FIRST, SECOND]);
    let _pooler = Pooler::start(&env.databases, "", "");

    let runners: Vec<Child> = (0..10).map(|_| spawn_piped(&mut env.up_command("pooled"))).collect();
    runners.into_iter().for_each(expect_success);
    assert_eq!(env.query("postgres", "SELECT count(*) FROM notes;"), "2");

    for round in 0..round_count(3) {
        let script = format!(
            "INSERT INTO notes VALUES ('{round}'); SELECT pg_sleep(0.3); INSERT INTO notes VALUES ('{round}');"
        );
        env.write_script(&format!("{:04}_round.sql", round + 3), &script);
        let mut first = env.spawn_up_with_short_ttl("pooled");
        std::thread::sleep(std::time::Duration::from_millis(round * 211 % 900));
        first.kill().unwrap();
        first.wait().unwrap();
        run_and_assert_success(&mut env.up_command("pooled"));
        let count = format!("SELECT count(*) FROM notes WHERE note = '{round}';");
        assert_eq!(env.query("postgres", &count), "2", "round {round}");
    }
    env.shutdown();
}

#[test]
fn a_frozen_runner_commits_nothing_when_it_wakes_up() {
    let env = TestEnv::with_postgres(&[FIRST]);
    let database = "postgres";
    run_and_assert_success(&mut env.up_command(database));
    env.write_script(
        "0002_slow.sql",
        "INSERT INTO notes VALUES ('slow'); SELECT pg_sleep(1); INSERT INTO notes VALUES ('slow');",
    );

    let frozen = env.spawn_up_with_short_ttl(database);
    let query = "SELECT 1 FROM pg_stat_activity WHERE query LIKE '%pg_sleep%' AND pid <> pg_backend_pid();";
    wait_for("the script to run", || (env.query(database, query) == "1").then_some(()));
    let signal = |signal| kill_process(Pid::from_child(&frozen), signal).unwrap();
    signal(Signal::STOP);
    let output_text = run_and_assert_success(&mut env.up_command(database));
    assert!(output_text.starts_with("0002_slow"), "{output_text}");

    signal(Signal::CONT);
    let output = frozen.wait_with_output().unwrap();
    assert!(!output.status.success(), "{}", combined_output(&output));
    assert_eq!(env.query(database, "SELECT count(*) FROM notes WHERE note = 'slow';"), "2");
    env.shutdown();
}

#[test]
fn interrupted_index_build_completes_without_manual_recovery() {
    let env = TestEnv::with_postgres(&[FIRST]);
    let database = "postgres";
    run_and_assert_success(&mut env.up_command(database));
    env.write_script(
        "0002_index.sql",
        "CREATE INDEX CONCURRENTLY by_note ON notes (note); INSERT INTO notes VALUES ('indexed');",
    );

    // A concurrent index build waits for earlier writers.
    let mut reader = env.hold_transaction("INSERT INTO notes VALUES ('held')");
    let index_exists = "SELECT count(*) FROM pg_class WHERE relname = 'by_note';";
    let mut first = env.spawn_up_with_short_ttl(database);
    wait_for("the index build to start", || (env.query(database, index_exists) == "1").then_some(()));
    first.kill().unwrap();
    first.wait().unwrap();

    // The database continues the index build, and the next migration runner waits for it to finish.
    let second = spawn_piped(&mut env.up_command(database));
    drop(reader.stdin.take());
    reader.wait().unwrap();
    expect_success(second);
    let valid = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'by_note'::regclass;";
    assert_eq!(env.query(database, valid), "t");
    assert_eq!(env.query(database, "SELECT count(*) FROM notes WHERE note = 'indexed';"), "1");
    env.shutdown();
}

#[test]
fn script_is_retried_after_a_lock_timeout() {
    let env = TestEnv::with_postgres(&[FIRST]);
    let database = "postgres";
    run_and_assert_success(&mut env.up_command(database));
    env.write_script("0002_new.sql", "INSERT INTO notes VALUES ('new'); ALTER TABLE notes ADD COLUMN a int;");

    let mut reader = env.hold_transaction("SELECT * FROM notes");
    let mut up = env.up_command(database).stderr(Stdio::piped()).spawn().unwrap();
    let output_text = BufReader::new(up.stderr.take().unwrap()).lines().map(Result::unwrap);
    let output_text = output_text.take_while(|line| !line.contains("Retrying for up to")).collect::<Vec<_>>();
    assert_eq!(
        env.query(database, "SELECT count(*) FROM notes;"),
        "1",
        "readers are not blocked: {output_text:?}"
    );

    drop(reader.stdin.take());
    reader.wait().unwrap();
    assert!(up.wait().unwrap().success());
    assert_eq!(env.query(database, "SELECT count(*) FROM notes WHERE a IS NULL;"), "2");
    env.shutdown();
}
