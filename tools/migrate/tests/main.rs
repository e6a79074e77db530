//! Migrations of real databases, by runners that are started together, killed and frozen.
//!
//! `SEQUOR_TEST_ROUNDS=100` repeats what depends on the moment.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../../tests/cluster/wait.rs"]
mod cluster;
#[path = "../../tests/databases.rs"]
mod databases;
mod identity;
mod mariadb;
#[path = "../../tests/postgres_tls.rs"]
mod postgres_tls;
mod waits;

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    mem,
    os::unix::{fs::chown, process::CommandExt as _},
    process::{Child, Command, Output, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_broker::testing::Cluster;
use sequor_client::{Client, recipe::reserved};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use databases::{Databases, NOBODY, find};

/// How long a lock or a lease of a test itself lives.
const TTL: std::time::Duration = std::time::Duration::from_secs(10);

/// A cluster, databases, and a folder with scripts.
struct Place {
    runtime: Runtime,
    cluster: Cluster,
    databases: Databases,
    /// The address of the one in MariaDB.
    mariadb: Option<String>,
    folder: TempDir,
}

impl Place {
    fn new(scripts: &[(&str, &str)]) -> Self {
        let runtime = Runtime::new().unwrap();
        let cluster = runtime.block_on(Cluster::start(1)).unwrap();
        let databases = Databases::start();
        let mariadb = mariadb::add(&databases);
        let place = Self { runtime, cluster, databases, mariadb, folder: tempfile::tempdir().unwrap() };
        scripts.iter().for_each(|(name, text)| place.write(name, text));
        place
    }

    /// None if PostgreSQL is not installed.
    fn with_postgres(scripts: &[(&str, &str)]) -> Option<Self> {
        Some(Self::new(scripts)).filter(|place| place.names().contains(&"postgres".to_owned()))
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.path().join(name), text).unwrap();
    }

    async fn client(&self) -> Client {
        Client::connect(&self.cluster.client_config()).await.unwrap()
    }

    fn migrator(&self) -> sequor_jobs::Migrator {
        sequor_jobs::Migrator::new(&self.runtime.block_on(self.client()), "shop")
    }

    /// The address of a database.
    fn url(&self, database: &str) -> String {
        let place = self.databases.place().display().to_string();
        match database {
            address if address.contains(':') => address.to_owned(),
            "sqlite" => format!("sqlite:{place}/sqlite"),
            "mariadb" => self.mariadb.clone().unwrap(),
            "archive" => self.url("postgres") + "?options=-c%20search_path%3Darchive",
            "tenant1" | "tenant2" => self.url("postgres") + "?pgbouncer=true&schema=" + database,
            "pooled" => format!("postgres://postgres@{}:{POOLER_PORT}/postgres", place.replace('/', "%2F")),
            _ => format!("postgres://postgres@{}/postgres", place.replace('/', "%2F")),
        }
    }

    /// The program, with what each of its commands needs.
    fn migrate(&self, command: &str, database: &str) -> Command {
        let mut migrate = Command::new(env!("CARGO_BIN_EXE_sequor-migrate"));
        migrate
            .env("SEQUOR_CONTEXT", self.cluster.dir().context())
            .env("SEQUOR_MIGRATIONS", "shop")
            .arg(command);
        if !["why", "publish", "forget"].contains(&command) {
            migrate.args(["--database", &self.url(database)]);
        }
        if ["up", "down", "adopt", "settle"].contains(&command) {
            migrate.args(["--ttl", "2s"]);
        }
        migrate
    }

    fn up(&self, database: &str) -> Command {
        let mut up = self.migrate("up", database);
        up.arg(self.folder.path());
        up
    }

    /// What a database answers.
    fn ask(&self, database: &str, sql: &str) -> String {
        self.databases.try_run(database, sql).unwrap().trim().to_owned()
    }

    /// Somebody who has run a statement in PostgreSQL, and leaves its transaction open until his input ends.
    fn hold(&self, sql: &str) -> Child {
        let mut shell = Command::new("sh");
        shell.arg(self.databases.path().join("postgres")).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut holder = shell.spawn().unwrap();
        writeln!(holder.stdin.as_mut().unwrap(), "BEGIN; {sql};").unwrap();
        let is_held = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction';";
        cluster::wait_for("an open transaction", || (self.ask("postgres", is_held) == "1").then_some(()));
        holder
    }

    /// Each database with its own statement to ask how many rows a table has.
    fn names(&self) -> Vec<String> {
        self.databases.names()
    }

    fn end(self) {
        self.runtime.block_on(self.cluster.stop()).unwrap();
    }
}

