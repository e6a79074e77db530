//! The PostgreSQL driver. Uses only the simple query protocol, without prepared statements, so that it works behind a
//! pooler.

use std::{collections::BTreeSet, env, future::poll_fn, time::Duration};

use sequor_cli_common::process_lifecycle::print_progress;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_postgres::{
    AsyncMessage, Client, Config, Connection, NoTls, SimpleQueryMessage,
    config::Host,
    error::{DbError, ErrorPosition, Severity, SqlState},
};
use tokio_postgres_rustls::MakeRustlsConnect;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    libpq_options::PgConnectOptions,
    postgres_session::Session,
    shared_driver_types::{DatabaseError, QueryResult, RunnerTag, print_server_warning, quote_literal},
};
use crate::sql_splitter::HISTORY_TABLE;

/// How long to wait for a terminated backend to exit.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval for polling the sessions of other runners.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The idle time before the first TCP keepalive probe. The probe interval and the TCP user timeout derive from it.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// The comment that follows the tag of a runner behind a pooler.
const POOLED_MARKER: &str = "/* pooled */\n";

/// A connection to PostgreSQL.
pub(crate) struct PostgresConnection {
    /// `None` after closing.
    client: Option<Client>,
    pub(crate) session: Session,
    /// The task that drives the connection. Its result holds the reason for a disconnect. `None` once that reason was
    /// reported.
    connection_task: Option<JoinHandle<Result<(), tokio_postgres::Error>>>,
    tag: RunnerTag,
    /// Whether the URL specifies the schema.
    pub(crate) url_sets_schema: bool,
}

impl std::fmt::Debug for PostgresConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Postgres")
    }
}

impl PostgresConnection {
    pub(super) async fn connect(
        url: &str,
        display_name: &str,
        tag: &RunnerTag,
    ) -> Result<Self, DatabaseError> {
        let options = PgConnectOptions::parse(url)
            .map_err(|reason| DatabaseError::connect_failed(display_name, reason))?;
        let opened = Self::open(options.config.clone(), &options, display_name, tag).await;
        let rejects_options =
            options.config.get_options().is_some() && opened.as_ref().is_err_and(is_unsupported_startup);
        let mut postgres = if rejects_options {
            Self::open(options.pooler_config.clone(), &options, display_name, tag).await?
        } else {
            opened?
        };

        // A session has the runner's name as its default only if the runner's own startup message created it.
        let name =
            postgres.run_message("SELECT reset_val FROM pg_settings WHERE name = 'application_name'").await?;
        postgres.session.is_pooled = rejects_options || name.rows != [[Some(tag.to_text(false))]];
        postgres.init_session(options.settings()).await?;
        Ok(postgres)
    }

    async fn open(
        mut config: Config,
        options: &PgConnectOptions,
        display_name: &str,
        tag: &RunnerTag,
    ) -> Result<Self, DatabaseError> {
        if config.get_password().is_none()
            && let Ok(password) = env::var("PGPASSWORD")
        {
            config.password(password);
        }

        config
            // The application name is visible to all users, unlike the query text.
            .application_name(tag.to_text(false))
            .connect_timeout(Duration::from_secs(10))
            .keepalives_idle(TCP_KEEPALIVE)
            .keepalives_interval(TCP_KEEPALIVE / 3)
            .keepalives_retries(3)
            .tcp_user_timeout(2 * TCP_KEEPALIVE);

        // Spawn the task that drives the connection. It ends when the client is dropped, and the next query reports any
        // connection error.
        let is_local = config.get_hosts().iter().all(|host| !matches!(host, Host::Tcp(_)));
        let (client, driver) = if is_local {
            // PostgreSQL does not use TLS on Unix sockets.
            let (client, driver) = config
                .connect(NoTls)
                .await
                .map_err(|error| DatabaseError::connect_failed(display_name, error))?;
            (client, tokio::spawn(drive_connection(driver, display_name.to_owned())))
        } else {
            let tls = MakeRustlsConnect::new(
                options
                    .tls
                    .build_client_config()
                    .map_err(|error| DatabaseError::connect_failed(display_name, error))?,
            );
            let (client, driver) = config
                .connect(tls)
                .await
                .map_err(|error| DatabaseError::connect_failed(display_name, error))?;
            (client, tokio::spawn(drive_connection(driver, display_name.to_owned())))
        };
        Ok(Self {
            client: Some(client),
            session: Session::default(),
            connection_task: Some(driver),
            tag: tag.clone(),
            url_sets_schema: options.search_path.is_some(),
        })
    }

    pub(super) async fn close(&mut self) {
        self.client = None;
        if let Some(driver) = self.connection_task.take() {
            let _ignored = timeout(POLL_INTERVAL, driver).await;
        }
    }

