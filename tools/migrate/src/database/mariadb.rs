//! MariaDB and MySQL. Most statements that change a table commit by themselves there, so no transaction can keep a
//! runner out that was replaced. A lock of the server does: `GET_LOCK`. It belongs to the session that sends the
//! script, and is free only when that session is gone and its last statement has ended. Who has the lock knows that
//! nobody else still works.

use std::{env, time::Duration};

use mysql_async::{Conn, Error, Opts, OptsBuilder, Row, UrlError, Value, prelude::Queryable as _};
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use super::statement::{Answer, DatabaseError, Mark};
use sequor_postgres::url::{self, is_for_others};

/// Longest wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// After so long without an answer the server's machine is asked whether it is there.
const SILENCE: Duration = Duration::from_secs(30);
/// Stands before a statement that must not be interrupted.
const ALONE: &str = "/* sequor alone */ ";

/// A connection.
pub(crate) struct Mariadb {
    connection: Conn,
    /// The name of its lock.
    lock: String,
    database: String,
}

impl std::fmt::Debug for Mariadb {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Mariadb")
    }
}

/// The session that has the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) id: String,
    pub(crate) doing: Doing,
}

/// What a session does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Doing {
    /// It carries out this statement, which has to end by itself.
    Alone(String),
    /// Nothing that must not be interrupted.
    Other,
    /// The server does not say: the session is that of another user, or it is just ending.
    Hidden,
}

/// An address without the options that are for others, and these.
pub(super) fn own(url: &str) -> (String, Vec<String>) {
    let (mut url, mut left_out) = (url.to_owned(), Vec::new());
    while let Err(UrlError::UnknownParameter { param }) = self::options(&url)
        && is_for_others(&param)
    {
        let (base, all) = url::options(&url);
        let kept = all.into_iter().filter(|(name, _)| *name != param);
        let kept: Vec<_> = kept.map(|(name, value)| format!("{name}={value}")).collect();
        let without = format!("{base}?{}", kept.join("&"));
        if without == url {
            break;
        }
        url = without;
        left_out.push(param);
    }
    (url, left_out)
}

/// Host and name, for people. Or why the address is none.
pub(super) fn shown(url: &str) -> Result<String, String> {
    let options = options(url).map_err(|error| error.to_string())?;
    let port = if options.tcp_port() == 3306 { String::new() } else { format!(":{}", options.tcp_port()) };
    let name = options.db_name().ok_or("it names no database")?;
    Ok(match options.socket() {
        Some(socket) => format!("{socket}/{name}"),
        None => format!("{}{port}/{name}", options.ip_or_hostname()),
    })
}

fn options(url: &str) -> Result<Opts, UrlError> {
    let url = url.replacen("mariadb://", "mysql://", 1);
    let options = OptsBuilder::from_opts(Opts::from_url(&url)?)
        .prefer_socket(false)
        .tcp_keepalive(Some(SILENCE))
        // Else a row that is found and has the value already does not count.
        .client_found_rows(true);
    // Its own programs take the password from there, too.
    let password =
        env::var("MYSQL_PWD").ok().filter(|_| Opts::from_url(&url).is_ok_and(|url| url.pass().is_none()));
    Ok(if password.is_some() { options.pass(password) } else { options }.into())
}

impl Mariadb {
    pub(super) async fn connect(url: &str, shown: &str, mark: &Mark) -> Result<Self, DatabaseError> {
        let options = options(url).map_err(|error| DatabaseError::connect(shown, error))?;
        let database = options.db_name().unwrap_or_default().to_owned();
        let connected = timeout(CONNECT_TIMEOUT, Conn::new(options))
            .await
            .map_err(|late| DatabaseError::connect(shown, late))?;
        let connection = connected.map_err(|error| DatabaseError::connect(shown, error))?;
        // The server has one set of names for all its databases, and does not tell capitals from others.
        let lock = format!("sequor-{:016x}", xxh3_64(format!("{}\0{database}", mark.name).as_bytes()));
        let mut mariadb = Self { connection, lock, database };
        mariadb.settle_in().await?;
        Ok(mariadb)
    }

    async fn settle_in(&mut self) -> Result<(), DatabaseError> {
        self.run(&format!("USE {}; SET NAMES utf8mb4, SESSION autocommit = 1", self.name())).await?;
        Ok(())
    }

