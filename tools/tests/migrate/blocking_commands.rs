//! Tests of commands that wait: for the migration lock, for old instances, or for a blocking connection.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Child, Command},
};

use rustix::process::{Pid, Signal, kill_process};

use super::{
    FIRST, SECOND, SHORT_TTL, TTL, TestEnv, combined_output, expect_success, run_and_assert_success,
    spawn_piped, wait_for,
};

const SECOND_DOWN: (&str, &str) = ("0002_more.down.sql", "DELETE FROM notes WHERE note = 'second';");
const COUNT: &str = "SELECT count(*) FROM notes;";

/// Waits until a command prints a line that contains `expected` to stderr, and returns that line.
pub(crate) fn wait_for_output(command: &mut Child, expected: &str) -> String {
    let mut before = Vec::new();
    for line in BufReader::new(command.stderr.as_mut().unwrap()).lines().map(Result::unwrap) {
        if line.contains(expected) {
            return line;
        }
        before.push(line);
    }
    panic!("the command exited without printing {expected:?}: {before:?}");
}

/// Starts `commands` so that they queue for the migration lock in this order, runs `meanwhile`, and then releases the
/// lock.
fn queue_for_lock<const N: usize>(
    env: &TestEnv,
    commands: [Command; N],
    meanwhile: impl FnOnce(),
) -> [Child; N] {
    let migrator = env.migrator();
    let run = env.runtime.block_on(migrator.acquire_runner("the test", TTL)).unwrap();
    let mut count = 0;
    let started = commands.map(|mut command| {
        let started = spawn_piped(&mut command);
        count += 1;
        wait_for("the command to wait for the lock", || {
            (env.runtime.block_on(migrator.waiting_runner_count()).unwrap() == count).then_some(())
        });
        started
    });

    meanwhile();
    env.runtime.block_on(run.release_lock()).unwrap();
    started
}

#[test]
fn waiting_command_accounts_for_changes_made_by_other_runners() {
    let env = TestEnv::new(&[FIRST, SECOND, SECOND_DOWN]);
    let old = tempfile::tempdir().unwrap();
    fs::write(old.path().join(FIRST.0), FIRST.1).unwrap();
    // A command with no pending scripts would not wait, so use a new database each time.
    let with_old = |command, database: &str| {
        let mut with_old = env.migrate_command(command, &(env.url("sqlite") + database));
        with_old.arg(old.path());
        with_old
    };
    let publish = || _ = run_and_assert_success(env.migrate_command("publish", "").arg(env.dir.path()));
    queue_for_lock(&env, [env.up_command("sqlite"), with_old("up", "1")], || ())
        .into_iter()
        .for_each(expect_success);
    assert_eq!(env.query("sqlite", COUNT), "2", "an old directory ran after the new one");

    run_and_assert_success(&mut env.migrate_command("down", "sqlite"));
    queue_for_lock(&env, [with_old("up", "2"), env.migrate_command("up", "sqlite")], || ())
        .into_iter()
        .for_each(expect_success);
    assert_eq!(env.query("sqlite", COUNT), "2", "a script that a waiting runner needs is not withdrawn");

    run_and_assert_success(&mut env.migrate_command("down", "sqlite"));
    let [withdraws, up] =
        queue_for_lock(&env, [with_old("publish", ""), env.migrate_command("up", "sqlite")], || ());
    expect_success(withdraws);
    let up = up.wait_with_output().unwrap();
    assert!(
        up.status.code() == Some(3) && combined_output(&up).contains("0002_more was withdrawn"),
        "{}",
        combined_output(&up)
    );

    for (first, count) in [(env.up_command("sqlite"), "2"), (env.migrate_command("down", "sqlite"), "1")] {
        let [first, down] = queue_for_lock(&env, [first, env.migrate_command("down", "sqlite")], publish);
        expect_success(first);
        let down = down.wait_with_output().unwrap();
        assert!(
            down.status.code() == Some(3)
                && combined_output(&down).contains("while this command waited. Check"),
            "{}",
            combined_output(&down)
        );
        assert_eq!(env.query("sqlite", COUNT), count, "`down` reverts only the intended script");
    }
    env.shutdown();
}

