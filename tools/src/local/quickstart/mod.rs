//! `sequor quickstart`: appends a file to a cluster of its own, causes the failures that sequor must survive, and
//! checks the result.
//!
//! | file | noun |
//! |---|---|
//! | `input.rs` | the file |
//! | `scenario.rs` | the steps, with every failure |
//! | `report.rs` | what the command prints, and whether every check held |
//! | `next.rs` | commands to try afterwards |
//!
//! It ends with the table of `sequor bench`.
//!
//! The exit code is the verdict. The last line says *exactly once* only if every check held.

mod input;
mod next;
mod report;
mod scenario;

use std::path::PathBuf;

use sequor_client::{Client, Config};

use self::{
    input::Input,
    report::Report,
    scenario::{LINES_MIN, Scenario},
};
use sequor_cli_common::{global::Global, exit::Failure, interruption::Interruptions, terminal::{output, visible::visible, words::count}};
use crate::local::{bench::{Sweep, bar}, cluster::{Cluster, wait_for_leader}, place::Place};

/// Brokers in the cluster: the smallest number that survives the death of one.
const BROKERS: usize = 3;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The cluster lives in a temporary directory, which is removed at the end. Set TMPDIR to choose the disk. Ctrl-C (exit \
code 130), SIGTERM (143) and SIGHUP (129) remove it, too.

Examples:
  sequor quickstart
  sequor quickstart /var/log/syslog --keep ./kept
  sequor quickstart --batch 1,100 --in-flight 64 --size 512 --seconds 10")]
pub(crate) struct QuickstartArgs {
    /// The file to append, with at least 50 lines. Default: a file that comes with sequor.
    file: Option<PathBuf>,

    /// Create the cluster in this directory, and keep it.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,

    #[command(flatten)]
    sweep: Sweep,
}

pub(crate) async fn run(args: QuickstartArgs, global: &Global) -> Result<(), Failure> {
    let mut interruptions = Interruptions::listen()?;
    // A signal drops an unfinished scenario, which stops and removes its cluster.
    interruptions.during(play(args, global)).await
}

async fn play(args: QuickstartArgs, global: &Global) -> Result<(), Failure> {
    args.sweep.check()?;
    let input = Input::read(args.file.as_deref(), LINES_MIN).await?;
    let place = Place::new(args.keep.clone(), "sequor-quickstart-")?;
    let mut cluster = Cluster::start(place.path(), BROKERS)?;
    let mut config = Config::load(cluster.context())?;
    // Its brokers have just been started, and may not listen yet.
    let deadline = global.deadline.get()?;
    (config.deadline, config.absence) = (deadline, deadline);

    let mut report = Report::default();
    let lines = count(input.lines.len() as u64, "line");
    let bytes = count(input.bytes.len() as u64, "byte");
    output::tell(&format!("sequor quickstart: {}, {lines}, {bytes}\n\n", visible(&input.name)))?;
    let progress = bar("{bar:40} {human_pos} of {human_len} lines");
    Scenario {
        cluster: &mut cluster,
        config: &config,
        input: &input,
        report: &mut report,
        progress: &progress,
    }
    .play()
    .await?;

    let client = Client::connect(&config).await?;
    wait_for_leader(&mut cluster, &client, &config).await?;
    let rows = args.sweep.measure(client).await?;
    output::tell(&format!("\n{}", args.sweep.table(&rows)))?;
    output::tell(&next::commands(&place, global.context.is_some()))?;
    let held = report.verdict()?;
    output::tell(&format!("\nexactly once: {lines}, and all {held} checks held\n"))
}