/// The number in the name of the pooler's socket.
const POOLER_PORT: u16 = 6432;

/// PgBouncer before the PostgreSQL of a test: each transaction can get another connection.
struct Pooler(Child);

impl Pooler {
    /// None if it is not installed.
    fn start(databases: &Databases) -> Option<Self> {
        let (program, place) = (find("pgbouncer")?, databases.place());
        let file = place.join("pgbouncer.ini");
        let shown = place.display();
        let text = format!(
            "[databases]\npostgres = host={shown} user=postgres\n[pgbouncer]\nunix_socket_dir = {shown}\n\
             listen_port = {POOLER_PORT}\nlisten_addr =\nauth_type = any\npool_mode = transaction\n\
             default_pool_size = 5\nlogfile = {shown}/pgbouncer.log\n"
        );
        fs::write(&file, text).unwrap();
        let mut command = Command::new(program);
        command.arg("-q").arg(&file).stdin(Stdio::null()).stderr(Stdio::null());
        if rustix::process::geteuid().is_root() {
            chown(&file, Some(NOBODY), Some(NOBODY)).unwrap();
            command.uid(NOBODY).gid(NOBODY);
        }
        let pooler = Self(command.spawn().unwrap());
        let socket = place.join(format!(".s.PGSQL.{POOLER_PORT}"));
        cluster::wait_for("PgBouncer to listen", || socket.exists().then_some(()));
        Some(pooler)
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        let _gone = self.0.kill();
        let _gone = self.0.wait();
    }
}

fn ok(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command that has to end with code 3 and these words. All that it has said.
fn refused(command: &mut Command, words: &str) -> String {
    let output = command.output().unwrap();
    assert!(output.status.code() == Some(3) && said(&output).contains(words), "{}", said(&output));
    said(&output)
}

fn end_well(command: Child) {
    let output = command.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

fn rounds(usual: u64) -> u64 {
    std::env::var("SEQUOR_TEST_ROUNDS").map_or(usual, |text| text.parse().expect("a number"))
}

const FIRST: (&str, &str) =
    ("0001_notes.sql", "CREATE TABLE notes (note text); INSERT INTO notes VALUES ('first');");
const SECOND: (&str, &str) = ("0002_more.up.sql", "INSERT INTO notes VALUES ('second');");

#[test]
fn scripts_are_run_once_and_taken_back_and_the_log_says_why() {
    let place =
        Place::new(&[FIRST, SECOND, ("0002_more.down.sql", "DELETE FROM notes WHERE note = 'second';")]);
    for database in place.names() {
        let told = ok(&mut place.up(&database));
        assert!(told.contains("0001_notes") && told.contains("0002_more"), "{told}");
        assert_eq!(ok(&mut place.up(&database)), "nothing to do\n");
        assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "2");
        ok(&mut place.migrate("down", &database));
        assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "1");
        let status = ok(&mut place.migrate("status", &database));
        assert!(status.contains("to be done") && status.contains("done\n"), "{status}");
        // Who goes back to an older version of the program has no such file, and finds it in the log.
        ok(place.migrate("up", &database).args(["--until", "0002_more"]));
        assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "2");
    }
    let why = ok(place.migrate("why", "").arg("0002_more"));
    assert!(why.contains("begun by ") && why.contains("taken back"), "{why}");
    place.end();
}

#[test]
fn a_dry_run_knows_scripts_that_are_not_published_yet() {
    let place = Place::new(&[FIRST, SECOND, ("0003_c.sql", "INSERT INTO notes VALUES ('c');")]);
    let database = &place.names()[0];
    let told = ok(place.up(database).args(["--dry-run", "--until", "0002_more"]));
    let names: Vec<_> = told.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(names, ["0001_notes", "0002_more"], "{told}");
    let unknown = place.up(database).args(["--dry-run", "--until", "0004_d"]).output().unwrap();
    assert_eq!(unknown.status.code(), Some(2), "{}", said(&unknown));
    assert!(ok(place.migrate("publish", "").arg(place.folder.path())).starts_with("3 of 3 scripts are new"));
    place.end();
}

#[test]
fn a_script_that_was_published_and_ran_nowhere_can_become_empty() {
    let place = Place::new(&[FIRST, ("0002_mistake.sql", "DROP TABLE notes;")]);
    ok(place.migrate("publish", "").arg(place.folder.path()));
    place.write("0002_mistake.sql", "-- nothing\n");
    for database in place.names() {
        ok(&mut place.up(&database));
        assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "1");
        assert_eq!(ok(&mut place.up(&database)), "nothing to do\n");
    }
    place.end();
}

