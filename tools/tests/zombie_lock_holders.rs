//! Lock holders are frozen for longer than their TTLs. Their successors acquire the locks and write. The zombies then
//! wake up and keep writing: to keys, and to a SQLite and a PostgreSQL table. All of their writes must be rejected.

use std::{
    io::{BufRead as _, BufReader, Lines, Read as _, Write as _},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Stdio},
    sync::Mutex,
    thread,
};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use sequor_test_support::databases::Databases;

use crate::{
    cluster::{Cluster, env_number_or},
    locks,
};

/// Number of holders after the first one of each lock. All holders but the last become zombies.
const SUCCESSORS: usize = 5;
/// Number of locks that are exercised concurrently. CPU-starved processes would lose their leases before they are
/// frozen.
const CONCURRENCY: usize = 4;

/// The documentation with the SQL that fences a table: one setup statement, and then a transaction.
const RECIPE: &str = include_str!("../../docs/locks.md");

/// The holder's script. For each input line, it writes once to every target and prints the result.
const HOLDER: &str = r#"
    sequor=$0 name=$1 databases=$2
    attempt() { if said=$("$@" 2>&1); then echo written; else echo $said; fi; }
    echo $$
    while read -r who; do
        attempt "$sequor" kv put "work/$name" "$who"
        for database in "$databases"/*; do
            [ -e "$database" ] && attempt sh "$database" <<SQL
TRANSACTION
SQL
        done
    done"#;

/// A `sequor lock` and its command, in their own process group.
#[derive(Debug)]
struct Holder {
    lock_process: Child,
    command: Pid,
    input: Option<ChildStdin>,
    output: Lines<BufReader<ChildStdout>>,
}

impl Holder {
    /// Starts a holder, and waits until it has the lock.
    fn start(cluster: &Cluster, name: &str, script: &str, databases: &Path) -> Self {
        let fence = format!("work/{name}");
        let lock_process = ["lock", name, "--ttl", "2s", "--fence", &fence, "--", "sh", "-c", script];
        let mut command = cluster.command(&lock_process);
        command.args([env!("CARGO_BIN_EXE_sequor"), name]).arg(databases).process_group(0);

        let mut lock_process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(lock_process.stdout.take().unwrap()).lines();
        let command = output.next().and_then(|pid| Pid::from_raw(pid.ok()?.parse().ok()?));
        Self {
            command: command.expect("the command has started"),
            input: lock_process.stdin.take(),
            lock_process,
            output,
        }
    }

    fn freeze(&self) {
        locks::freeze(&self.lock_process);
        kill_process_group(Pid::from_child(&self.lock_process), Signal::STOP).unwrap();
    }

    /// Resumes only the command, which is unaware that the lock is lost. `sequor lock` stays frozen, because it would
    /// terminate the command.
    fn unfreeze_command(&self) {
        kill_process(self.command, Signal::CONT).unwrap();
    }

    fn unfreeze(&self) {
        locks::unfreeze(&self.lock_process);
        kill_process_group(Pid::from_child(&self.lock_process), Signal::CONT).unwrap();
    }

    /// Makes the holder write to all `targets` targets. Returns the result for each.
    fn write(&mut self, writer: &str, targets: usize) -> Vec<String> {
        writeln!(self.input.as_ref().unwrap(), "{writer}").unwrap();
        self.output.by_ref().take(targets).map(Result::unwrap).collect()
    }

    /// Waits for the holder to exit. Returns its exit code and stderr.
    fn wait(&mut self) -> (Option<i32>, String) {
        drop(self.input.take());
        let mut last = String::new();
        self.lock_process.stderr.take().unwrap().read_to_string(&mut last).unwrap();
        (self.lock_process.wait().unwrap().code(), last)
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // The holder's command exits with it.
        let _ended = self.lock_process.kill();
        let _ = self.lock_process.wait();
    }
}

/// Applies `work` to every item, on `CONCURRENCY` threads.
fn map_concurrently<T: Send, R: Send>(
    all: impl IntoIterator<Item = T, IntoIter: Send>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let all = Mutex::new(all.into_iter());
    let done = Mutex::new(Vec::new());
    let next = || all.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..CONCURRENCY {
            scope.spawn(|| {
                while let Some(one) = next() {
                    let result = work(one);
                    done.lock().unwrap().push(result);
                }
            });
        }
    });
    done.into_inner().unwrap()
}

#[test]
fn no_write_of_a_frozen_holder_is_accepted() {
    let lock_count = env_number_or("SEQUOR_TEST_ROUNDS", 3) as usize;
    let cluster = Cluster::start_single();
    let databases = Databases::start();
    let (_, recipe) = RECIPE.split_once("```sql\n").unwrap();
    let (table, transaction) = recipe.split_once("```").unwrap().0.split_once("\n\n").unwrap();
    databases.execute_in_all(table);
    databases.execute_in_all("CREATE TABLE work (name TEXT, who TEXT);");
    let own = [
        ("42", "$SEQUOR_FENCING_TOKEN"),
        ("orders", "$name"),
        ("-- what you write", "INSERT INTO work VALUES ('$name', '$who');"),
    ];
    let transaction = own.iter().fold(transaction.to_owned(), |sql, (theirs, own)| {
        assert!(sql.contains(theirs), "{sql}");
        sql.replace(theirs, own)
    });
    let script = HOLDER.replace("TRANSACTION", &transaction);
    let targets = 1 + databases.names().len();
    let start = |name: &str| Holder::start(&cluster, name, &script, databases.scripts_dir());

    let mut locks: Vec<_> = (0..lock_count).map(|lock| (format!("{lock:02}"), None)).collect();
    for holder in 0..=SUCCESSORS {
        locks = map_concurrently(locks, |(name, last): (String, Option<Holder>)| {
            let mut next = start(&name);
            assert_eq!(next.write(&format!("holder {holder}"), targets), vec!["written"; targets]);
            if let Some(mut zombie) = last {
                zombie.unfreeze_command();
                let responses = zombie.write("zombie", targets);
                let (keys, tables) = responses.split_first().unwrap();
                assert!(keys.contains("a fence protects"), "{keys}");
                let is_rejected =
                    |response: &String| response.contains("fence") && response.contains("constraint");
                assert!(responses.len() == targets && tables.iter().all(is_rejected), "{tables:?}");
                zombie.unfreeze();
                let (code, output) = zombie.wait();
                assert!(code == Some(3) && output.contains("the lock was lost"), "{code:?} {output}");
            }

            next.freeze();
            (name, Some(next))
        });
    }

    let ok = |args: &[&str]| String::from_utf8(cluster.run_ok(args)).unwrap();
    let keys = ok(&["kv", "range", "--prefix", "work/", "-o", "json"]);
    assert_eq!(keys.matches(&format!("holder {SUCCESSORS}")).count(), lock_count, "{keys}");
    for rows in databases.execute_in_all("SELECT who, count(*) FROM work GROUP BY who ORDER BY who;") {
        let expected: String =
            (0..=SUCCESSORS).map(|holder| format!("holder {holder}|{lock_count}\n")).collect();
        assert_eq!(rows, expected);
    }
    let json = ok(&["lock", "01", "--show", "-o", "json"]);
    assert_eq!(json.matches(r#""rejected":{"scope":"keys:work/01""#).count(), SUCCESSORS, "{json}");
}