    /// Sends `sql` as one message, with the runner's tag.
    pub(super) async fn send(
        &mut self,
        sql: &str,
        is_standalone: bool,
    ) -> Result<QueryResult, DatabaseError> {
        let marker = if self.session.is_pooled { POOLED_MARKER } else { "" };
        self.run_message(&format!("{} {marker}{sql}", self.tag.to_sql_comment(is_standalone))).await
    }

    async fn run_message(&mut self, sql: &str) -> Result<QueryResult, DatabaseError> {
        let client =
            self.client.as_ref().ok_or_else(|| DatabaseError::ConnectionLost("it is closed".into()))?;
        let mut response = QueryResult::default();
        let messages = match client.simple_query(sql).await {
            Err(closed) if closed.is_closed() => return Err(self.connection_lost_error(closed).await),
            result => result.map_err(|error| convert_error(error, sql))?,
        };

        for message in messages {
            match message {
                SimpleQueryMessage::Row(row) => {
                    let row = (0..row.len()).map(|at| row.get(at).map(str::to_owned));
                    response.rows.push(row.collect());
                }
                SimpleQueryMessage::CommandComplete(changed) => response.rows_affected = changed,
                _ => {}
            }
        }
        Ok(response)
    }

    /// Returns the error for a closed connection, with the server's reason if it sent one.
    async fn connection_lost_error(&mut self, error: tokio_postgres::Error) -> DatabaseError {
        let Some(driver) = self.connection_task.take() else {
            return DatabaseError::ConnectionLost(error.into());
        };
        match timeout(POLL_INTERVAL, driver).await {
            Ok(Ok(Err(reason))) => DatabaseError::ConnectionLost(reason.into()),
            _ => DatabaseError::ConnectionLost(error.into()),
        }
    }

