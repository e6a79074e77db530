//! `sequor backup verify`: restores a backup in memory, and describes it.

use std::path::PathBuf;

use sequor_broker::setup::{RestoreOptions, RestorePoint};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::OutputFormat,
    terminal::{buffered_stdout, humanize::format_thousands},
};
use sequor_client::{Offset, stored::kinds};
use sequor_state::feature_level::RequiredLevel;
use serde::Serialize;

use crate::{admin::restore::open_backups, broker_errors::to_failure};

/// The time of the trial restore: the year 9999, so that the result does not depend on any clock.
const TRIAL_TIME_MS: u64 = 253_370_764_800_000;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Verifies all checksums and checkpoints, and applies the log from the oldest checkpoint on. Writes nothing.

Exit code 1: the backup is corrupt or incomplete, or needs another version of sequor.

Examples:
  sequor backup verify monday.sequor
  gunzip < monday.sequor.gz | sequor backup verify - -o json")]
pub(super) struct VerifyArgs {
    /// Backup to read. `-` reads the standard input.
    file: PathBuf,

    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

/// The description of a backup. Also the JSON output.
#[derive(Debug, Serialize)]
struct BackupDescription {
    cluster: String,
    timeline: String,
    started_ms: u64,
    feature_level: u16,
    first_offset: Offset,
    end_offset: Offset,
    revision: u64,
    topics: usize,
    /// The records of all topics, including those before `first_offset`.
    topic_records: u64,
    id_sequences: usize,
    state_hash: String,
    /// The lowest value of `restore --until`.
    earliest_offset: Offset,
    /// The lowest value of `restore --until-revision`.
    earliest_revision: u64,
    /// The lowest value of `restore --until-time`, or `None` if the backup reaches back to the cluster's first write.
    earliest_time_ms: Option<u64>,
}

pub(super) fn run(args: &VerifyArgs) -> Result<(), CliError> {
    if args.file.is_dir() {
        return Err(CliExitCode::Usage.with_message("FILE is a directory: verify each of its backups"));
    }
    let (input, _) = open_backups(std::slice::from_ref(&args.file), None, "verified")?;
    let mut source = input.source;
    let metadata = source.backup.expect("the source is a backup");
    let oldest = source.checkpoints[0].state().clone();

    // A restore starts from the last checkpoint in the list, and checks that the others match the log.
    source.checkpoints.reverse();
    let options = RestoreOptions { until: None, kept_namespaces: Vec::new(), now_ms: TRIAL_TIME_MS };
    let members = oldest.initial_config().members().to_vec();
    let state = source.restore(&options, members, &[]).map_err(to_failure)?.point;

    let description = BackupDescription {
        cluster: metadata.cluster.to_string(),
        timeline: metadata.extent.timeline.to_string(),
        started_ms: metadata.started_ms,
        feature_level: state.feature_level(),
        first_offset: state.first_offset(),
        end_offset: state.end_offset(),
        revision: state.kv().revision().0,
        topics: state.topics().len(),
        topic_records: state.topics().record_count(),
        id_sequences: state.keys_of_kind(kinds::ID_COUNTER).count(),
        state_hash: format!("{:016x}", state.hash()),
        earliest_offset: oldest.end_offset(),
        earliest_revision: oldest.kv().revision().0 + 1,
        earliest_time_ms: match RestorePoint::Time(0).earliest_in(&oldest, Some(&metadata)) {
            RestorePoint::Time(ms) if oldest.entry_wall_ms() > 0 => Some(ms),
            _ => None,
        },
    };
    buffered_stdout::print(&match args.output {
        OutputFormat::Json => serde_json::to_string(&description).expect("it has no maps") + "\n",
        OutputFormat::Table => description.render(),
    })
}

impl BackupDescription {
    fn render(&self) -> String {
        let taken = RestorePoint::Time(self.started_ms);
        let earliest =
            self.earliest_time_ms.map_or("the first write".into(), |ms| RestorePoint::Time(ms).to_string());
        let RequiredLevel { level, release } = RequiredLevel::new(self.feature_level);
        let rows = [
            ("cluster", self.cluster.clone()),
            ("taken", taken.to_string()),
            ("feature level", format!("{level}, for sequor {release} or later")),
            ("log", super::describe_log_range(self.first_offset, self.end_offset)),
            ("revision", self.revision.to_string()),
            ("topics", self.topics.to_string()),
            ("records in topics", format_thousands(self.topic_records)),
            ("id sequences", self.id_sequences.to_string()),
            ("--until", format!("{} to {}", self.earliest_offset, self.end_offset)),
            ("--until-revision", format!("{} to {}", self.earliest_revision, self.revision + 1)),
            ("--until-time", format!("{earliest} to {taken}")),
        ];
        let rows: String = rows.iter().map(|(label, value)| format!("{label:19}{value}\n")).collect();
        format!("The backup is complete, and can be restored.\n\n{rows}")
    }
}