    /// The database that its address names.
    pub(crate) fn database(&self) -> &str {
        &self.database
    }

    /// The same, as it is written in a statement.
    pub(crate) fn name(&self) -> String {
        format!("`{}`", self.database.replace('`', "``"))
    }

    pub(super) async fn run(&mut self, sql: &str) -> Result<Answer, DatabaseError> {
        let mut result = self.connection.query_iter(sql.to_owned()).await.map_err(refused)?;
        let mut answer = Answer::default();
        while !result.is_empty() {
            let rows: Vec<Row> = result.collect().await.map_err(refused)?;
            answer.rows.extend(rows.into_iter().map(|row| row.unwrap().into_iter().map(text).collect()));
        }
        answer.changed = result.affected_rows();
        result.drop_result().await.map_err(refused)?;
        Ok(answer)
    }

    pub(super) async fn run_alone(&mut self, sql: &str) -> Result<(), DatabaseError> {
        self.run(&format!("{ALONE}{sql}")).await.map(drop)
    }

    /// Takes the lock, unless another session has it. That one comes back then; none if it is just ending.
    pub(crate) async fn lock(&mut self) -> Result<Result<(), Option<Holder>>, DatabaseError> {
        let lock = self.lock.clone();
        if self.value(&format!("SELECT GET_LOCK('{lock}', 0)")).await?.as_deref() == Some("1") {
            return Ok(Ok(()));
        }
        let Some(id) = self.value(&format!("SELECT IS_USED_LOCK('{lock}')")).await? else {
            return Ok(Err(None));
        };
        let runs = format!("SELECT info FROM information_schema.processlist WHERE id = {id}");
        let doing = match self.run(&runs).await?.rows.into_iter().flatten().next() {
            None => Doing::Hidden,
            Some(sql) => {
                let alone = sql.as_deref().and_then(|sql| sql.strip_prefix(ALONE));
                alone.map_or(Doing::Other, |sql| Doing::Alone(sql.to_owned()))
            }
        };
        Ok(Err(Some(Holder { id, doing })))
    }

    /// Ends another session. What it has not committed is undone. False if this user may not.
    pub(crate) async fn end(&mut self, holder: &Holder) -> Result<bool, DatabaseError> {
        match self.run(&format!("KILL CONNECTION {}", holder.id)).await {
            // It has ended by itself.
            Err(DatabaseError::Refused(text)) if text.ends_with("(1094)") => Ok(true),
            Err(DatabaseError::Refused(text)) if text.ends_with("(1095)") => Ok(false),
            ended => ended.map(|_| true),
        }
    }

    /// Forgets what scripts have set in this session, and its lock.
    pub(crate) async fn renew(&mut self) -> Result<(), DatabaseError> {
        if !self.connection.reset().await.map_err(refused)? {
            return Err(DatabaseError::Refused(
                "this version of the server is too old: it cannot reset a connection".into(),
            ));
        }
        self.settle_in().await
    }

    async fn value(&mut self, sql: &str) -> Result<Option<String>, DatabaseError> {
        Ok(self.run(sql).await?.rows.into_iter().next().and_then(|row| row.into_iter().next().flatten()))
    }
}

/// Text as a value in a statement. Whether a backslash means itself is a setting, which scripts may change.
pub(super) fn literal(text: &str) -> String {
    let bytes: String = text.bytes().map(|byte| format!("{byte:02x}")).collect();
    format!("_utf8mb4 X'{bytes}'")
}

/// A value as text. Without prepared statements the server sends nothing else.
fn text(value: Value) -> Option<String> {
    match value {
        Value::NULL => None,
        Value::Bytes(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        other => Some(other.as_sql(true)),
    }
}

fn refused(error: Error) -> DatabaseError {
    match error {
        Error::Server(said) => {
            let text = format!("{} ({})", said.message, said.code);
            match said.code {
                // Somebody else has the table, or the row; or each waits for the other.
                1205 | 1213 => DatabaseError::Locked(text),
                // The next runner ends the connection, or somebody the server.
                1053 | 1927 => DatabaseError::Broken(Error::Server(said).into()),
                1969 => {
                    DatabaseError::Refused(text + ". Begin the script with `SET max_statement_time = 0;`")
                }
                _ => DatabaseError::Refused(text),
            }
        }
        error => DatabaseError::Broken(error.into()),
    }
}