#[test]
fn a_script_that_is_half_taken_back_is_called_so() {
    let down = "INSERT INTO notes VALUES ('undone'); VACUUM; DELETE FROM nothing;";
    let place = Place::new(&[FIRST, SECOND, ("0002_more.down.sql", down)]);
    for database in place.names() {
        ok(&mut place.up(&database));
        let stopped = place.migrate("down", &database).output().unwrap();
        assert_eq!(stopped.status.code(), Some(1), "{}", said(&stopped));
        let status = ok(&mut place.migrate("status", &database));
        assert!(status.contains("half taken back: run `sequor migrate down` once more"), "{status}");
    }
    place.end();
}

#[test]
fn a_script_that_comes_later_with_a_lower_number_runs_and_a_changed_one_is_refused() {
    let place = Place::new(&[FIRST, ("0003_c.sql", "INSERT INTO notes VALUES ('c');")]);
    for database in place.names() {
        ok(&mut place.up(&database));
    }
    place.write("0002_b.sql", "INSERT INTO notes VALUES ('b');");
    for database in place.names() {
        let told = ok(&mut place.up(&database));
        assert!(told.starts_with("0002_b") && told.lines().count() == 1, "{told}");
    }
    place.write("0003_c.sql", "INSERT INTO notes VALUES ('d');");
    let told = refused(&mut place.up(&place.names()[0]), "- INSERT INTO notes VALUES ('c');");
    assert!(told.contains("+ INSERT"), "{told}");
    place.end();
}

#[test]
fn a_script_with_another_name_is_not_run_again() {
    let place = Place::new(&[FIRST]);
    for database in place.names() {
        ok(&mut place.up(&database));
    }
    let [old, new] = ["0001_notes.sql", "1_notes.sql"].map(|name| place.folder.path().join(name));
    fs::rename(&old, &new).unwrap();
    for database in place.names() {
        refused(&mut place.up(&database), "1_notes has the text of 0001_notes");
        refused(place.up(&database).arg("--dry-run"), "1_notes has the text of 0001_notes");
    }
    fs::write(&new, "-- a comment\nDELETE FROM notes;").unwrap();
    let publish = &mut place.migrate("publish", "");
    refused(publish.arg(place.folder.path()), "two scripts have the same number: 0001_notes");
    ok(place.migrate("publish", "").arg("--ignore-history").arg(place.folder.path()));
    fs::rename(&new, &old).unwrap();
    place.write(FIRST.0, FIRST.1);
    for database in place.names() {
        assert_eq!(ok(&mut place.up(&database)), "nothing to do\n");
        // Nor is it under another name of all of them.
        let other = |command: &mut Command| command.args(["--name", "shop2"]).output().unwrap();
        let told = said(&other(&mut place.up(&database)));
        assert!(told.contains("has a history of `sequor migrate` under the name shop"), "{told}");
        ok(place.migrate("adopt", &database).args(["--name", "shop2"]).arg(place.folder.path()));
        assert_eq!(said(&other(&mut place.up(&database))), "nothing to do\n");
        assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "1");
    }
    place.end();
}

#[test]
fn a_script_that_is_done_nowhere_is_withdrawn_with_its_file() {
    let place =
        Place::new(&[FIRST, SECOND, ("0002_more.down.sql", "DELETE FROM notes WHERE note = 'second';")]);
    let file = |name: &str| place.folder.path().join(name);
    for database in place.names() {
        ok(&mut place.up(&database));
        ok(&mut place.migrate("down", &database));
    }
    // It gets another name, and one that was only published is deleted.
    fs::rename(file("0002_more.up.sql"), file("0003_more.up.sql")).unwrap();
    fs::rename(file("0002_more.down.sql"), file("0003_more.down.sql")).unwrap();
    place.write("0004_oops.sql", "DROP TABLE notes;");
    ok(place.migrate("publish", "").arg(place.folder.path()));
    fs::remove_file(file("0004_oops.sql")).unwrap();
    let told = said(&place.migrate("publish", "").arg(place.folder.path()).output().unwrap());
    assert!(told.contains("0004_oops is withdrawn") && told.contains("0 of 2 scripts are new"), "{told}");
    for database in place.names() {
        // All that is published.
        let told = ok(&mut place.migrate("up", &database));
        assert!(told.starts_with("0003_more") && told.lines().count() == 1, "{told}");
        assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "2");
    }
    // One that has failed and left nothing goes, too; one that comes later takes no place of another.
    place.write("0005_typo.sql", "SELEKT 1;");
    for database in place.names() {
        assert!(!place.up(&database).output().unwrap().status.success());
    }
    fs::rename(file("0005_typo.sql"), file("0006_mended.sql")).unwrap();
    place.write("0006_mended.sql", "INSERT INTO notes VALUES ('mended');");
    for database in place.names() {
        ok(&mut place.up(&database));
        assert_eq!(ok(&mut place.migrate("up", &database)), "nothing to do\n");
        assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "3");
    }
    place.end();
}

