//! `sequor recovery`: resumes id sequences and tasks after a restore.

use sequor_cli_common::{
    cluster_status::{STATUS_TIMEOUT, describe_lost_commits, fetch_status_rows},
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_number},
    terminal::{
        buffered_stdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::{format_count_with_noun, format_timestamp},
        sanitize::sanitize,
    },
};
use sequor_client::{
    Client,
    recovery::{RecoveryError, RecoveryState, TaskRecovery},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A restored cluster does not know which ids were allocated and which tasks ran after the backup. It pauses both until \
you resume them, and then takes precautions until you finish the recovery. Stop the old cluster first.

Exit code 3: there is no recovery, or the step is not possible now.

Examples:
  sequor recovery status
  sequor recovery resume-ids --skip \"$count\"
  sequor recovery resume-tasks
  sequor recovery finish")]
pub(crate) struct RecoveryArgs {
    #[command(subcommand)]
    command: RecoveryCommand,
}

#[derive(Debug, clap::Subcommand)]
enum RecoveryCommand {
    /// Show what is paused, and the next commands.
    #[command(after_help = "\
Examples:
  sequor recovery status -o json | jq .are_ids_paused")]
    Status {
        /// Output format. The JSON is `null` if there is no recovery.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Skip the ids that may have been allocated after the backup, and resume id sequences.
    #[command(after_help = "\
COUNT must be at least the distance that the next id has moved since the backup: by allocations, prefetched blocks \
and start values, also in an earlier restore of the same backup. Resume gapless and small sequences by name first. \
The output of `sequor restore` shows the recent rate of each sequence.

Until `sequor recovery finish`, a sequence with a new name or a higher start value also skips COUNT ids, because the \
old cluster may have used it.

Examples:
  sequor recovery resume-ids invoice --skip 17
  sequor recovery resume-ids --skip \"$count\"")]
    ResumeIds {
        /// Resume only this sequence. Default: all that are still paused.
        name: Option<String>,
        /// Number of ids to skip in each sequence.
        #[arg(long, value_name = "COUNT", value_parser = parse_number)]
        skip: u64,
        /// After lost commits: keep this cluster, although it may repeat fencing tokens.
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Let the tasks of `once` and `run` start again.
    #[command(after_help = "\
Until `sequor recovery finish`, a task with a check is checked before its first attempt. A task without a check runs \
again if it ran after the backup: record such tasks first, with `sequor once NAME --resolve done`.

Examples:
  sequor recovery resume-tasks")]
    ResumeTasks {
        /// Do not check a task before its first attempt.
        #[arg(long)]
        no_check: bool,
        /// After lost commits: keep this cluster, although it may repeat fencing tokens.
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// End the precautions for new sequences and new tasks.
    #[command(after_help = "\
Finish once no client can repeat a task from the lost time, and every sequence from that time has been used again.

Examples:
  sequor recovery finish")]
    Finish,
}

pub(crate) async fn run(args: RecoveryArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let client = connection::connect(global).await?;
    let work = async {
        if !matches!(args.command, RecoveryCommand::Status { .. }) {
            check_no_quarantined_broker_runs(&client).await?;
        }
        if let RecoveryCommand::ResumeIds { accept_data_loss: false, .. }
        | RecoveryCommand::ResumeTasks { accept_data_loss: false, .. } = args.command
        {
            check_no_commits_lost(&client).await?;
        }
        execute(&client, args.command).await.map_err(|error| match error {
            RecoveryError::Ids(error) => error.into(),
            RecoveryError::Kv(error) => error.into(),
            refused => CliExitCode::Precondition.with_message(refused.to_string()),
        })
    };
    let text = cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await;
    client.close_without_flush().await;
    buffered_stdout::print(&text?)
}

async fn has_lost_commits(client: &Client) -> Result<bool, CliError> {
    Ok(client.recovery().status().await?.is_some_and(|status| status.state.lost_commits_holder.is_some()))
}

/// Refuses to resume a cluster whose fencing tokens may be below ones that it has issued before.
async fn check_no_commits_lost(client: &Client) -> Result<(), CliError> {
    if !has_lost_commits(client).await? {
        return Ok(());
    }
    Err(CliExitCode::Precondition.with_message(
        "nothing was changed: this cluster has lost committed writes, and repeats their fencing tokens, revisions and \
         offsets. Create a new cluster as in docs/operations.md#lost-commits. If no other system stores these \
         numbers, keep this one with --accept-data-loss",
    ))
}

/// Refuses a step that gives up lost commits, until the operator has stopped the broker that has them.
pub(super) async fn check_no_quarantined_broker_runs(client: &Client) -> Result<(), CliError> {
    if !has_lost_commits(client).await? {
        return Ok(());
    }
    let rows = fetch_status_rows(client, &client.cluster().brokers().await?, STATUS_TIMEOUT).await;
    rows.iter().find(|row| row.is_quarantined).map_or(Ok(()), |holder| {
        Err(CliExitCode::Precondition.with_message(format!(
            "nothing was changed: {}. Read docs/operations.md#lost-commits. To give up those writes, stop that broker \
             first",
            describe_lost_commits(holder.id)
        )))
    })
}

async fn execute(client: &Client, command: RecoveryCommand) -> Result<String, RecoveryError> {
    let recovery = client.recovery();
    Ok(match command {
        RecoveryCommand::Status { output } => {
            match (output, recovery.status().await?.map(|status| status.state)) {
                (OutputFormat::Json, state) => serde_json::to_string(&state).expect("it has no maps") + "\n",
                (OutputFormat::Table, Some(state)) => describe_status(state),
                (OutputFormat::Table, None) => {
                    "this cluster was not restored, or its recovery is finished\n".into()
                }
            }
        }
        RecoveryCommand::ResumeIds { name: Some(name), skip, .. } => {
            recovery.resume_sequence(&name, skip).await?;
            let resumed =
                client.id_sequences(&name).await?.items.into_iter().find(|sequence| sequence.name == name);
            let details = resumed.map(|sequence| {
                let note =
                    if sequence.is_deleted { ". The backup has no sequence with this name" } else { "" };
                format!(" at the id {}{note}", sequence.next)
            });
            format!("resumed {}{}\n", sanitize(&name), details.unwrap_or_default())
        }
        RecoveryCommand::ResumeIds { name: None, skip, .. } => {
            let sequences = format_count_with_noun(recovery.resume_ids(skip).await? as u64, "id sequence");
            format!(
                "resumed {sequences} and all new ones, each after {}\n",
                format_count_with_noun(skip, "skipped id")
            )
        }
        RecoveryCommand::ResumeTasks { no_check, .. } => {
            let tasks = if no_check { TaskRecovery::Unchecked } else { TaskRecovery::CheckFirst };
            recovery.resume_tasks(tasks).await?;
            format!("tasks are {}\n", describe_tasks(tasks))
        }
        RecoveryCommand::Finish => {
            recovery.finish().await?;
            "the recovery is finished\n".into()
        }
    })
}

fn describe_status(state: RecoveryState) -> String {
    let known_until = format_timestamp(state.known_until_ms.cast_signed());
    let tasks = describe_tasks(state.tasks);
    let ids = if state.are_ids_paused {
        "paused, unless resumed by name: `sequor recovery resume-ids --skip COUNT`".to_owned()
    } else {
        format!("resumed; a new sequence skips {}", format_count_with_noun(state.skipped_ids, "id"))
    };
    let finish = if state.is_paused() {
        ""
    } else {
        "\n`sequor recovery finish` ends these precautions. Before that, use every sequence from the lost time again.\n"
    };
    if let Some(holder) = state.lost_commits_holder {
        return format!(
            "This cluster has lost committed writes, as broker {holder} proved at {known_until}. Follow \
             docs/operations.md#lost-commits before you resume anything.\n\nids        {ids}\ntasks      \
             {tasks}\n{finish}"
        );
    }
    format!(
        "This cluster was restored, and does not know what the old one did after {known_until}.\n\nids        \
         {ids}\ntasks      {tasks}\nschedules  `sequor cron resume --restored` resumes any that the restore has \
         paused\n{finish}"
    )
}

fn describe_tasks(tasks: TaskRecovery) -> &'static str {
    match tasks {
        TaskRecovery::Paused => "paused: `sequor recovery resume-tasks`",
        TaskRecovery::CheckFirst => "resumed; a task with a check is checked before its first attempt",
        TaskRecovery::Unchecked => "resumed, without checks before a first attempt",
    }
}
