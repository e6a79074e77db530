//! The MariaDB and MySQL driver. These databases commit most DDL statements implicitly, so a transaction cannot fence a
//! superseded runner. An advisory lock (`GET_LOCK`) fences it instead. The lock belongs to the session that sends the
//! script, and is released only when that session is gone and its last statement has finished. So the lock holder knows
//! that no other runner is still executing.

use std::{env, time::Duration};

use mysql_async::{Conn, Error, Opts, OptsBuilder, Row, UrlError, Value, prelude::Queryable as _};
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    shared_driver_types::{DatabaseError, QueryResult, RunnerTag, print_server_warning},
    url::{self, is_ignorable_option},
};
use crate::sql_splitter::{Dialect, mariadb::split_standalone_part, statement_spans};

/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle time before the first TCP keepalive probe.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// The SQL comment that marks a standalone (non-transactional) statement, which must not be killed.
const STANDALONE_MARKER: &str = "/* sequor alone */ ";

/// A connection to MariaDB or MySQL.
pub(crate) struct MariadbConnection {
    connection: Conn,
    /// The name of the advisory lock.
    advisory_lock_name: String,
    database_name: String,
}

impl std::fmt::Debug for MariadbConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Mariadb")
    }
}

/// The session that holds the advisory lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LockHolder {
    pub(crate) session_id: String,
    pub(crate) activity: SessionActivity,
}

/// What a MariaDB session is currently executing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SessionActivity {
    /// The session is executing this standalone statement, which must be allowed to finish.
    Standalone(String),
    /// The session is not executing a standalone statement, so it can safely be killed.
    Other,
    /// The activity is not visible: the session belongs to another user, or is closing.
    Hidden,
}

/// Removes the options that are meant for other clients from a URL. Returns the new URL and the removed option names.
pub(super) fn strip_ignorable_options(url: &str) -> (String, Vec<String>) {
    let mut url = url.to_owned();
    let mut ignored = Vec::new();
    while let Err(UrlError::UnknownParameter { param }) = self::parse_url_options(&url)
        && is_ignorable_option(&param)
    {
        let (base, all) = url::split_options(&url);
        let kept = all.into_iter().filter(|(name, _)| *name != param);
        let kept: Vec<_> = kept.map(|(name, value)| format!("{name}={value}")).collect();
        let without = format!("{base}?{}", kept.join("&"));
        if without == url {
            break;
        }
        url = without;
        ignored.push(param);
    }
    (url, ignored)
}

/// Returns the host and database name for display. The error describes why the URL is invalid.
pub(super) fn display_name(url: &str) -> Result<String, String> {
    let options = parse_url_options(url).map_err(|error| error.to_string())?;
    let port = if options.tcp_port() == 3306 { String::new() } else { format!(":{}", options.tcp_port()) };
    let name = options.db_name().ok_or("it names no database")?;
    Ok(match options.socket() {
        Some(socket) => format!("{socket}/{name}"),
        None => format!("{}{port}/{name}", options.ip_or_hostname()),
    })
}

fn parse_url_options(url: &str) -> Result<Opts, UrlError> {
    let url = url.replacen("mariadb://", "mysql://", 1);
    let options = OptsBuilder::from_opts(Opts::from_url(&url)?)
        .prefer_socket(false)
        .tcp_keepalive(Some(TCP_KEEPALIVE))
        // Count matched rows, not only the rows whose value changed.
        .client_found_rows(true);

    // The `mysql` client also reads the password from this variable.
    let password =
        env::var("MYSQL_PWD").ok().filter(|_| Opts::from_url(&url).is_ok_and(|url| url.pass().is_none()));
    Ok(if password.is_some() { options.pass(password) } else { options }.into())
}

impl MariadbConnection {
    pub(super) async fn connect(
        url: &str,
        display_name: &str,
        mark: &RunnerTag,
    ) -> Result<Self, DatabaseError> {
        let options =
            parse_url_options(url).map_err(|error| DatabaseError::connect_failed(display_name, error))?;
        let database_name = options.db_name().unwrap_or_default().to_owned();
        let connected = timeout(CONNECT_TIMEOUT, Conn::new(options))
            .await
            .map_err(|elapsed| DatabaseError::connect_failed(display_name, elapsed))?;
        let connection = connected.map_err(|error| DatabaseError::connect_failed(display_name, error))?;

        // Lock names are global to the server and case-insensitive, so hash the database name into them.
        let lock =
            format!("sequor-{:016x}", xxh3_64(format!("{}\0{database_name}", mark.migration_set).as_bytes()));
        let mut mariadb = Self { connection, advisory_lock_name: lock, database_name };
        mariadb.init_session().await?;
        Ok(mariadb)
    }

    async fn init_session(&mut self) -> Result<(), DatabaseError> {
        self.run(&format!("USE {}; SET NAMES utf8mb4, SESSION autocommit = 1", self.quoted_database_name()))
            .await?;
        Ok(())
    }

    /// Returns the database name from the URL.
    pub(crate) fn database_name(&self) -> &str {
        &self.database_name
    }

    /// Returns the database name, quoted for SQL.
    pub(crate) fn quoted_database_name(&self) -> String {
        format!("`{}`", self.database_name.replace('`', "``"))
    }