#[test]
fn whoever_replaces_a_text_or_takes_nothing_back_is_told() {
    let place = Place::new(&[FIRST]);
    let publish = || said(&place.migrate("publish", "").arg(place.folder.path()).output().unwrap());
    publish();
    place.write(FIRST.0, "CREATE TABLE notes (note text);");
    let told = publish();
    assert!(told.contains("0001_notes has changed") && told.contains("are new, 1 changed"), "{told}");

    let file = place.databases.place().join("sqlite-that-is-not-there");
    let mut down = place.migrate("down", "sqlite");
    refused(down.env("SEQUOR_MIGRATIONS", "shpo"), "nothing is published under the name shpo");
    let mut down = place.migrate("down", "sqlite");
    refused(&mut down, "nothing of shop is done in");
    let url = format!("sqlite:{}", file.display());
    refused(place.migrate("down", "sqlite").args(["--database", &url]), "nothing of shop is done in");
    assert!(!file.exists());

    let told = ok(place.migrate("adopt", "sqlite").arg(place.folder.path()).args(["--up-to", "0001_notes"]));
    assert!(told.contains("is not run, and counts as done"), "{told}");
    place.end();
}

#[test]
fn what_is_done_nowhere_any_more_can_change() {
    let place = Place::new(&[FIRST, ("0001_notes.down.sql", "DROP TABLE notes;")]);
    let [first, .., last] = &place.names()[..] else { panic!("there are several databases") };
    let rows = |rows: &str| {
        place.write(FIRST.0, &format!("CREATE TABLE notes (note text); INSERT INTO notes VALUES {rows};"));
    };
    ok(&mut place.up(first));
    ok(&mut place.migrate("down", first));
    rows("('a'), ('b')");
    ok(&mut place.up(first));
    // Somebody makes the database anew.
    place.ask(first, "DROP TABLE notes; DROP TABLE sequor_migrations;");
    rows("('a'), ('b'), ('c')");
    let told = said(&place.up(first).output().unwrap());
    let advice = told.rsplit_once("`sequor migrate forget ").unwrap().1.split_once('`').unwrap().0;
    ok(place.migrate("forget", "").arg(advice));
    ok(&mut place.up(first));
    assert_eq!(place.ask(first, "SELECT count(*) FROM notes;"), "3");

    rows("('d')");
    let told = refused(&mut place.up(last), "migrate forget");
    let gone = told.split_once("run in ").unwrap().1.split_once(". Put").unwrap().0;
    let unknown = refused(place.migrate("forget", "").arg("elsewhere"), "It knows these databases");
    assert!(unknown.contains(gone), "{unknown}");
    ok(place.migrate("forget", "").arg(gone));
    ok(&mut place.up(last));
    assert_eq!(place.ask(last, "SELECT count(*) FROM notes;"), "1");
    place.end();
}

#[test]
fn a_database_of_another_cluster_is_taken_over_if_somebody_says_so() {
    let mut place = Place::new(&[FIRST]);
    for database in place.names() {
        // The tokens of the other cluster are lower than the last one here.
        ok(&mut place.up(&database));
    }
    let take_over = |place: &Place| {
        for database in place.names() {
            refused(&mut place.up(&database), "of another cluster");
            assert_eq!(ok(place.up(&database).arg("--from-another-cluster")), "nothing to do\n");
            assert_eq!(ok(&mut place.up(&database)), "nothing to do\n");
            assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "1");
        }
    };
    let mut other = place.runtime.block_on(Cluster::start(1)).unwrap();
    mem::swap(&mut place.cluster, &mut other);
    take_over(&place);

    // A third one has what a restore gives it of the second one, which still runs. It needs no word to go on.
    let key = [&reserved("migration", "shop")[..], b"cluster"].concat();
    let mut restored = place.runtime.block_on(Cluster::start(1)).unwrap();
    let known =
        place.runtime.block_on(async { place.client().await.kv().get(key.clone()).await.unwrap().unwrap() });
    mem::swap(&mut place.cluster, &mut restored);
    let copy = async { place.client().await.kv().put(key, known.value.unwrap()).await.unwrap() };
    place.runtime.block_on(copy);
    for database in place.names() {
        let output = place.up(&database).output().unwrap();
        assert!(output.status.success() && said(&output).contains("was restored"), "{}", said(&output));
        assert_eq!(ok(&mut place.up(&database)), "nothing to do\n");
    }
    mem::swap(&mut place.cluster, &mut restored);
    take_over(&place);
    for cluster in [other, restored] {
        place.runtime.block_on(cluster.stop()).unwrap();
    }
    place.end();
}

