//! PostgreSQL, by the simple protocol: text there and back, nothing prepared, so that a pooler may stand between.

use std::{collections::BTreeSet, env, time::Duration};

use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_postgres::{
    Client, NoTls, SimpleQueryMessage,
    config::Host,
    error::{ErrorPosition, Severity, SqlState},
};
use tokio_postgres_rustls::MakeRustlsConnect;
use xxhash_rust::xxh3::xxh3_64;

use sequor_postgres::{libpq::Options, quoted};
use super::statement::{Answer, DatabaseError, Mark};
use crate::sql::TABLE;
use sequor_cli_common::program::print_progress;

/// Longest wait until a connection that was ended is gone.
const END_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two looks at the connections of others.
const LOOK: Duration = Duration::from_millis(200);

/// After so long without an answer the server's machine is asked whether it is there, and then given up.
const SILENCE: Duration = Duration::from_secs(30);

/// A connection.
pub(crate) struct Postgres {
    client: Client,
    /// It ends with the connection, and has the server's reason. None when that is told.
    driver: Option<JoinHandle<Result<(), tokio_postgres::Error>>>,
    mark: Mark,
    /// The address names the schema.
    pub(crate) has_schema: bool,
}

impl std::fmt::Debug for Postgres {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Postgres")
    }
}

impl Postgres {
    pub(super) async fn connect(url: &str, shown: &str, mark: &Mark) -> Result<Self, DatabaseError> {
        let Options { mut config, tls, schema, .. } =
            Options::read(url).map_err(|why| DatabaseError::connect(shown, why))?;
        if config.get_password().is_none()
            && let Ok(password) = env::var("PGPASSWORD")
        {
            config.password(password);
        }
        config
            // Every user can read this of every connection.
            .application_name(mark.text(false))
            .connect_timeout(Duration::from_secs(10))
            .keepalives_idle(SILENCE)
            .keepalives_interval(SILENCE / 3)
            .keepalives_retries(3)
            .tcp_user_timeout(2 * SILENCE);
        // A connection ends with its client, and what went wrong is told to who asks next.
        let is_local = config.get_hosts().iter().all(|host| !matches!(host, Host::Tcp(_)));
        let (client, driver) = if is_local {
            // No server encrypts what does not leave the machine.
            let (client, driver) =
                config.connect(NoTls).await.map_err(|error| DatabaseError::connect(shown, error))?;
            (client, tokio::spawn(driver))
        } else {
            let tls =
                MakeRustlsConnect::new(tls.config().map_err(|error| DatabaseError::connect(shown, error))?);
            let (client, driver) =
                config.connect(tls).await.map_err(|error| DatabaseError::connect(shown, error))?;
            (client, tokio::spawn(driver))
        };
        let mut postgres =
            Self { client, driver: Some(driver), mark: mark.clone(), has_schema: schema.is_some() };
        postgres.run("SET standard_conforming_strings = on; SET client_min_messages = warning").await?;
        Ok(postgres)
    }

    pub(super) async fn run(&mut self, sql: &str) -> Result<Answer, DatabaseError> {
        self.run_marked(&format!("{} {sql}", self.mark.comment(false))).await
    }

    pub(super) async fn run_alone(&mut self, sql: &str) -> Result<(), DatabaseError> {
        self.run_marked(&format!("{} {sql}", self.mark.comment(true))).await.map(drop)
    }

    async fn run_marked(&mut self, sql: &str) -> Result<Answer, DatabaseError> {
        let mut answer = Answer::default();
        let messages = match self.client.simple_query(sql).await {
            Err(closed) if closed.is_closed() => return Err(self.closed(closed).await),
            answered => answered.map_err(|error| refused(error, sql))?,
        };
        for message in messages {
            match message {
                SimpleQueryMessage::Row(row) => {
                    let row = (0..row.len()).map(|at| row.get(at).map(str::to_owned));
                    answer.rows.push(row.collect());
                }
                SimpleQueryMessage::CommandComplete(changed) => answer.changed = changed,
                _ => {}
            }
        }
        Ok(answer)
    }

    /// The connection is closed: with the server's reason, if it has given one.
    async fn closed(&mut self, error: tokio_postgres::Error) -> DatabaseError {
        let Some(driver) = self.driver.take() else { return DatabaseError::Broken(error.into()) };
        match timeout(LOOK, driver).await {
            Ok(Ok(Err(reason))) => DatabaseError::Broken(reason.into()),
            _ => DatabaseError::Broken(error.into()),
        }
    }

