//! `sequor capture check`, `list` and `delete`.

use std::time::Duration;

use sequor_capture_state::{CdcState, CdcStatus, NAMESPACE};
use sequor_cli_common::{
    connection::{self, with_client},
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::{GlobalArgs, OutputFormat},
    process_lifecycle::print_progress,
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        humanize::{format_bytes, format_timestamp},
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{Client, Lock, LockError};
use serde_json::json;

use super::{
    DatabaseArgs, PostgresUrlParser, SourceArgs, check_prerequisites,
    connection::SourceDatabase,
    database_log_divergence::ServerTimelineHistory,
    database_setup::{ReplicationSlot, SetupIssue, quote_identifier},
    default_slot_name, parse_capture_name,
    pgoutput::Lsn,
    postgres_application_name, terminate_stale_slot_reader,
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Prints SQL, with the unmet prerequisites as comments, and exits with code 3 if an administrator must act. Needs \
no cluster. Pass the same flags as for `run` to check the tables and the publication too.

Examples:
  sequor capture check --database postgres://shop@db/shop
  sequor capture check orders --database postgres://shop@db/shop --outbox events > for-the-administrator.sql")]
pub(super) struct CheckArgs {
    /// The name of the capture. Default: the name of its first table, or `messages`.
    #[arg(value_parser = parse_capture_name)]
    name: Option<String>,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    config: SourceArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The values come from the last heartbeat. A running capture writes one every three seconds.

Examples:
  sequor capture list
  sequor capture list -o json")]
pub(super) struct ListArgs {
    /// The output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Changes that the capture has not read yet are lost. To add or remove a table, restart `sequor capture run` with other \
options instead. The publication is dropped only if it has the default name.

Examples:
  sequor capture delete orders --database postgres://shop@db/shop
  sequor capture delete orders --without-database")]
pub(super) struct DeleteArgs {
    /// The name of the capture.
    #[arg(value_parser = parse_capture_name)]
    name: String,

    /// The capture's database: postgres://USER@HOST/NAME.
    #[arg(long, env = super::env_unless_empty("DATABASE_URL"), value_name = "URL")]
    #[arg(value_parser = PostgresUrlParser, hide_env_values = true)]
    #[arg(required_unless_present = "without_database")]
    database: Option<(String, String)>,

    /// A file that contains the password.
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    password_file: Option<std::path::PathBuf>,

    /// Delete the capture only from the cluster, because its database is permanently gone.
    #[arg(long)]
    without_database: bool,
}

pub(super) async fn check_database(CheckArgs { name, database, config }: CheckArgs) -> Result<(), CliError> {
    let table = config.outbox.iter().chain(&config.table).next().and_then(|table| table.rsplit('.').next());
    let name = name.unwrap_or_else(|| {
        table.and_then(|it| self::parse_capture_name(it).ok()).unwrap_or("messages".to_owned())
    });
    let database = database.database();
    let config = config.into_config(&name, false);
    let (issues, _, catalog) = check_prerequisites(&database, config.as_ref()).await?;

    let mut text = String::new();
    for SetupIssue { description: what, fix_sql, is_auto_fixed: is_own } in &issues {
        text += &match (is_own, &**fix_sql) {
            (true, fix_sql) => {
                format!(
                    "-- {}. `sequor capture run {name}` will run: {}\n",
                    sanitize(what),
                    sanitize(fix_sql)
                )
            }
            (false, "") => format!("-- {}\n", sanitize(what)),
            (false, fix_sql) => format!("-- {}\n{fix_sql};\n", sanitize(what)),
        };
    }

    for warning in
        config.iter().zip(&catalog).flat_map(|(config, catalog)| config.postgres_upgrade_warnings(catalog))
    {
        text += &format!("-- warning: {}\n", sanitize(&warning));
    }

    let is_ready = issues.iter().all(|issue| issue.is_auto_fixed);
    if is_ready {
        let what = config.map_or(
            "captures. Pass --outbox, --messages or --table to check a specific one".to_owned(),
            |it| format!("the capture {name} of {}", sanitize(&it.source.to_string())),
        );
        text += &format!("-- {} is ready for {what}\n", sanitize(&database.display_name));
    }

    buffered_stdout::print_best_effort(&text)?;
    match issues.iter().filter(|issue| !issue.is_auto_fixed).map(|issue| issue.fix_sql.is_empty()).min() {
        None => Ok(()),
        Some(true) => {
            Err(CliExitCode::Precondition.with_message("this capture cannot start: see the output above"))
        }
        Some(false) => Err(CliExitCode::Precondition.with_message(format!(
            "{} is not ready: have its administrator run the SQL above",
            database.display_name
        ))),
    }
}

pub(super) async fn list_captures(args: ListArgs, global: &GlobalArgs) -> Result<(), CliError> {
    with_client(global, async |client| {
        let statuses = CdcState::list_statuses(client).await?;
        let mut output = BufferedStdout::new();
        let mut problems = Vec::new();
        let mut table = Table::new(["name", "database", "source", "runner", "position", "last read", "lag", "unread \
            WAL", "retained WAL"]);
        for CdcStatus { capture, heartbeat, heartbeat_age_s: silent_s, runner_name: runner } in &statuses {
            let position = capture.position.as_ref().map(|position| Lsn(position.end).to_string());
            let unread = heartbeat.lag_bytes;
            let retained = heartbeat.retained_wal_bytes;
            let read_at = format_timestamp(heartbeat.last_read_at_ms);
            let gap = capture.gap.as_ref().map(|gap| &gap.description);
            if args.output == OutputFormat::Json {
                output.push_json(&json!({
                    "name": capture.name, "database": capture.database, "source": capture.to_cli_flags(),
                    "slot": capture.slot, "publication": capture.publication, "runner": runner, "position": position,
                    "last_read": read_at, "heartbeat_age_seconds": silent_s,
                    "lag_seconds": heartbeat.lag_s, "lag_bytes": unread,
                    "retained_wal_bytes": retained, "last_error": capture.last_error, "stopped": gap,
                    "warnings": capture.warnings,
                }));
                continue;
            }

            // Without a recent heartbeat from the capture, the reported values are only lower bounds.
            let more = if runner.is_none() || *silent_s > 30 { "over " } else { "" };
            let idle = runner.is_none().then(|| "not running, so the database keeps retaining WAL for it".to_owned());
            let stopped = gap.or(capture.last_error.as_ref()).or(idle.as_ref());
            let own: Vec<_> = stopped.into_iter().chain(&capture.warnings).collect();

            let cells = [
                capture.name.clone(),
                capture.database.clone(),
                capture.to_cli_flags(),
                runner.clone().unwrap_or_else(|| "none".to_owned()),
                position.unwrap_or_default(),
                format!("{} ago", humantime::format_duration(Duration::from_secs(*silent_s))),
                format!("{more}{} s", heartbeat.lag_s),
                format!("{more}{}", format_bytes(unread)),
                format!("{more}{}", format_bytes(retained)),
            ];
            table.add_row(if own.is_empty() { RowStyle::Good } else { RowStyle::Bad },
                cells.map(|cell| sanitize(&cell)));
            problems.extend(own.iter().map(|what| format!("{}: {what}", capture.name)));
        }

        if args.output == OutputFormat::Table && statuses.is_empty() {
            print_progress("there are no captures: start one with `sequor capture run`");
        } else if args.output == OutputFormat::Table {
            output.buffer().extend_from_slice(table.render_text(6..).as_bytes());
            problems.iter().for_each(|problem| output.push_line(&sanitize(problem)));
        }
        output.flush().await
    })
    .await
}

pub(super) async fn delete_capture(args: DeleteArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let DeleteArgs { name, database, password_file, without_database } = args;
    let database = database.filter(|_| !without_database);
    let database = database.map(|database| DatabaseArgs { database, password_file }.database());
    with_client(global, async |client| {
        let lock = match client
            .lock(NAMESPACE.lock_name(&name))
            .allow_reserved_name()
            .value(connection::default_process_name())
            .wait(Duration::ZERO)
            .acquire()
            .await
        {
            Err(error @ LockError::Held { .. }) => {
                Err(error).context(|| format!("the capture {name} is running: stop it first"))?
            }
            result => result?,
        };

        let Some((capture, _)) = CdcState::read(client, &name).await? else {
            return Err(CliExitCode::Precondition
                .with_message(format!("there is no capture {name}: `sequor capture list` shows them")));
        };

        match &database {
            Some(database) => drop_slot_and_publication(client, &lock, database, &capture).await?,
            None => print_progress(&format!(
                "if the database comes back, its slot will fill the disk. In that case run: SELECT \
                 pg_drop_replication_slot('{}')",
                capture.slot
            )),
        }

        if client.kv().transact(capture.add_delete_ops(lock.transaction())).await?.failed_compare.is_some() {
            return Err(LockError::Lost.into());
        }

        buffered_stdout::print_best_effort(&format!(
            "deleted the capture {name}. Its records stay in the log\n"
        ))
    })
    .await
}

/// Drops the capture's slot and publication.
async fn drop_slot_and_publication(
    client: &Client,
    lock: &Lock,
    database: &SourceDatabase,
    capture: &CdcState,
) -> Result<(), CliError> {
    let CdcState { slot, publication, .. } = capture;
    let app_name = postgres_application_name(client, lock);
    let mut sql = database
        .connect(&app_name, true)
        .await
        .context(|| format!("cannot connect to {}", database.display_name))?;
    let server = ServerTimelineHistory::query(&mut sql).await?;
    let found = ReplicationSlot::find(&mut sql, slot).await?;
    if server.system_identifier != capture.system
        || found.as_ref().is_some_and(|slot| !slot.matches_database_and_plugin)
    {
        return Err(CliExitCode::Precondition.with_message(format!(
            "nothing was deleted: the capture reads {}, but {} is a different database. If the original is gone, \
             pass --without-database",
            capture.database, database.display_name
        )));
    }

    if let Some(found) = found {
        terminate_stale_slot_reader(&mut sql, slot, &app_name).await?;
        ReplicationSlot::drop(&mut sql, slot).await?;
        let read = capture.position.as_ref().map_or(found.confirmed_lsn, |position| position.end);
        print_progress(&format!(
            "dropped the slot {slot}, with {} of unread WAL",
            format_bytes(server.wal_end_lsn.saturating_sub(read))
        ));
    }

    let drop = format!("DROP PUBLICATION IF EXISTS {}", quote_identifier(publication));
    if *publication != default_slot_name(&capture.name) {
        print_progress(&format!("keeping the publication {publication}, which others may use"));
    } else if let Err(error) = sql.query(&drop).await {
        if !error.has_sqlstate("42501") {
            return Err(error.into());
        }
        print_progress(&format!("no permission to drop the publication. An administrator can run: {drop};"));
    }
    Ok(())
}