#[test]
fn a_script_can_be_longer_than_a_transaction_of_the_cluster() {
    let rows: String =
        (0..200).map(|_| format!("INSERT INTO notes VALUES ('{}');\n", "x".repeat(6000))).collect();
    let place = Place::new(&[FIRST, ("0002_rows.sql", &rows)]);
    for database in place.names() {
        ok(&mut place.up(&database));
        assert_eq!(place.ask(&database, "SELECT count(*) FROM notes WHERE length(note) = 6000;"), "200");
    }
    place.end();
}

#[test]
fn a_dump_can_be_the_first_script() {
    let place = Place::new(&[]);
    place.databases.run(FIRST.1);
    let url = |database: &str| place.url(database).replace("mysql://", "").replace("sqlite:", "");
    for database in place.names() {
        let mut dump = match &*database {
            "postgres" => Command::new(find("pg_dump").unwrap()),
            "mariadb" => Command::new(find("mariadb-dump").unwrap()),
            _ => Command::new(find("sqlite3").unwrap()),
        };
        match &*database {
            "postgres" => dump.args(["--inserts", &url(&database)]),
            "mariadb" => {
                let url = url(&database);
                let (name, socket) = url.split_once('/').unwrap().1.split_once("?socket=").unwrap();
                dump.args(["--no-defaults", "-uroot", "--skip-add-locks", "-S", socket, name])
            }
            _ => dump.args([
                &*url(&database),
                ".schema notes",
                "SELECT 'INSERT INTO notes VALUES (''first'');'",
            ]),
        };
        // A server that is newer than this one marks its dumps so.
        let dump = ok(&mut dump);
        let dump = match &*database {
            "postgres" => format!("\\restrict aB1\n{dump}\\unrestrict aB1\n"),
            _ => dump,
        };
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("1_dump.sql"), dump).unwrap();
        let up = || {
            let mut up = place.migrate("up", &database);
            up.args(["--name", &database]).arg(folder.path());
            up
        };
        let refused = up().output().unwrap();
        if database != "mariadb" {
            assert!(said(&refused).contains("migrate adopt DIR --up-to"), "{}", said(&refused));
            place.ask(&database, "DROP TABLE notes;");
            ok(&mut up());
        }
        assert_eq!(place.ask(&database, "SELECT note FROM notes;"), "first");
    }
    place.end();
}

#[test]
fn each_tenant_can_have_a_schema() {
    let Some(place) = Place::with_postgres(&[FIRST]) else { return };
    place.ask("postgres", "CREATE SCHEMA tenant1; CREATE SCHEMA tenant2;");
    ok(&mut place.up("tenant1"));
    let told = ok(place.up("tenant1").args(["--database", &place.url("tenant2")]));
    assert!(told.lines().count() == 1 && told.contains("/postgres/tenant2  done"), "{told}");
    assert_eq!(place.ask("postgres", "SELECT count(*) FROM tenant1.notes, tenant2.notes;"), "1");
    place.end();
}

#[test]
fn a_new_name_begins_with_the_order_of_the_folder() {
    let place = Place::new(&[FIRST, ("0003_c.sql", "INSERT INTO notes VALUES ('c');")]);
    let publish = |more: &[&str]| ok(place.migrate("publish", "").arg(place.folder.path()).args(more));
    publish(&[]);
    place.write("0002_late.sql", "INSERT INTO notes SELECT note || ' and late' FROM notes WHERE note = 'c';");
    publish(&["--save-order"]);
    ok(place.up("sqlite").args(["--name", "laptop"]));
    assert_eq!(place.ask("sqlite", "SELECT note FROM notes;"), "first\nc\nc and late");
    place.end();
}

#[test]
fn ten_runners_at_once_do_each_script_once() {
    for _ in 0..rounds(1) {
        let place = Place::new(&[FIRST, SECOND]);
        for database in place.names() {
            let start = |_| place.up(&database).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
            let runners: Vec<Child> = (0..10).map(start).collect();
            runners.into_iter().for_each(end_well);
            assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "2");
        }
        place.end();
    }
}