    /// Terminates the sessions of previous runners, and waits for their standalone statements. Killing a client does
    /// not stop its statement: PostgreSQL continues, and commits it if it runs outside a transaction.
    pub(super) async fn terminate_stale_sessions(
        &mut self,
        includes_other_clusters: bool,
    ) -> Result<(), DatabaseError> {
        let mut started = Instant::now();
        let mut reported = BTreeSet::new();
        let mut report_once = |message: String| {
            if reported.insert(message.clone()) {
                print_progress(&message);
            }
        };

        loop {
            let mut timeout_message = None;
            for StaleSession { pid, user, activity } in
                self.list_stale_sessions(includes_other_clusters).await?
            {
                let connection = format!("connection {pid} of the previous runner (user {user})");
                let hint = format!("`SELECT pg_terminate_backend({pid})`");
                let message = match &activity {
                    SessionActivity::Standalone(sql) => {
                        // A standalone statement may take hours, so restart the timeout while it runs.
                        started = Instant::now();
                        Some(match sql {
                            Some(sql) => {
                                format!("waiting for a statement that the previous runner started: {sql}")
                            }
                            None => {
                                format!(
                                    "waiting for {connection}: it is active, and this user cannot see its statement"
                                )
                            }
                        })
                    }
                    _ if self.terminate_backend(&pid).await? => None,
                    SessionActivity::Other => Some(format!(
                        "waiting for {connection}: this user needs the role pg_signal_backend to terminate it. An \
                         administrator can run {hint}"
                    )),
                    SessionActivity::Idle => {
                        report_once(format!(
                            "ignoring {connection}: it is idle, and this user may not terminate it"
                        ));
                        continue;
                    }
                };
                message.into_iter().for_each(&mut report_once);
                timeout_message = Some(format!(
                    "{connection} is still open. An administrator can terminate it with {hint}"
                ));
            }

            let Some(timeout_message) = timeout_message else { return Ok(()) };
            if started.elapsed() > TERMINATE_TIMEOUT {
                return Err(DatabaseError::Rejected(timeout_message));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lists the sessions of previous runners. PostgreSQL shows a statement only to roles with the privileges of its
    /// user, so the query runs as the login user, not as the current role. For other users' sessions, only the
    /// application name and the locks are visible.
    async fn list_stale_sessions(
        &mut self,
        includes_other_clusters: bool,
    ) -> Result<Vec<StaleSession>, DatabaseError> {
        let locks = "SELECT FROM pg_locks l LEFT JOIN pg_class c ON c.oid = l.relation WHERE l.pid = a.pid";
        let others = format!(
            "SET LOCAL ROLE NONE; SELECT pid, usename, application_name, state, left(query, 400), \
             EXISTS ({locks} AND l.locktype <> 'virtualxid'), \
             EXISTS ({locks} AND c.relname = '{HISTORY_TABLE}' AND l.mode = 'RowExclusiveLock') FROM \
             pg_stat_activity a WHERE datname = current_database() AND pid <> pg_backend_pid() \
             AND (query LIKE '/* sequor-%' OR application_name LIKE 'sequor-%')"
        );
        let rows = self.run(&others).await?.rows;

        let parse_session = |row: Vec<Option<String>>| {
            let row = <[Option<String>; 7]>::try_from(row).ok()?.map(Option::unwrap_or_default);
            let [pid, user, name, state, query, has_locks, writes_history] = row;
            let activity = if state.is_empty() || state == "disabled" {
                self.tag.predecessor_is_standalone(&name, includes_other_clusters)?;
                match (&*has_locks, &*writes_history) {
                    // Every runner transaction starts by writing to the history table.
                    (_, "t") => SessionActivity::Other,
                    ("t", _) => SessionActivity::Standalone(None),
                    _ => SessionActivity::Idle,
                }
            } else {
                let (tag, sql) = query.strip_prefix("/* ")?.split_once(" */ ")?;
                match (&*state, self.tag.predecessor_is_standalone(tag, includes_other_clusters)?) {
                    ("active", true) => {
                        SessionActivity::Standalone(Some(sql.trim_start_matches(POOLED_MARKER).to_owned()))
                    }
                    // The session is back in the pool, where another client may get it at any time.
                    ("idle", _) if sql.starts_with(POOLED_MARKER) => return None,
                    ("idle", _) => SessionActivity::Idle,
                    _ => SessionActivity::Other,
                }
            };
            Some(StaleSession { pid, user, activity })
        };
        Ok(rows.into_iter().filter_map(parse_session).collect())
    }

    /// Terminates another backend, trying first as the login user and then as the current role. Returns `false` if
    /// neither has the privilege.
    async fn terminate_backend(&mut self, pid: &str) -> Result<bool, DatabaseError> {
        for role_prefix in ["SET LOCAL ROLE NONE;", ""] {
            match self.run(&format!("{role_prefix} SELECT pg_terminate_backend({pid})")).await {
                Err(DatabaseError::Rejected(_)) => {}
                ended => return ended.map(|_| true),
            }
        }
        Ok(false)
    }

    /// Describes the connections that are writing to `table`, for an error message.
    pub(super) async fn describe_blocking_sessions(&mut self, table: &str) -> Result<String, DatabaseError> {
        let writers = format!(
            "SELECT DISTINCT concat(l.pid, ' of the user ', a.usename) FROM pg_locks l JOIN pg_stat_activity a \
             USING (pid) WHERE l.relation = to_regclass({}) AND a.datname = current_database() AND l.granted \
             AND l.mode <> 'AccessShareLock'",
            quote_literal(table)
        );
        let writers: Vec<_> = self.run(&writers).await?.rows.into_iter().flatten().flatten().collect();
        Ok(if writers.is_empty() {
            format!("An open transaction has written to {table}")
        } else {
            format!(
                "These connections are writing to {table}, and can be terminated with `pg_terminate_backend`: {}",
                writers.join(", ")
            )
        })
    }
}

/// Returns whether a connection failed in the way in which a pooler rejects a startup parameter.
fn is_unsupported_startup(error: &DatabaseError) -> bool {
    let DatabaseError::Connect { source, .. } = error else { return false };
    let code = source.downcast_ref().and_then(tokio_postgres::Error::code);
    matches!(code, Some(&SqlState::PROTOCOL_VIOLATION | &SqlState::FEATURE_NOT_SUPPORTED))
}

/// Performs the I/O of a connection until it closes, and prints the server's warnings.
async fn drive_connection(
    mut connection: Connection<impl AsyncRead + AsyncWrite + Unpin, impl AsyncRead + AsyncWrite + Unpin>,
    display_name: String,
) -> Result<(), tokio_postgres::Error> {
    while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
        // The runner's own precautionary ROLLBACK warns if no transaction is open.
        if let AsyncMessage::Notice(notice) = message?
            && notice.parsed_severity() == Some(Severity::Warning)
            && *notice.code() != SqlState::NO_ACTIVE_SQL_TRANSACTION
        {
            print_server_warning(&display_name, &message_with_details(&notice));
        }
    }
    Ok(())
}

fn message_with_details(error: &DbError) -> String {
    let parts: Vec<_> = [Some(error.message()), error.detail(), error.hint()].into_iter().flatten().collect();
    parts.join(". ")
}

/// A session of a previous runner.
struct StaleSession {
    pid: String,
    user: String,
    activity: SessionActivity,
}

/// What a PostgreSQL session is currently executing.
enum SessionActivity {
    /// A standalone statement, which must be allowed to finish. `None` if this user cannot see its text.
    Standalone(Option<String>),
    /// A transaction that rolls back when the session ends.
    Other,
    Idle,
}

impl RunnerTag {
    /// Formats the tag as an SQL comment to prepend to a statement.
    fn to_sql_comment(&self, is_standalone: bool) -> String {
        format!("/* {} */", self.to_text(is_standalone))
    }

    fn to_text(&self, is_standalone: bool) -> String {
        // Use hashes, because PostgreSQL truncates and sanitizes application names.
        let [name, cluster] = [&self.migration_set, &self.cluster_id].map(|text| xxh3_64(text.as_bytes()));
        let suffix = if is_standalone { "-alone" } else { "" };
        format!("sequor-{name:016x}-{cluster:016x}-{}{suffix}", self.fencing_token)
    }

    /// If `other` is the tag of an earlier runner of the same migration set, returns whether its statement is
    /// standalone. Otherwise returns `None`.
    fn predecessor_is_standalone(&self, other: &str, includes_other_clusters: bool) -> Option<bool> {
        let (other, is_standalone) = match other.strip_suffix("-alone") {
            Some(other) => (other, true),
            None => (other, false),
        };
        let own = self.to_text(false);
        let (own_prefix, _) = own.rsplit_once('-')?;
        let (other_prefix, token) = other.rsplit_once('-')?;
        let token: u64 = token.parse().ok()?;
        let is_earlier = if other_prefix == own_prefix {
            token < self.fencing_token
        } else {
            includes_other_clusters && other_prefix.rsplit_once('-')?.0 == own_prefix.rsplit_once('-')?.0
        };
        (0 < token && is_earlier).then_some(is_standalone)
    }
}

fn convert_error(error: tokio_postgres::Error, sql: &str) -> DatabaseError {
    let Some(db_error) = error.as_db_error() else { return DatabaseError::ConnectionLost(error.into()) };
    let text = message_with_details(db_error);
    match db_error.code() {
        &SqlState::LOCK_NOT_AVAILABLE => DatabaseError::Locked(text),
        // The server closed the connection, at the next runner's request or because it was idle.
        _ if db_error.parsed_severity() == Some(Severity::Fatal) => {
            DatabaseError::ConnectionLost(error.into())
        }
        &SqlState::CRASH_SHUTDOWN => DatabaseError::ConnectionLost(error.into()),
        code => {
            let location = match db_error.position() {
                Some(ErrorPosition::Original(at)) => line_at_char_position(sql, *at as usize),
                _ => None,
            };
            let location = location.map(|line| format!(", in the line: {line}")).unwrap_or_default();
            DatabaseError::Rejected(format!("{text} ({}){location}{}", code.code(), error_hint(code.code())))
        }
    }
}

/// Returns a hint for errors caused by running in a transaction (a `COMMIT` in a procedure, an enum value that the same
/// script added, or a standalone command), or by a statement timeout.
fn error_hint(code: &str) -> &'static str {
    match code {
        "2D000" | "55P04" | "25001" => {
            ". Add `-- sequor: no transaction` to the script to run and track each statement on its own"
        }
        "57014" => {
            ". If a statement_timeout cancelled it, add `?options=-c%20statement_timeout%3D0` to the database address"
        }
        _ => "",
    }
}

/// Returns the line that contains the 1-based position `character`, without the runner's tag.
fn line_at_char_position(sql: &str, character: usize) -> Option<&str> {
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
    fn error_position_maps_to_its_line() {
        assert_eq!(line_at_char_position("/* sequor-1-2 */ SELEC 1;\nSELECT 2", 18), Some("SELEC 1;"));
        assert_eq!(line_at_char_position("/* sequor-1-2 */ SELECT 'ä';\n  SELEC 2", 33), Some("SELEC 2"));
        assert_eq!(line_at_char_position("SELECT 1", 90), None);
    }

    #[test]
    fn tag_matches_only_earlier_runners_of_the_same_migration_set() {
        let tag = |name: &str, fencing_token| RunnerTag {
            migration_set: name.into(),
            fencing_token,
            ..RunnerTag::default()
        };
        let own = tag("shop", 7);
        assert_eq!(own.predecessor_is_standalone(&tag("shop", 5).to_text(true), false), Some(true));
        assert_eq!(own.predecessor_is_standalone(&tag("shop", 5).to_text(false), false), Some(false));
        for other in [tag("shop", 7), tag("shop", 8), tag("shop", 0), tag("shop-admin", 5)] {
            assert_eq!(own.predecessor_is_standalone(&other.to_text(false), false), None, "{other:?}");
        }

        let other = RunnerTag { cluster_id: "another".into(), ..tag("shop", 9) };
        assert_eq!(
            own.predecessor_is_standalone(&other.to_text(true), false),
            None,
            "another cluster's runner may be working in another schema"
        );
        assert_eq!(own.predecessor_is_standalone(&other.to_text(true), true), Some(true));
    }
}