    /// A client that is killed does not end its statement: PostgreSQL goes on, and commits it if it stands alone.
    pub(super) async fn end_older(&mut self, is_heir: bool) -> Result<(), DatabaseError> {
        let (mut begun, mut told) = (Instant::now(), BTreeSet::new());
        let mut tell = |news: String| {
            if told.insert(news.clone()) {
                print_progress(&news);
            }
        };
        loop {
            let mut left = None;
            for Older { pid, user, doing } in self.older(is_heir).await? {
                let connection = format!("the connection {pid} of the runner before, of the user {user}");
                let ask = format!("`SELECT pg_terminate_backend({pid})`");
                let news = match &doing {
                    Doing::Alone(sql) => {
                        // That may take hours.
                        begun = Instant::now();
                        Some(match sql {
                            Some(sql) => format!("waits for what the runner before has begun: {sql}"),
                            None => {
                                format!("waits for {connection}: it works, and this user cannot see on what")
                            }
                        })
                    }
                    _ if self.end(&pid).await? => None,
                    Doing::Other => Some(format!(
                        "waits for {connection}: this user needs the role pg_signal_backend to end it. Have somebody \
                         end it: {ask}"
                    )),
                    Doing::Nothing => {
                        tell(format!(
                            "goes on beside {connection}: it is idle, and this user may not end it"
                        ));
                        continue;
                    }
                };
                news.into_iter().for_each(&mut tell);
                left = Some(format!("{connection} does not end. Have somebody end it: {ask}"));
            }
            let Some(left) = left else { return Ok(()) };
            if begun.elapsed() > END_TIMEOUT {
                return Err(DatabaseError::Refused(left));
            }
            sleep(LOOK).await;
        }
    }

    /// The connections of runners before. PostgreSQL shows a statement only to a role that has the rights of its user:
    /// so the user asks, and not the role under which he works. Of other users it shows the name and the locks.
    async fn older(&mut self, is_heir: bool) -> Result<Vec<Older>, DatabaseError> {
        let locks = "SELECT FROM pg_locks l LEFT JOIN pg_class c ON c.oid = l.relation WHERE l.pid = a.pid";
        let others = format!(
            "SET LOCAL ROLE NONE; SELECT pid, usename, application_name, state, left(query, 400), \
             EXISTS ({locks} AND l.locktype <> 'virtualxid'), \
             EXISTS ({locks} AND c.relname = '{TABLE}' AND l.mode = 'RowExclusiveLock') FROM pg_stat_activity a \
             WHERE datname = current_database() AND pid <> pg_backend_pid() \
             AND (query LIKE '/* sequor-%' OR application_name LIKE 'sequor-%')"
        );
        let rows = self.run(&others).await?.rows;
        let older = |row: Vec<Option<String>>| {
            let row = <[Option<String>; 7]>::try_from(row).ok()?.map(Option::unwrap_or_default);
            let [pid, user, name, state, query, has_locks, writes_notes] = row;
            let doing = if state.is_empty() || state == "disabled" {
                self.mark.comes_after(&name, is_heir)?;
                match (&*has_locks, &*writes_notes) {
                    // Each transaction of a runner begins with that.
                    (_, "t") => Doing::Other,
                    ("t", _) => Doing::Alone(None),
                    _ => Doing::Nothing,
                }
            } else {
                let (mark, sql) = query.strip_prefix("/* ")?.split_once(" */ ")?;
                match (&*state, self.mark.comes_after(mark, is_heir)?) {
                    ("active", true) => Doing::Alone(Some(sql.to_owned())),
                    ("idle", _) => Doing::Nothing,
                    _ => Doing::Other,
                }
            };
            Some(Older { pid, user, doing })
        };
        Ok(rows.into_iter().filter_map(older).collect())
    }

    /// Ends another connection, with the rights of the user or of his role. False if neither may.
    async fn end(&mut self, pid: &str) -> Result<bool, DatabaseError> {
        for who in ["SET LOCAL ROLE NONE;", ""] {
            match self.run(&format!("{who} SELECT pg_terminate_backend({pid})")).await {
                Err(DatabaseError::Refused(_)) => {}
                ended => return ended.map(|_| true),
            }
        }
        Ok(false)
    }

    /// Which connections write to a table, as a sentence for people.
    pub(super) async fn writers(&mut self, table: &str) -> Result<String, DatabaseError> {
        let writers = format!(
            "SELECT DISTINCT concat(l.pid, ' of the user ', a.usename) FROM pg_locks l JOIN pg_stat_activity a \
             USING (pid) WHERE l.relation = to_regclass({}) AND a.datname = current_database() AND l.granted \
             AND l.mode <> 'AccessShareLock'",
            quoted(table)
        );
        let writers: Vec<_> = self.run(&writers).await?.rows.into_iter().flatten().flatten().collect();
        Ok(match writers.is_empty() {
            true => format!("A transaction that is open has written to {table}"),
            false => format!(
                "These connections write to {table}, and `pg_terminate_backend` ends them: {}",
                writers.join(", ")
            ),
        })
    }
}

/// The connection of a runner before.
struct Older {
    pid: String,
    user: String,
    doing: Doing,
}