#[test]
fn a_script_that_fails_leaves_nothing_and_goes_on_when_it_is_mended() {
    for database in Place::new(&[]).names() {
        let place = Place::new(&[FIRST]);
        place.write("0002_bad.sql", "INSERT INTO notes VALUES ('x'); SELECT * FROM nowhere;");
        let output = place.up(&database).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert!(said(&output).contains("nowhere"), "{}", said(&output));
        assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "1");
        place.write("0002_bad.sql", "INSERT INTO notes VALUES ('x');");
        assert!(ok(&mut place.up(&database)).starts_with("0002_bad"));
        assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "2");
        place.end();
    }
}

#[test]
fn a_setting_holds_for_the_whole_script_whatever_stands_alone_in_it() {
    let Some(place) =
        Place::with_postgres(&[("0001_a.sql", "CREATE SCHEMA archive; CREATE TABLE orders (a int);")])
    else {
        return;
    };
    let database = "postgres";
    place.write(
        "0002_b.sql",
        "-- sequor: no transaction
         SET search_path = archive;
         CREATE TABLE orders AS SELECT 1 AS a;
         INSERT INTO public.orders VALUES (1);
         DELETE FROM orders;",
    );
    ok(&mut place.up(database));
    let rows = "SELECT (SELECT count(*) FROM public.orders) || ' ' || (SELECT count(*) FROM archive.orders);";
    assert_eq!(place.ask(database, rows), "1 0");

    place.write("0003_c.sql", "SET search_path = archive;\nVACUUM orders;");
    let refused = place.up(database).output().unwrap();
    assert!(said(&refused).contains("line 2 cannot be part of a transaction"), "{}", said(&refused));
    place.write("0003_c.sql", "SELECT 1;\nSELEC 2;");
    let refused = place.up(database).output().unwrap();
    assert!(said(&refused).contains("in the line: SELEC 2"), "{}", said(&refused));
    place.end();
}

#[test]
fn a_database_with_two_addresses_is_named_once() {
    let place = Place::new(&[FIRST]);
    for database in place.names() {
        let twice = ["--database", &place.url(&database)].map(str::to_owned);
        let refused = place.up(&database).args(twice).output().unwrap();
        assert!(said(&refused).contains("name each database once"), "{}", said(&refused));
        assert!(ok(&mut place.up(&database)).starts_with("0001"), "nothing was done");
    }
    place.end();
}

#[test]
fn a_run_that_looks_in_another_schema_runs_nothing_again() {
    let Some(place) = Place::with_postgres(&[FIRST]) else { return };
    let refused = place.up("archive").output().unwrap();
    assert!(said(&refused).contains("names no schema that is there"), "{}", said(&refused));
    ok(&mut place.up("postgres"));
    place.ask("postgres", "CREATE SCHEMA archive;");
    for command in ["up", "down", "status"] {
        let refused = place.migrate(command, "archive").output().unwrap();
        assert_eq!(refused.status.code(), Some(2), "{}", said(&refused));
        assert!(said(&refused).contains("is noted in public.sequor_migrations"), "{}", said(&refused));
    }
    assert_eq!(place.ask("postgres", "SELECT count(*) FROM notes;"), "1");
    // A schema with migrations of its own has their notes, too.
    ok(place.up("archive").args(["--name", "archive"]));
    let notes = "SELECT count(*) FROM archive.notes, archive.sequor_migrations WHERE script <> '';";
    assert_eq!(place.ask("postgres", notes), "1");
    // Who runs them was never in doubt.
    let status = ok(&mut place.migrate("status", "postgres"));
    assert!(!status.contains("runs migrations now"), "{status}");
    place.end();
}

#[test]
fn what_the_database_refuses_is_not_done_the_second_time() {
    let Some(place) =
        Place::with_postgres(&[FIRST, ("0002_index.sql", "CREATE INDEX taken ON notes (note);")])
    else {
        return;
    };
    let database = "postgres";
    // As pg_dump writes it: from here on no table is found without its schema.
    place.write(
        "0003_dump.sql",
        "SELECT pg_catalog.set_config('search_path', '', false); CREATE TABLE public.other (a int);",
    );
    ok(&mut place.up(database));
    place.write("0004_again.sql", "CREATE INDEX CONCURRENTLY taken ON other (a);");
    for _ in 0..2 {
        let output = place.up(database).output().unwrap();
        assert!(!output.status.success() && said(&output).contains("already exists"), "{}", said(&output));
    }
    place.write("0004_again.sql", "CREATE INDEX CONCURRENTLY free ON other (a);");
    ok(&mut place.up(database));
    place.end();
}

/// A statement that takes so long; in SQLite, a count that does.
fn slow(database: &str, seconds: f64) -> String {
    match database {
        "sqlite" => {
            let count = (seconds * 4e6) as u64;
            format!(
                "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) SELECT max(i) FROM n;"
            )
        }
        "mariadb" => format!("SELECT SLEEP({seconds});"),
        _ => format!("SELECT pg_sleep({seconds});"),
    }
}

