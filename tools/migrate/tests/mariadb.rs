//! A MariaDB for all tests of this program, each with a database of its own. And what differs there: a statement that
//! changes a table commits by itself.

use std::{
    fs,
    io::Write as _,
    os::unix::{fs::chown, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use rustix::process::{Pid, Signal, geteuid, kill_process};

use super::{
    FIRST, Place, cluster,
    databases::{Databases, NOBODY, find},
    ok, refused, rounds, said,
    waits::hear,
};

/// Ends the server and removes its files when the tests have ended, however they did: then its input is closed.
const UNTIL_THE_END: &str =
    r#"folder=$1; shift; "$@" & cat > /dev/null; kill -9 $!; wait $!; rm -rf "$folder""#;

/// The server of these tests, reached by a socket in this folder. None if it is not installed.
fn server() -> Option<&'static Path> {
    static SERVER: OnceLock<Option<(PathBuf, ChildStdin)>> = OnceLock::new();
    let server = SERVER.get_or_init(|| {
        let (program, install) = (find("mariadbd")?, find("mariadb-install-db")?);
        let folder = tempfile::tempdir().unwrap().keep();
        let data = folder.join("data");
        let command = |program: &Path| {
            let mut command = Command::new(program);
            command.arg("--no-defaults").arg(format!("--datadir={}", data.display())).current_dir(&folder);
            command.arg("--innodb-log-file-size=8M").stdin(Stdio::null());
            command
        };
        let as_nobody = |command: &mut Command| {
            if geteuid().is_root() {
                command.uid(NOBODY).gid(NOBODY);
            }
        };
        if geteuid().is_root() {
            chown(&folder, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        let mut made = command(&install);
        made.args(["--auth-root-authentication-method=normal", "--skip-test-db", "--skip-name-resolve"]);
        as_nobody(&mut made);
        let made = made.output().unwrap();
        assert!(made.status.success(), "{}", said(&made));

        let mut server = command(&program);
        server.args(["--skip-networking", "--innodb-flush-log-at-trx-commit=0"]);
        server.arg(format!("--socket={}", folder.join("socket").display()));
        let mut shell = Command::new("sh");
        shell
            .args(["-c", UNTIL_THE_END, "sh"])
            .arg(&folder)
            .arg(server.get_program())
            .args(server.get_args());
        as_nobody(&mut shell);
        // What it says goes beside its data. It outlives the signal that ends the tests.
        let log = fs::File::create(folder.join("log")).unwrap();
        let shell =
            shell.current_dir("/").process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        let input = shell.spawn().unwrap().stdin.take().unwrap();
        Some((folder, input))
    });
    server.as_ref().map(|(folder, _)| folder.as_path())
}

/// Gives the databases of a test one in MariaDB. Its address.
pub(crate) fn add(databases: &Databases) -> Option<String> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let socket = server()?.join("socket").display().to_string();
    let name = format!("shop{}", NEXT.fetch_add(1, Ordering::Relaxed));
    let client = find("mariadb")?;
    let mut make = Command::new(&client);
    make.args(["--no-defaults", "-uroot", "-S", &socket, "-e", &format!("CREATE DATABASE {name}")]);
    cluster::wait_for("MariaDB to answer", || make.output().unwrap().status.success().then_some(()));
    let client = client.display();
    let script = format!("exec {client} --no-defaults -uroot -N -B -S {socket} {name}");
    fs::write(databases.path().join("mariadb"), script).unwrap();
    Some(format!("mysql://root@localhost/{name}?socket={socket}"))
}

const DATABASE: &str = "mariadb";

/// None without a server.
fn place(scripts: &[(&str, &str)]) -> Option<Place> {
    let place = Place::new(scripts);
    place.names().iter().any(|name| name == DATABASE).then_some(place)
}

fn start(place: &Place) -> Child {
    place.up(DATABASE).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn kill(mut runner: Child) {
    runner.kill().unwrap();
    runner.wait().unwrap();
}

/// Waits until a session of this database carries out such a statement.
fn wait_for_statement(place: &Place, like: &str) {
    let runs = format!(
        "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE() AND info LIKE '%{like}%' \
         AND id <> CONNECTION_ID();"
    );
    cluster::wait_for(like, || (place.ask(DATABASE, &runs) != "0").then_some(()));
}

/// Somebody who writes to a table and does not commit. Statements that change the table wait for him.
struct Writer(Child);

impl Writer {
    fn start(place: &Place) -> Self {
        let mut writer = Command::new("sh");
        writer.arg(place.databases.path().join(DATABASE)).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut writer = writer.spawn().unwrap();
        let hold = b"BEGIN; INSERT INTO notes VALUES ('held'); SELECT 'written', SLEEP(600);\n";
        writer.stdin.as_mut().unwrap().write_all(hold).unwrap();
        wait_for_statement(place, "written");
        Self(writer)
    }

    fn end(mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn each_statement_is_done_once_whenever_the_runner_is_killed() {
    let Some(place) = place(&[FIRST]) else { return };
    ok(&mut place.up(DATABASE));
    place.ask(DATABASE, "CREATE TABLE big (a int); INSERT INTO big SELECT seq FROM seq_1_to_200000;");
    for round in 0..rounds(6) {
        let script = format!(
            "SET @note = 'round {round}'; INSERT INTO notes VALUES (@note);
             ALTER TABLE big ADD COLUMN c{round} int, ALGORITHM = COPY;
             INSERT INTO notes VALUES (@note);
             CREATE TABLE t{round} AS SELECT * FROM big; RENAME TABLE t{round} TO u{round}; DROP TABLE u{round};
             INSERT INTO notes VALUES (@note);"
        );
        place.write(&format!("{:04}_round.sql", round + 2), &script);
        let first = start(&place);
        std::thread::sleep(std::time::Duration::from_millis(round * 311 % 1500));
        kill(first);
        ok(&mut place.up(DATABASE));
        let count = format!("SELECT count(*) FROM notes WHERE note = 'round {round}';");
        assert_eq!(place.ask(DATABASE, &count), "3", "round {round}");
    }
    place.end();
}

#[test]
fn a_frozen_runner_sends_no_other_statement_when_it_wakes_up() {
    let Some(place) = place(&[FIRST]) else { return };
    ok(&mut place.up(DATABASE));
    place.ask(DATABASE, "CREATE TABLE big (a int); INSERT INTO big SELECT seq FROM seq_1_to_1000000;");
    place.write(
        "0002_slow.sql",
        "INSERT INTO notes VALUES ('slow'); ALTER TABLE big ADD COLUMN b int, ALGORITHM = COPY;
         INSERT INTO notes VALUES ('slow'); CREATE TABLE last (a int); INSERT INTO notes VALUES ('slow');",
    );
    let frozen = start(&place);
    wait_for_statement(&place, "ALTER TABLE big");
    let signal = |signal| kill_process(Pid::from_child(&frozen), signal).unwrap();
    signal(Signal::STOP);
    let output = place.up(DATABASE).output().unwrap();
    let told = said(&output);
    assert!(output.status.success() && told.contains("0002_slow"), "{told}");
    signal(Signal::CONT);
    let output = frozen.wait_with_output().unwrap();
    assert!(!output.status.success(), "{}", said(&output));
    assert_eq!(place.ask(DATABASE, "SELECT count(*) FROM notes WHERE note = 'slow';"), "3");
    let why = ok(place.migrate("why", "").arg("0002_slow"));
    assert!(why.contains("done by the runner before: ALTER TABLE big"), "{why}");
    place.end();
}

#[test]
fn a_user_who_cannot_see_or_end_the_runner_before_says_which_connection_it_is() {
    let Some(place) =
        place(&[("0001_slow.sql", "INSERT INTO pause VALUES (SLEEP(IF(USER() LIKE 'root%', 600, 0)));")])
    else {
        return;
    };
    place.ask(
        DATABASE,
        "CREATE TABLE pause (seconds int); CREATE USER other@localhost; GRANT ALL ON * TO other@localhost;",
    );
    let frozen = start(&place);
    wait_for_statement(&place, "SLEEP(IF");
    kill_process(Pid::from_child(&frozen), Signal::STOP).unwrap();
    let mut other = place.up(&place.url(DATABASE).replace("root@", "other@"));
    let mut other = other.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let told = hear(&mut other, "KILL CONNECTION");
    let advice = told.split('`').nth(1).unwrap();
    place.ask(DATABASE, advice);
    assert!(other.wait().unwrap().success());
    assert_eq!(place.ask(DATABASE, "SELECT count(*) FROM pause;"), "1");
    kill(frozen);
    place.end();
}

#[test]
fn what_nobody_can_know_is_asked_and_not_repeated() {
    let Some(place) = place(&[FIRST]) else { return };
    ok(&mut place.up(DATABASE));
    place.write("0002_empty.sql", "TRUNCATE TABLE notes; INSERT INTO notes VALUES ('new');");
    let writer = Writer::start(&place);
    let first = start(&place);
    wait_for_statement(&place, "TRUNCATE TABLE notes");
    kill(first);
    writer.end();
    for _ in 0..2 {
        let asks = refused(&mut place.up(DATABASE), "TRUNCATE TABLE notes");
        assert!(asks.contains("migrate settle"), "{asks}");
    }
    ok(place.migrate("settle", DATABASE).args(["0002_empty", "--again"]));
    ok(&mut place.up(DATABASE));
    assert_eq!(place.ask(DATABASE, "SELECT note FROM notes;"), "new");
    place.end();
}

#[test]
fn what_was_not_done_of_a_script_can_be_mended() {
    let Some(place) = place(&[FIRST]) else { return };
    let told = |text: &str| {
        place.write("0002_two.sql", text);
        let output = place.up(DATABASE).output().unwrap();
        (output.status.code(), said(&output))
    };
    let (code, text) = told("CREATE TABLE two (a int); ALTER TABLE tow ADD COLUMN b int;");
    assert!(code == Some(1) && text.contains("tow"), "{text}");
    let (code, text) = told("CREATE TABLE two (a bigint); ALTER TABLE two ADD COLUMN b int;");
    assert!(code == Some(3) && text.contains("put that back"), "{text}");
    let (code, text) = told("CREATE TABLE two (a int); ALTER TABLE two ADD COLUMN b int;");
    assert!(code == Some(0), "{text}");
    // A statement that was refused half way is not begun again by itself.
    let (_, text) = {
        place.write("0003_drop.sql", "DROP TABLE two, nowhere;");
        let output = place.up(DATABASE).output().unwrap();
        (output.status.code(), said(&output))
    };
    assert!(text.contains("nowhere"), "{text}");
    refused(&mut place.up(DATABASE), "migrate settle");
    ok(place.migrate("settle", DATABASE).args(["0003_drop", "--done"]));
    assert_eq!(ok(&mut place.up(DATABASE)), "nothing to do\n");
    place.end();
}

#[test]
fn rows_that_no_rollback_brings_back_are_written_by_themselves() {
    let Some(place) = place(&[("0001_log.sql", "CREATE TABLE log (a int) ENGINE = MyISAM;")]) else { return };
    ok(&mut place.up(DATABASE));
    let rows = "INSERT INTO log VALUES (1); INSERT INTO log VALUES (2);";
    place.write("0002_rows.sql", rows);
    let refused = place.up(DATABASE).output().unwrap();
    assert!(
        refused.status.code() == Some(2) && said(&refused).contains("the table log"),
        "{}",
        said(&refused)
    );
    place.write("0002_rows.sql", &format!("-- sequor: no transaction\n{rows}"));
    ok(&mut place.up(DATABASE));
    assert_eq!(place.ask(DATABASE, "SELECT count(*) FROM log;"), "2");
    place.end();
}
