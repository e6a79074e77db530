//! Commands that wait: for their turn, for old instances, or for a connection that is in the way.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};

use super::{FIRST, Place, SECOND, TTL, cluster::wait_for, end_well, ok, said};

const BACK: (&str, &str) = ("0002_more.down.sql", "DELETE FROM notes WHERE note = 'second';");
const COUNT: &str = "SELECT count(*) FROM notes;";

fn start(command: &mut Command) -> Child {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Waits until a command says these words, and gives their line.
pub(crate) fn hear(command: &mut Child, words: &str) -> String {
    let mut before = Vec::new();
    for line in BufReader::new(command.stderr.as_mut().unwrap()).lines().map(Result::unwrap) {
        if line.contains(words) {
            return line;
        }
        before.push(line);
    }
    panic!("it has ended without {words:?}: {before:?}");
}

/// Starts commands that wait for their turn in this order, and lets them go on after `meanwhile`.
fn in_turn<const N: usize>(place: &Place, commands: [Command; N], meanwhile: impl FnOnce()) -> [Child; N] {
    let migrator = place.migrator();
    let (run, mut count) = (place.runtime.block_on(migrator.run("the test", TTL)).unwrap(), 0);
    let started = commands.map(|mut command| {
        let started = start(&mut command);
        count += 1;
        wait_for("it to wait", || {
            (place.runtime.block_on(migrator.waiting()).unwrap() == count).then_some(())
        });
        started
    });
    meanwhile();
    place.runtime.block_on(run.end()).unwrap();
    started
}

#[test]
fn what_others_have_done_during_the_wait_counts() {
    let (place, old) = (Place::new(&[FIRST, SECOND, BACK]), tempfile::tempdir().unwrap());
    fs::write(old.path().join(FIRST.0), FIRST.1).unwrap();
    // With nothing to do it would not wait. So it has a new database each time.
    let with_old = |command, database: &str| {
        let mut with_old = place.migrate(command, &(place.url("sqlite") + database));
        with_old.arg(old.path());
        with_old
    };
    let publish = || _ = ok(place.migrate("publish", "").arg(place.folder.path()));
    in_turn(&place, [place.up("sqlite"), with_old("up", "1")], || ()).into_iter().for_each(end_well);
    assert_eq!(place.ask("sqlite", COUNT), "2", "an old folder has come behind the new one");

    ok(&mut place.migrate("down", "sqlite"));
    in_turn(&place, [with_old("up", "2"), place.migrate("up", "sqlite")], || ())
        .into_iter()
        .for_each(end_well);
    assert_eq!(place.ask("sqlite", COUNT), "2", "it leaves alone what another one waits to run");

    ok(&mut place.migrate("down", "sqlite"));
    let [withdraws, up] = in_turn(&place, [with_old("publish", ""), place.migrate("up", "sqlite")], || ());
    end_well(withdraws);
    let up = up.wait_with_output().unwrap();
    assert!(up.status.code() == Some(3) && said(&up).contains("0002_more was withdrawn"), "{}", said(&up));

    for (first, count) in [(place.up("sqlite"), "2"), (place.migrate("down", "sqlite"), "1")] {
        let [first, down] = in_turn(&place, [first, place.migrate("down", "sqlite")], publish);
        end_well(first);
        let down = down.wait_with_output().unwrap();
        assert!(
            down.status.code() == Some(3) && said(&down).contains("while this one waited"),
            "{}",
            said(&down)
        );
        assert_eq!(
            place.ask("sqlite", COUNT),
            count,
            "`down` takes back no other script than it was meant to"
        );
    }
    place.end();
}

#[test]
fn who_waits_for_old_instances_waits_on_after_a_freeze_and_holds_no_old_version_up() {
    let drop = ("0002_drop.sql", "-- requires: no instance below 42\nDELETE FROM notes;");
    let (place, old) = (Place::new(&[FIRST, drop]), tempfile::tempdir().unwrap());
    fs::write(old.path().join(FIRST.0), FIRST.1).unwrap();
    let up_old = || said(&place.migrate("up", "sqlite").arg(old.path()).output().unwrap());
    let migrator = place.migrator();
    let instance = place.runtime.block_on(migrator.instance(41, TTL)).unwrap();
    let mut new = start(&mut place.up("sqlite"));
    hear(&mut new, "waits until no version below 42");
    assert_eq!(up_old(), "nothing to do\n");

    kill_process(Pid::from_child(&new), Signal::STOP).unwrap();
    wait_for("its lock to end", || {
        place.runtime.block_on(migrator.runner()).unwrap().is_none().then_some(())
    });
    assert!(up_old().contains("0002_drop is withdrawn"));
    kill_process(Pid::from_child(&new), Signal::CONT).unwrap();
    hear(&mut new, "has lost its turn");
    place.runtime.block_on(instance.revoke()).unwrap();
    end_well(new);
    assert_eq!(place.ask("sqlite", COUNT), "0");
    place.end();
}

/// `migrate up` in PostgreSQL as this user, with these options behind each address.
fn up_as(place: &Place, user: &str, options: &[String]) -> Command {
    let url = place.url("postgres").replace("postgres@", &format!("{user}@"));
    let all: Vec<_> = options.iter().map(|options| format!("{url}?{options}")).collect();
    place.up(&all.join(" "))
}

#[test]
fn a_frozen_runner_is_found_whatever_user_and_role_it_has() {
    let Some(place) =
        Place::with_postgres(&[("0001_a.sql", "CREATE TABLE a (i int); SELECT pg_sleep(pause) FROM pause;")])
    else {
        return;
    };
    place.ask(
        "postgres",
        "CREATE ROLE owner; GRANT ALL ON SCHEMA public TO owner; CREATE ROLE one LOGIN IN ROLE owner;
         CREATE ROLE two LOGIN IN ROLE owner; ALTER ROLE one SET role owner; ALTER ROLE two SET role owner;
         SET ROLE owner; CREATE TABLE pause AS SELECT 600 AS pause;",
    );
    let up = |user| up_as(&place, user, &[String::new()]);
    let mut frozen = start(&mut up("one"));
    let sleeps = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep';";
    let pid =
        wait_for("the script to run", || Some(place.ask("postgres", sleeps)).filter(|it| !it.is_empty()));
    kill_process(Pid::from_child(&frozen), Signal::STOP).unwrap();
    place.ask("postgres", "UPDATE pause SET pause = 0;");

    // Another user may not end it, and says which it is. The same user may.
    let mut other = start(&mut up("two"));
    assert!(hear(&mut other, "pg_terminate_backend").contains(&format!("connection {pid} ")));
    kill_process(Pid::from_child(&other), Signal::TERM).unwrap();
    other.wait().unwrap();
    assert!(ok(&mut up("one")).starts_with("0001_a"));
    frozen.kill().unwrap();
    frozen.wait().unwrap();
    place.end();
}

#[test]
fn many_tenants_need_few_connections_and_none_that_is_idle() {
    let slow = "SELECT pg_sleep(1.1) WHERE current_schema() = 't0';";
    let Some(place) =
        Place::with_postgres(&[FIRST, ("0002_slow.sql", slow), ("0003_last.sql", "DELETE FROM notes;")])
    else {
        return;
    };
    let schemas: String = (0..6).map(|at| format!("CREATE SCHEMA t{at} AUTHORIZATION shop;")).collect();
    let user = "CREATE ROLE shop LOGIN CONNECTION LIMIT 4; ALTER ROLE shop SET statement_timeout = '1s';";
    place.ask("postgres", &format!("{user} {schemas}"));
    let tenants = |more: &str| (0..6).map(|at| format!("schema=t{at}{more}")).collect::<Vec<_>>();
    let stopped = said(&up_as(&place, "shop", &tenants("")).output().unwrap());
    let advice = "options=-c%20statement_timeout%3D0";
    assert!(stopped.contains("(57014)") && stopped.contains(advice), "{stopped}");
    let done = ok(&mut up_as(&place, "shop", &tenants(&format!("&{advice}"))));
    assert_eq!(done.matches("0003_last").count(), 6, "{done}");
    place.end();
}