#[test]
fn a_killed_runner_needs_no_hand() {
    let all = Place::new(&[]).names();
    for database in all {
        let place = Place::new(&[FIRST]);
        ok(&mut place.up(&database));
        for round in 0..rounds(4) {
            let name = format!("{:04}_round.sql", round + 2);
            let slow = slow(&database, 0.4);
            let script =
                format!("INSERT INTO notes VALUES ('{round}'); {slow} INSERT INTO notes VALUES ('{round}');");
            place.write(&name, &script);
            let mut first = place.up(&database).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
            // From before it has connected to after it has committed.
            std::thread::sleep(std::time::Duration::from_millis(round * 211 % 900));
            first.kill().unwrap();
            first.wait().unwrap();
            ok(&mut place.up(&database));
            let count = format!("SELECT count(*) FROM notes WHERE note = '{round}';");
            assert_eq!(place.ask(&database, &count), "2", "round {round} in {database}");
        }
        place.end();
    }
}

#[test]
fn a_pooler_that_gives_each_transaction_another_connection_changes_nothing() {
    let Some(place) = Place::with_postgres(&[FIRST, SECOND]) else { return };
    let Some(_pooler) = Pooler::start(&place.databases) else { return };
    let start = || place.up("pooled").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let runners: Vec<Child> = (0..10).map(|_| start()).collect();
    runners.into_iter().for_each(end_well);
    assert_eq!(place.ask("postgres", "SELECT count(*) FROM notes;"), "2");
    for round in 0..rounds(3) {
        let script = format!(
            "INSERT INTO notes VALUES ('{round}'); SELECT pg_sleep(0.3); INSERT INTO notes VALUES ('{round}');"
        );
        place.write(&format!("{:04}_round.sql", round + 3), &script);
        let mut first = start();
        std::thread::sleep(std::time::Duration::from_millis(round * 211 % 900));
        first.kill().unwrap();
        first.wait().unwrap();
        ok(&mut place.up("pooled"));
        let count = format!("SELECT count(*) FROM notes WHERE note = '{round}';");
        assert_eq!(place.ask("postgres", &count), "2", "round {round}");
    }
    place.end();
}

#[test]
fn a_frozen_runner_commits_nothing_when_it_wakes_up() {
    let Some(place) = Place::with_postgres(&[FIRST]) else { return };
    let database = "postgres";
    ok(&mut place.up(database));
    place.write(
        "0002_slow.sql",
        "INSERT INTO notes VALUES ('slow'); SELECT pg_sleep(1); INSERT INTO notes VALUES ('slow');",
    );
    let frozen = place.up(database).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let asks = "SELECT 1 FROM pg_stat_activity WHERE query LIKE '%pg_sleep%' AND pid <> pg_backend_pid();";
    cluster::wait_for("the script to run", || (place.ask(database, asks) == "1").then_some(()));
    let signal = |signal| kill_process(Pid::from_child(&frozen), signal).unwrap();
    signal(Signal::STOP);
    let told = ok(&mut place.up(database));
    assert!(told.starts_with("0002_slow"), "{told}");
    signal(Signal::CONT);
    let output = frozen.wait_with_output().unwrap();
    assert!(!output.status.success(), "{}", said(&output));
    assert_eq!(place.ask(database, "SELECT count(*) FROM notes WHERE note = 'slow';"), "2");
    place.end();
}

#[test]
fn an_index_that_was_interrupted_is_made_without_a_hand() {
    let Some(place) = Place::with_postgres(&[FIRST]) else { return };
    let database = "postgres";
    ok(&mut place.up(database));
    place.write(
        "0002_index.sql",
        "CREATE INDEX CONCURRENTLY by_note ON notes (note); INSERT INTO notes VALUES ('indexed');",
    );
    // An index that is made beside writers waits for those who were there before.
    let mut reader = place.hold("INSERT INTO notes VALUES ('held')");
    let is_made = "SELECT count(*) FROM pg_class WHERE relname = 'by_note';";
    let mut first = place.up(database).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    cluster::wait_for("the index to be begun", || (place.ask(database, is_made) == "1").then_some(()));
    first.kill().unwrap();
    first.wait().unwrap();
    // The database goes on with it, and the next runner waits.
    let second = place.up(database).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(reader.stdin.take());
    reader.wait().unwrap();
    end_well(second);
    let valid = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'by_note'::regclass;";
    assert_eq!(place.ask(database, valid), "t");
    assert_eq!(place.ask(database, "SELECT count(*) FROM notes WHERE note = 'indexed';"), "1");
    place.end();
}