/// What a connection does.
enum Doing {
    /// It carries out a statement that has to end by itself; none if this user cannot see which.
    Alone(Option<String>),
    /// Something that is undone when the connection ends.
    Other,
    Nothing,
}

impl Mark {
    /// A comment for the beginning of a statement.
    fn comment(&self, stands_alone: bool) -> String {
        format!("/* {} */", self.text(stands_alone))
    }

    fn text(&self, stands_alone: bool) -> String {
        // The database cuts and changes names. A number of it does as well.
        let [name, cluster] = [&self.name, &self.cluster].map(|text| xxh3_64(text.as_bytes()));
        let alone = if stands_alone { "-alone" } else { "" };
        format!("sequor-{name:016x}-{cluster:016x}-{}{alone}", self.token)
    }

    /// Whether a mark is that of an earlier runner of the same migrations, and then whether its statement stands alone.
    fn comes_after(&self, other: &str, is_heir: bool) -> Option<bool> {
        let (other, stands_alone) = match other.strip_suffix("-alone") {
            Some(other) => (other, true),
            None => (other, false),
        };
        let own = self.text(false);
        let ((same, _), (whose, token)) = (own.rsplit_once('-')?, other.rsplit_once('-')?);
        let token: u64 = token.parse().ok()?;
        let is_earlier = match whose == same {
            true => token < self.token,
            false => is_heir && whose.rsplit_once('-')?.0 == same.rsplit_once('-')?.0,
        };
        (0 < token && is_earlier).then_some(stands_alone)
    }
}

fn refused(error: tokio_postgres::Error, sql: &str) -> DatabaseError {
    let Some(said) = error.as_db_error() else { return DatabaseError::Broken(error.into()) };
    let detail = [said.detail(), said.hint()].into_iter().flatten();
    let text = detail.fold(said.message().to_owned(), |text, more| format!("{text}. {more}"));
    match said.code() {
        &SqlState::LOCK_NOT_AVAILABLE => DatabaseError::Locked(text),
        // The server has ended this connection: because the next runner wants it, or because it was idle.
        _ if said.parsed_severity() == Some(Severity::Fatal) => DatabaseError::Broken(error.into()),
        &SqlState::CRASH_SHUTDOWN => DatabaseError::Broken(error.into()),
        code => {
            let place = match said.position() {
                Some(ErrorPosition::Original(at)) => line_at(sql, *at as usize),
                _ => None,
            };
            let place = place.map(|line| format!(", in the line: {line}")).unwrap_or_default();
            DatabaseError::Refused(format!("{text} ({}){place}{}", code.code(), advice(code.code())))
        }
    }
}

/// What helps if PostgreSQL refuses something because it is in a transaction: a `COMMIT` in a procedure, a value of an
/// enum that the same script has added, or a command that stands alone. Or because it takes too long.
fn advice(code: &str) -> &'static str {
    match code {
        "2D000" | "55P04" | "25001" => {
            ". Write `-- sequor: no transaction` into the script, and each statement is followed by itself"
        }
        "57014" => {
            ". If a statement_timeout has ended it, add `?options=-c%20statement_timeout%3D0` to the address of the \
             database"
        }
        _ => "",
    }
}

/// The line with this character, counted from 1, without the mark of the runner.
fn line_at(sql: &str, character: usize) -> Option<&str> {
    let at = sql.char_indices().nth(character.checked_sub(1)?)?.0;
    let line = sql[..at].rfind('\n').map_or(0, |end| end + 1);
    let line = sql[line..].lines().next()?;
    let line =
        line.strip_prefix("/* sequor-").and_then(|rest| Some(rest.split_once("*/")?.1)).unwrap_or(line);
    Some(line.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_its_line() {
        assert_eq!(line_at("/* sequor-1-2 */ SELEC 1;\nSELECT 2", 18), Some("SELEC 1;"));
        assert_eq!(line_at("/* sequor-1-2 */ SELECT 'ä';\n  SELEC 2", 33), Some("SELEC 2"));
        assert_eq!(line_at("SELECT 1", 90), None);
    }

    #[test]
    fn a_runner_knows_those_before_it_and_nobody_else() {
        let mark = |name: &str, token| Mark { name: name.into(), token, ..Mark::default() };
        let own = mark("shop", 7);
        assert_eq!(own.comes_after(&mark("shop", 5).text(true), false), Some(true));
        assert_eq!(own.comes_after(&mark("shop", 5).text(false), false), Some(false));
        for other in [mark("shop", 7), mark("shop", 8), mark("shop", 0), mark("shop-admin", 5)] {
            assert_eq!(own.comes_after(&other.text(false), false), None, "{other:?}");
        }
        let other = Mark { cluster: "another".into(), ..mark("shop", 9) };
        assert_eq!(own.comes_after(&other.text(true), false), None, "it may work in another schema");
        assert_eq!(own.comes_after(&other.text(true), true), Some(true));
    }
}
