//! `sequor capture check`, `list` and `delete`.

use std::time::Duration;

use sequor_cli_common::{global::{Global, Shape}, exit::{Context as _, Exit, Failure}, remote, terminal::{output::{self, Output}, table::{Table, Tone}, visible::visible, words::{bytes, moment}}};
use sequor_client::{Client, Lock, LockError};
use sequor_jobs::{Capture, CaptureStanding};
use serde_json::json;

use super::{
    DatabaseArgs, OnePostgres, WantedArgs, caller,
    connection::Database,
    history::Server,
    look, name, own_name,
    pgoutput::Lsn,
    setup::{Lack, Slot, identifier},
    take_slot,
};
use sequor_cli_common::{program::print_progress, remote::connected};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
It prints SQL, with what lacks as comments, and ends with code 3 if somebody has to act. It needs no cluster. Give it the words \
that `run` will get, and it looks at tables and publication, too.

Examples:
  sequor capture check --database postgres://shop@db/shop
  sequor capture check orders --database postgres://shop@db/shop --outbox events > for-the-administrator.sql")]
pub(super) struct CheckArgs {
    /// What the capture will be called. Default: as its first table, or `messages`.
    #[arg(value_parser = name)]
    name: Option<String>,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    wanted: WantedArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The figures are those of the last note. A capture that reads writes one every three seconds.

Examples:
  sequor capture list
  sequor capture list -o json")]
pub(super) struct ListArgs {
    /// How to print it.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Changes that the capture has not read are given up. A publication stays if the capture has not given it its name.

Examples:
  sequor capture delete orders --database postgres://shop@db/shop
  sequor capture delete orders --without-database")]
pub(super) struct DeleteArgs {
    /// The capture.
    #[arg(value_parser = name)]
    name: String,

    /// Its database: postgres://USER@HOST/NAME.
    #[arg(long, env = super::unless_empty("DATABASE_URL"), value_name = "URL", value_parser = OnePostgres, hide_env_values = true)]
    #[arg(required_unless_present = "without_database")]
    database: Option<(String, String)>,

    /// A file that has the password.
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    password_file: Option<std::path::PathBuf>,