#[test]
fn waiting_for_old_instances_survives_a_freeze_and_blocks_no_old_version() {
    let drop = ("0002_drop.sql", "-- requires: no instance below 42\nDELETE FROM notes;");
    let env = TestEnv::new(&[FIRST, drop]);
    let old = tempfile::tempdir().unwrap();
    fs::write(old.path().join(FIRST.0), FIRST.1).unwrap();
    let up_old = || combined_output(&env.migrate_command("up", "sqlite").arg(old.path()).output().unwrap());
    let migrator = env.migrator();
    let instance = env.runtime.block_on(migrator.register_app_instance(41, TTL)).unwrap();
    let mut new = env.spawn_up_with_short_ttl("sqlite");
    wait_for_output(&mut new, "is waiting for instances below version 42");
    assert_eq!(up_old(), "nothing to do\n");

    kill_process(Pid::from_child(&new), Signal::STOP).unwrap();
    wait_for("the runner's lock to expire", || {
        env.runtime.block_on(migrator.current_runner_name()).unwrap().is_none().then_some(())
    });
    assert!(up_old().contains("withdrew 0002_drop"));
    kill_process(Pid::from_child(&new), Signal::CONT).unwrap();
    wait_for_output(&mut new, "lost the lock");
    env.runtime.block_on(instance.revoke()).unwrap();
    expect_success(new);
    assert_eq!(env.query("sqlite", COUNT), "0");
    env.shutdown();
}

/// Builds a `migrate up` for PostgreSQL as `user`, with one address for each entry of `options`.
fn up_command_as_user(env: &TestEnv, user: &str, options: &[String]) -> Command {
    let url = env.url("postgres").replace("postgres@", &format!("{user}@"));
    let all: Vec<_> = options.iter().map(|options| format!("{url}?{options}")).collect();
    env.up_command(&all.join(" "))
}

#[test]
fn frozen_runner_is_found_regardless_of_its_user_and_role() {
    let env = TestEnv::with_postgres(&[(
        "0001_a.sql",
        "CREATE TABLE a (i int); SELECT pg_sleep(pause) FROM pause;",
    )]);
    env.query(
        "postgres",
        "CREATE ROLE owner; GRANT ALL ON SCHEMA public TO owner; CREATE ROLE one LOGIN IN ROLE owner;
         CREATE ROLE two LOGIN IN ROLE owner; ALTER ROLE one SET role owner; ALTER ROLE two SET role owner;
         SET ROLE owner; CREATE TABLE pause AS SELECT 600 AS pause;",
    );
    let up = |user| {
        let mut command = up_command_as_user(&env, user, &[String::new()]);
        command.arg("--allow-non-empty");
        command
    };
    let mut frozen = spawn_piped(up("one").arg(SHORT_TTL));
    let sleeps = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep';";
    let pid =
        wait_for("the script to run", || Some(env.query("postgres", sleeps)).filter(|it| !it.is_empty()));
    kill_process(Pid::from_child(&frozen), Signal::STOP).unwrap();
    env.query("postgres", "UPDATE pause SET pause = 0;");

    // A different user may not terminate the backend, and reports its PID. The same user may terminate it.
    let mut other = spawn_piped(up("two").arg(SHORT_TTL));
    assert!(wait_for_output(&mut other, "pg_terminate_backend").contains(&format!("connection {pid} ")));
    kill_process(Pid::from_child(&other), Signal::TERM).unwrap();
    other.wait().unwrap();
    assert!(run_and_assert_success(&mut up("one")).starts_with("0001_a"));
    frozen.kill().unwrap();
    frozen.wait().unwrap();
    env.shutdown();
}

#[test]
fn many_tenants_need_few_connections_and_leave_none_idle() {
    let slow = "SELECT pg_sleep(1.1) WHERE current_schema() = 't0';";
    let env =
        TestEnv::with_postgres(&[FIRST, ("0002_slow.sql", slow), ("0003_last.sql", "DELETE FROM notes;")]);

    let schemas: String = (0..6).map(|at| format!("CREATE SCHEMA t{at} AUTHORIZATION shop;")).collect();
    let user = "CREATE ROLE shop LOGIN CONNECTION LIMIT 4; ALTER ROLE shop SET statement_timeout = '1s';";
    env.query("postgres", &format!("{user} {schemas}"));
    let tenants = |more: &str| (0..6).map(|at| format!("schema=t{at}{more}")).collect::<Vec<_>>();
    let stopped = combined_output(&up_command_as_user(&env, "shop", &tenants("")).output().unwrap());
    let advice = "options=-c%20statement_timeout%3D0";
    assert!(stopped.contains("(57014)") && stopped.contains(advice), "{stopped}");
    let done = run_and_assert_success(&mut up_command_as_user(&env, "shop", &tenants(&format!("&{advice}"))));
    assert_eq!(done.matches("0003_last").count(), 6, "{done}");
    env.shutdown();
}