    pub(super) async fn run(&mut self, sql: &str) -> Result<QueryResult, DatabaseError> {
        let mut result = self.connection.query_iter(sql.to_owned()).await.map_err(convert_error)?;
        let mut response = QueryResult::default();
        while !result.is_empty() {
            let rows: Vec<Row> = result.collect().await.map_err(convert_error)?;
            response
                .rows
                .extend(rows.into_iter().map(|row| row.unwrap().into_iter().map(value_to_text).collect()));
        }

        response.rows_affected = result.affected_rows();
        result.drop_result().await.map_err(convert_error)?;
        Ok(response)
    }

    pub(super) async fn run_outside_transaction(&mut self, sql: &str) -> Result<(), DatabaseError> {
        for statement in split_standalone_part(sql)? {
            self.run(&format!("{STANDALONE_MARKER}{statement}")).await?;
            self.print_warnings().await;
        }
        Ok(())
    }

    /// Executes a script's statements one by one, because the server keeps only the warnings of the last statement.
    pub(super) async fn run_script(&mut self, sql: &str) -> Result<(), DatabaseError> {
        for span in statement_spans(sql, Dialect::Mariadb)? {
            self.run(&sql[span]).await?;
            self.print_warnings().await;
        }
        Ok(())
    }

    /// Prints the warnings of the last statement. Ignores an error, which must not count as that statement's.
    async fn print_warnings(&mut self) {
        if self.connection.get_warnings() == 0 {
            return;
        }

        for row in self.run("SHOW WARNINGS").await.unwrap_or_default().rows {
            if let [Some(level), Some(code), Some(text)] = &row[..]
                && level != "Note"
            {
                print_server_warning(&self.database_name, &format!("{text} ({code})"));
            }
        }
    }

    /// Tries to take the advisory lock. If another session holds it, the inner error contains that session, or `None`
    /// if that session has just released it.
    pub(crate) async fn try_advisory_lock(
        &mut self,
    ) -> Result<Result<(), Option<LockHolder>>, DatabaseError> {
        let lock = self.advisory_lock_name.clone();
        if self.query_value(&format!("SELECT GET_LOCK('{lock}', 0)")).await?.as_deref() == Some("1") {
            return Ok(Ok(()));
        }
        let Some(session_id) = self.query_value(&format!("SELECT IS_USED_LOCK('{lock}')")).await? else {
            return Ok(Err(None));
        };

        let query = format!("SELECT info FROM information_schema.processlist WHERE id = {session_id}");
        let activity = match self.run(&query).await?.rows.into_iter().flatten().next() {
            None => SessionActivity::Hidden,
            Some(sql) => {
                let standalone = sql.as_deref().and_then(|sql| sql.strip_prefix(STANDALONE_MARKER));
                standalone.map_or(SessionActivity::Other, |sql| SessionActivity::Standalone(sql.to_owned()))
            }
        };
        Ok(Err(Some(LockHolder { session_id, activity })))
    }

    /// Kills another session, which rolls back its open transaction. Returns `false` if this user lacks the privilege.
    pub(crate) async fn kill_session(&mut self, holder: &LockHolder) -> Result<bool, DatabaseError> {
        match self.connection.query_drop(format!("KILL CONNECTION {}", holder.session_id)).await {
            // The session has already ended.
            Err(Error::Server(error)) if error.code == 1094 => Ok(true),
            Err(Error::Server(error)) if error.code == 1095 => Ok(false),
            ended => ended.map(|()| true).map_err(convert_error),
        }
    }

    /// Releases the advisory lock, and the locks that a script has taken.
    pub(super) async fn release_locks(&mut self) {
        // If the reset fails, the server releases them when the connection closes.
        let _ignored = self.connection.reset().await;
    }

    async fn query_value(&mut self, sql: &str) -> Result<Option<String>, DatabaseError> {
        Ok(self.run(sql).await?.rows.into_iter().next().and_then(|row| row.into_iter().next().flatten()))
    }
}

/// Encodes `text` as a hex literal, because backslash escaping depends on a setting that scripts may change.
pub(super) fn hex_literal(text: &str) -> String {
    let bytes: String = text.bytes().map(|byte| format!("{byte:02x}")).collect();
    format!("_utf8mb4 X'{bytes}'")
}

/// Converts a value to text. Without prepared statements, the server sends only text.
fn value_to_text(value: Value) -> Option<String> {
    match value {
        Value::NULL => None,
        Value::Bytes(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        other => Some(other.as_sql(true)),
    }
}

fn convert_error(error: Error) -> DatabaseError {
    match error {
        Error::Server(server_error) => {
            let text = format!("{} ({})", server_error.message, server_error.code);
            match server_error.code {
                // A lock wait timeout, or a deadlock.
                1205 | 1213 => DatabaseError::Locked(text),
                // The server is shutting down, or the next runner killed the connection.
                1053 | 1927 => DatabaseError::ConnectionLost(Error::Server(server_error).into()),
                1969 => {
                    DatabaseError::Rejected(text + ". Start the script with `SET max_statement_time = 0;`")
                }
                _ => DatabaseError::Rejected(text),
            }
        }
        error => DatabaseError::ConnectionLost(error.into()),
    }
}