    /// The database is gone for good: only the cluster forgets the capture.
    #[arg(long)]
    without_database: bool,
}

pub(super) async fn check(CheckArgs { name, database, wanted }: CheckArgs) -> Result<(), Failure> {
    let table = wanted.outbox.iter().chain(&wanted.table).next().and_then(|table| table.rsplit('.').next());
    let name =
        name.unwrap_or_else(|| table.and_then(|it| self::name(it).ok()).unwrap_or("messages".to_owned()));
    let (database, wanted) = (database.database(), wanted.of(&name, false));
    let (lacks, _) = look(&database, wanted.as_ref()).await?;
    let mut text = String::new();
    for Lack { what, sql, is_own } in &lacks {
        text += &match (is_own, &**sql) {
            (true, sql) => {
                format!("-- {}. `sequor capture run {name}` will run: {}\n", visible(what), visible(sql))
            }
            (false, "") => format!("-- {}\n", visible(what)),
            (false, sql) => format!("-- {}\n{sql};\n", visible(what)),
        };
    }
    let is_ready = lacks.iter().all(|lack| lack.is_own);
    if is_ready {
        let what = wanted.map_or(
            "captures. With --outbox, --messages or --table, this looks at one of them".to_owned(),
            |it| format!("the capture {name} of {}", visible(&it.source.to_string())),
        );
        text += &format!("-- {} is ready for {what}\n", visible(&database.shown));
    }
    output::tell(&text)?;
    match lacks.iter().filter(|lack| !lack.is_own).map(|lack| lack.sql.is_empty()).min() {
        None => Ok(()),
        Some(true) => Err(Exit::Precondition.because("this capture cannot start: the lines above say why")),
        Some(false) => Err(Exit::Precondition
            .because(format!("{} is not ready: have its administrator run the SQL above", database.shown))),
    }
}

pub(super) async fn list(args: ListArgs, global: &Global) -> Result<(), Failure> {
    connected(global, async |client| {
        let standings = Capture::standings(client).await?;
        let (mut output, mut troubles) = (Output::new(), Vec::new());
        let mut table = Table::new(["name", "database", "reads", "run by", "position", "last read", "lag", "unread WAL", "held WAL"]);
        for CaptureStanding { capture, noted, silent_s, runner } in &standings {
            let position = capture.position.as_ref().map(|position| Lsn(position.end).to_string());
            let (unread, held) = (u64::from(noted.lag_kib) << 10, u64::from(noted.held_kib) << 10);
            let (read_at, gap) = (moment(i64::from(noted.at_s) * 1000), capture.gap.as_ref().map(|gap| &gap.what));
            if args.output == Shape::Json {
                output.push_json(&json!({
                    "name": capture.name, "database": capture.database, "source": capture.words(),
                    "slot": capture.slot, "publication": capture.publication, "runner": runner, "position": position,
                    "last_read": read_at, "silent_seconds": silent_s, "lag_seconds": noted.lag_s, "lag_bytes": unread,
                    "held_bytes": held, "fault": capture.fault, "stopped": gap,
                }));
                continue;
            }
            // Whoever does not read cannot say how much there is.
            let more = if runner.is_none() || *silent_s > 30 { "over " } else { "" };
            let idle = runner.is_none().then(|| "nobody runs it, and the database keeps its WAL for it".to_owned());
            let trouble = gap.or(capture.fault.as_ref()).or(idle.as_ref()).map(|what| format!("{}: {what}", capture.name));
            let cells = [
                capture.name.clone(),
                capture.database.clone(),
                capture.words(),
                runner.clone().unwrap_or_else(|| "nobody".to_owned()),
                position.unwrap_or_default(),
                format!("{} ago", humantime::format_duration(Duration::from_secs(*silent_s))),
                format!("{more}{} s", noted.lag_s),
                format!("{more}{}", bytes(unread)),
                format!("{more}{}", bytes(held)),
            ];
            table.row(if trouble.is_none() { Tone::Good } else { Tone::Bad }, cells.map(|cell| visible(&cell)));
            troubles.extend(trouble);
        }
        if args.output == Shape::Table && standings.is_empty() {
            print_progress("there is no capture: `sequor capture run` starts one");
        } else if args.output == Shape::Table {
            output.buffer().extend_from_slice(table.text(6..).as_bytes());
            troubles.iter().for_each(|trouble| output.line(&visible(trouble)));
        }
        output.flush().await
    })
    .await
}

pub(super) async fn delete(args: DeleteArgs, global: &Global) -> Result<(), Failure> {
    let DeleteArgs { name, database, password_file, without_database } = args;
    let database = database.filter(|_| !without_database);
    let database = database.map(|database| DatabaseArgs { database, password_file }.database());
    connected(global, async |client| {
        let lock = match client.lock(Capture::own(&name)).value(remote::own_name()).wait(Duration::ZERO).acquire().await {
            Err(held @ LockError::Held { .. }) => Err(held).context(|| format!("the capture {name} runs: stop it first"))?,
            taken => taken?,
        };
        let Some((capture, _)) = Capture::read(client, &name).await? else {
            return Err(Exit::Precondition.because(format!("there is no capture {name}: `sequor capture list` shows them")));
        };
        match &database {
            Some(database) => clear(client, &lock, database, &capture).await?,
            None => print_progress(&format!(
                "if the database comes back, its slot fills the disk. Then run there: SELECT pg_drop_replication_slot('{}')",
                capture.slot
            )),
        }
        if client.kv().transact(capture.delete(lock.transaction())).await?.unmet.is_some() {
            return Err(LockError::Lost.into());
        }
        output::tell(&format!("the capture {name} is deleted. Its records stay in the log\n"))
    })
    .await
}

/// Removes slot and publication.
async fn clear(client: &Client, lock: &Lock, database: &Database, capture: &Capture) -> Result<(), Failure> {
    let Capture { slot, publication, .. } = capture;
    let caller = caller(client, lock);
    let mut sql =
        database.connect(&caller, true).await.context(|| format!("cannot connect to {}", database.shown))?;
    let (server, found) = (Server::ask(&mut sql).await?, Slot::find(&mut sql, slot).await?);
    if server.system != capture.system || found.as_ref().is_some_and(|slot| !slot.fits) {
        return Err(Exit::Precondition.because(format!(
            "nothing was deleted: the capture reads {}, and {} is another database. If that one is gone, say \
             --without-database",
            capture.database, database.shown
        )));
    }
    if let Some(found) = found {
        take_slot(&mut sql, slot, &caller).await?;
        Slot::drop(&mut sql, slot).await?;
        let read = capture.position.as_ref().map_or(found.confirmed, |position| position.end);
        print_progress(&format!(
            "has dropped the slot {slot}, with {} of WAL that was not read",
            bytes(server.end.saturating_sub(read))
        ));
    }
    let drop = format!("DROP PUBLICATION IF EXISTS {}", identifier(publication));
    if *publication != own_name(&capture.name) {
        print_progress(&format!("leaves the publication {publication}, which others may use"));
    } else if let Err(error) = sql.ask(&drop).await {
        if !error.is("42501") {
            return Err(error.into());
        }
        print_progress(&format!("may not drop the publication. An administrator can run: {drop};"));
    }
    Ok(())
}
