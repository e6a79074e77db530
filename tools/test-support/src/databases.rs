//! The locally installed SQL databases, for tests of fencing outside the cluster.
//!
//! If a database is not installed, a test uses the others, and is reported as skipped.

use std::{
    fs,
    io::Write as _,
    os::unix::{fs::chown, process::CommandExt as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::OnceLock,
};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;

use crate::{find_program, run_and_assert_success, wait_for};

/// PostgreSQL does not run as root, so root runs it as the user `nobody`.
pub const NOBODY: u32 = 65534;

/// SQLite and PostgreSQL, each with its own database.
#[derive(Debug)]
pub struct Databases {
    /// One shell script per database, which executes the SQL on its stdin.
    scripts_dir: TempDir,
    /// The data directory of the databases.
    data: TempDir,
    postgres: Option<Child>,
}

impl Databases {
    /// Starts the databases that are installed.
    pub fn start() -> Self {
        let [scripts_dir, data] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut databases = Self { scripts_dir, data, postgres: None };
        let data_dir = databases.data_dir().display().to_string();
        if let Some(sqlite) = find_program("sqlite3") {
            databases.add_database(
                "sqlite",
                &format!("{} -bail -cmd '.timeout 60000' '{data_dir}/sqlite'", sqlite.display()),
            );
        }

        if let Some(postgres) = find_program("postgres") {
            databases.postgres = Some(start_postgres(&postgres, databases.data.path()));
            let psql = postgres.with_file_name("psql");
            let flags = "-XqAt -v ON_ERROR_STOP=1 -U postgres -p 5432";
            databases.add_database("postgres", &format!("{} {flags} -h '{data_dir}'", psql.display()));
            wait_for("PostgreSQL to respond", || databases.try_execute_in("postgres", "SELECT 1;").ok());
        }
        databases
    }

    fn add_database(&self, name: &str, command: &str) {
        fs::write(self.scripts_dir().join(name), format!("exec {command}")).unwrap();
    }

    /// Returns the data directory, which has the file `sqlite` and the socket of PostgreSQL.
    pub fn data_dir(&self) -> &Path {
        self.data.path()
    }

    /// Returns the directory with one script per database.
    pub fn scripts_dir(&self) -> &Path {
        self.scripts_dir.path()
    }

    /// Returns the names of the available databases.
    pub fn names(&self) -> Vec<String> {
        let files = fs::read_dir(self.scripts_dir()).unwrap();
        files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
    }

    /// Executes `sql` in every database, and returns their outputs.
    pub fn execute_in_all(&self, sql: &str) -> Vec<String> {
        self.names().iter().map(|name| self.try_execute_in(name, sql).unwrap()).collect()
    }

    /// Executes `sql` in one database. Returns its stdout, or its stderr on failure.
    pub fn try_execute_in(&self, name: &str, sql: &str) -> Result<String, String> {
        let mut command = Command::new("sh");
        command
            .arg(self.scripts_dir().join(name))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();

        // The client does not read its input if the server is not ready.
        let _unread = child.stdin.take().unwrap().write_all(sql.as_bytes());
        let output = child.wait_with_output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }
}

impl Drop for Databases {
    fn drop(&mut self) {
        if let Some(mut postgres) = self.postgres.take() {
            // SIGQUIT shuts the server and its child processes down immediately.
            let _gone = kill_process(Pid::from_child(&postgres), Signal::QUIT);
            let _ = postgres.wait();
        }
    }
}

/// Returns a command that runs `program` in `dir`, as the user of the database servers.
pub fn server_command(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(dir).env_remove("PGPORT").stdin(Stdio::null());
    if geteuid().is_root() {
        chown(dir, Some(NOBODY), Some(NOBODY)).unwrap();
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

/// Creates the PostgreSQL data directory `dir/data`. Only the first call runs `initdb`, which takes a second of CPU
/// time. Later calls unpack a copy, which has the same system identifier.
fn create_postgres_data_dir(initdb: &Path, dir: &Path) {
    static ARCHIVE: OnceLock<Vec<u8>> = OnceLock::new();
    let tar = || server_command(Path::new("tar"), dir);
    let create_archive = || {
        let flags =
            ["-D", "data", "-U", "postgres", "--auth=trust", "--no-sync", "--no-locale", "-E", "UTF8"];
        run_and_assert_success(server_command(initdb, dir).args(flags));
        tar().args(["-cf", "-", "data"]).output().unwrap().stdout
    };
    let archive = ARCHIVE.get_or_init(create_archive);

    let mut unpacking = tar().args(["-xf", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    unpacking.stdin.take().unwrap().write_all(archive).unwrap();
    assert!(unpacking.wait().unwrap().success());
}

/// Starts a server that listens on a Unix socket in `dir`, and on no port.
fn start_postgres(program: &Path, dir: &Path) -> Child {
    create_postgres_data_dir(&program.with_file_name("initdb"), dir);

    // The server's log is stored next to its data.
    let log = fs::File::create(dir.join("postgres.log")).unwrap();
    let mut server = server_command(program, dir);
    server
        .args(["-D", "data", "-c", "listen_addresses=", "-c", "fsync=off", "-k"])
        .arg(dir)
        .stderr(log)
        .spawn()
        .unwrap()
}
