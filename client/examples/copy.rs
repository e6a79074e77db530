//! Copies the log into a database table. Each record is copied exactly once, whichever process is killed, because one
//! database transaction writes both the rows and the position.
//!
//! ```text
//! cargo run --example copy -- sqlite3 -bail copy.db
//! cargo run --example copy -- psql -qAt -v ON_ERROR_STOP=1 mydatabase
//! ```
//!
//! The arguments are a command that runs the SQL from its standard input and stops at the first error. With a
//! database driver, use the same statements.
//!
//! The position is only valid together with the cluster's ID: a cluster that is restored from a backup has a new ID,
//! and assigns the offsets after the backup to other records.

use std::{
    error::Error,
    io::Write as _,
    process::{Command, Stdio},
};

use sequor_client::{Client, Config, Offset};

const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS records (log_offset BIGINT PRIMARY KEY, value TEXT);
    CREATE TABLE IF NOT EXISTS copied (
        name TEXT PRIMARY KEY, cluster TEXT NOT NULL, next BIGINT NOT NULL, token BIGINT NOT NULL);";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let database: Vec<_> = std::env::args().skip(1).collect();
    if database.is_empty() {
        return Err("usage: copy PROGRAM…".into());
    }
    let client = Client::connect(&Config::find()?).await?;
    // One process copies at a time. A former holder may not know that it has lost the lock. The database rejects its
    // stale fencing token, because the `CASE` then yields NULL and the column is NOT NULL.
    let lock = client.lock("copy").acquire().await?;
    let cluster = client.config().cluster;
    let fence = format!(
        "INSERT INTO copied VALUES ('log', '{cluster}', 0, {}) ON CONFLICT (name)
             DO UPDATE SET token = CASE WHEN excluded.token >= copied.token THEN excluded.token END;",
        lock.token()
    );
    let other =
        run_sql(&database, &format!("{TABLES} SELECT cluster FROM copied WHERE cluster <> '{cluster}';"))?;
    if !other.trim().is_empty() {
        return Err(format!(
            "the table has records of the cluster {}, not of {cluster}. After a restore, delete the rows from the \
             restored log's first new offset onward, and store that offset and the new ID in the table `copied`",
            other.trim()
        )
        .into());
    }
    let next = run_sql(&database, &format!("{fence} SELECT next FROM copied;"))?;

    let mut tail = client.tail(Offset(next.trim().parse()?)).await?;
    loop {
        let mut rows = String::new();
        let mut next = Offset(0);
        for record in tail.next_batch(10_000).await? {
            let value = record.value.unwrap_or_default();
            let value = String::from_utf8_lossy(&value).replace('\0', "").replace('\'', "''");
            rows += &format!("INSERT INTO records VALUES ({}, '{value}');\n", record.offset);
            next = record.offset.plus(1);
        }
        run_sql(&database, &format!("BEGIN; {fence}\n{rows} UPDATE copied SET next = {next}; COMMIT;"))?;
        println!("copied the records before offset {next}");
    }
}

/// Runs the program with this SQL on its standard input, and returns its output.
fn run_sql(program: &[String], sql: &str) -> Result<String, Box<dyn Error>> {
    let (name, flags) = program.split_first().ok_or("no command was given to run the SQL")?;
    let mut child = Command::new(name).args(flags).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    child.stdin.take().ok_or("the command has no standard input")?.write_all(sql.as_bytes())?;
    let output = child.wait_with_output()?;
    if !output.status.success() {
        return Err(format!("{name}: {}", output.status).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}