#[test]
fn a_busy_table_is_asked_for_again() {
    let Some(place) = Place::with_postgres(&[FIRST]) else { return };
    let database = "postgres";
    ok(&mut place.up(database));
    place.write("0002_new.sql", "INSERT INTO notes VALUES ('new'); ALTER TABLE notes ADD COLUMN a int;");
    let mut reader = place.hold("SELECT * FROM notes");
    let mut up = place.up(database).stderr(Stdio::piped()).spawn().unwrap();
    let told = BufReader::new(up.stderr.take().unwrap()).lines().map(Result::unwrap);
    let told = told.take_while(|line| !line.contains("It is tried again")).collect::<Vec<_>>();
    assert_eq!(
        place.ask(database, "SELECT count(*) FROM notes;"),
        "1",
        "others are not kept waiting: {told:?}"
    );
    drop(reader.stdin.take());
    reader.wait().unwrap();
    assert!(up.wait().unwrap().success());
    assert_eq!(place.ask(database, "SELECT count(*) FROM notes WHERE a IS NULL;"), "2");
    place.end();
}

#[test]
fn the_history_of_another_tool_is_taken_over() {
    let place = Place::new(&[FIRST, SECOND]);
    let first = "CREATE TABLE notes (note text); INSERT INTO notes VALUES ('first');";
    let history = "CREATE TABLE schema_migrations (version bigint NOT NULL, dirty boolean NOT NULL);
        INSERT INTO schema_migrations VALUES (1, false);";
    place.databases.run(&format!("{first} {history}"));
    for database in place.names() {
        place.ask(&database, "UPDATE schema_migrations SET dirty = true;");
        refused(&mut place.up(&database), "");
        refused(place.migrate("adopt", &database).arg(place.folder.path()), "");
        place.ask(&database, "UPDATE schema_migrations SET dirty = false;");
        let told = refused(&mut place.up(&database), "golang-migrate");
        assert!(told.contains("adopt"), "{told}");
        let told = ok(place.migrate("adopt", &database).arg(place.folder.path()));
        assert!(told.starts_with("0001_notes") && told.lines().count() == 1, "{told}");
        let told = ok(&mut place.up(&database));
        assert!(told.starts_with("0002_more"), "{told}");
    }
    place.end();
}

#[test]
fn what_an_old_version_needs_goes_when_the_last_one_has_ended() {
    let mut place =
        Place::new(&[FIRST, ("0002_drop.sql", "-- requires: no instance below 42\nDELETE FROM notes;")]);
    let database = place.names()[0].clone();
    let (migrator, ttl) = place.runtime.block_on(async {
        (sequor_jobs::Migrator::new(&place.client().await, "shop"), std::time::Duration::from_secs(10))
    });
    let old = place.runtime.block_on(migrator.instance(41, ttl)).unwrap();
    let up = place.up(&database).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    cluster::wait_for("the first script to be done", || {
        let events = place.runtime.block_on(migrator.events()).unwrap();
        events
            .iter()
            .any(|noted| matches!(noted.event, sequor_jobs::MigrationEvent::Done { .. }))
            .then_some(())
    });
    assert_eq!(place.ask(&database, "SELECT count(*) FROM notes;"), "1", "the old version still runs");
    place.runtime.block_on(old.revoke()).unwrap();
    end_well(up);
    let refused = place.runtime.block_on(migrator.instance(41, ttl)).unwrap_err().to_string();
    assert!(refused.contains("version 41 is too old"), "{refused}");
    place.runtime.block_on(migrator.instance(42, ttl)).unwrap();

    // A cluster that knows nothing of that, such as one from an older backup, hears it from the database.
    let newer = place.runtime.block_on(Cluster::start(1)).unwrap();
    let older = mem::replace(&mut place.cluster, newer);
    assert_eq!(ok(place.up(&database).arg("--from-another-cluster")), "nothing to do\n");
    let refused = place.runtime.block_on(async {
        sequor_jobs::Migrator::new(&place.client().await, "shop")
            .instance(41, ttl)
            .await
            .unwrap_err()
            .to_string()
    });
    assert!(refused.contains("version 41 is too old"), "{refused}");
    place.runtime.block_on(older.stop()).unwrap();
    place.end();
}

#[test]
fn server_certificate_is_verified_as_the_url_demands() {
    let place = Place::new(&[FIRST]);
    postgres_tls::assert_tls_modes_are_enforced(|url, _| {
        let mut up = place.up(&place.names()[0]);
        up.env("PGPASSWORD", "secret").args(["--name", "tls", "--ignore-history", "--database", url]);
        up.output().unwrap()
    });
    place.end();
}
