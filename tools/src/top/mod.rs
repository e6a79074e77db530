//! `sequor top`: a live dashboard of the cluster, refreshed every second.
//!
//! | file | contents |
//! |---|---|
//! | `log_activity.rs` | reads the producers and the newest records |
//! | `tables.rs` | builds and sorts the tables of an overview |
//! | `screen_layout.rs` | the selection state and the screen layout |
//! | `terminal.rs` | reads keys and draws cells |
//!
//! The other data comes from `sequor_cli_common::cluster_monitor`, which the gateway's web UI also uses.

mod log_activity;
mod screen_layout;
mod tables;
mod terminal;

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use sequor_cli_common::{
    cluster_monitor::{ClusterOverview, OverviewPoller},
    connection,
    exit_codes::{CliError, wrap_action_error},
    global_flags::{GlobalArgs, OutputFormat},
    signals::ShutdownSignalListener,
    terminal::buffered_stdout,
};
use sequor_client::Client;
use tokio::{sync::watch, time::sleep};

use self::{
    log_activity::LogActivity,
    screen_layout::{DashboardState, KEYS_HELP},
    tables::{SortOrder, TopTable},
    terminal::{KeyAction, Terminal, TerminalEvent},
};

/// Pause between two reads of the producers and the newest records.
const ACTIVITY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
#[command(after_help = format!("\
Shows the brokers, topics, consumer groups, producers, locks and schedules, the events since it started and, if there \
is space, the newest records. It only reads. The lists need the ACL rule `read state`, and the records `read log`.

{KEYS_HELP}

Without a terminal, or with -o, it samples for one second, prints the result and exits. Exit code 4: no broker \
responds. 5: no leader with a quorum responds.

Examples:
  sequor top
  sequor top -o json | jq '.brokers[] | {{id, version: .metrics.version}}'"))]
pub(crate) struct TopArgs {
    /// Print a single snapshot in this format and exit, even on a terminal.
    #[arg(short, long)]
    output: Option<OutputFormat>,
}

pub(crate) async fn run(args: TopArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let client = connection::connect(global).await?;
    let mut poller = OverviewPoller::new(client.clone()).await?;
    let done = match args.output {
        None if io::stdin().is_terminal() && io::stdout().is_terminal() => {
            run_interactive(&client, poller).await
        }
        format => {
            let mut activity = LogActivity::default();
            let (overview, ()) =
                tokio::join!(poller.poll_with_rates(), activity.refresh_producers_and_topics(&client));
            print(overview, &activity, format.unwrap_or(OutputFormat::Table))
        }
    };
    client.close_without_flush().await;
    done
}

fn print(overview: ClusterOverview, activity: &LogActivity, format: OutputFormat) -> Result<(), CliError> {
    buffered_stdout::print(&match format {
        OutputFormat::Json => serde_json::to_string(&overview).expect("all map keys are strings") + "\n",
        OutputFormat::Table => {
            let tables = TopTable::build_all(&overview, activity, SortOrder::Name, usize::MAX);
            let tables: Vec<_> = tables.iter().map(TopTable::render_text).collect();
            format!("{}\n\n{}", tables::health_headline(&overview).1, tables.join("\n"))
        }
    })?;
    overview.failure.map_or(Ok(()), Err)
}

/// Redraws after each poll until the user quits. A poll that waits for an unreachable broker does not delay key
/// presses.
async fn run_interactive(client: &Client, mut poller: OverviewPoller) -> Result<(), CliError> {
    let mut stop = ShutdownSignalListener::listen()?;
    let (overview_tx, mut overview_rx) = watch::channel(poller.poll().await);
    let polling = async {
        loop {
            poller.wait_for_next_poll().await;
            overview_tx.send_replace(poller.poll().await);
        }
    };

    let (activity_tx, mut activity_rx) = watch::channel(LogActivity::default());
    let reading = async {
        let mut activity = LogActivity::default();
        loop {
            activity.refresh_producers_and_topics(client).await;
            activity.refresh_newest_records(client).await;
            activity_tx.send_replace(activity.clone());
            sleep(ACTIVITY_INTERVAL).await;
        }
    };

    let mut terminal = Terminal::enter_full_screen()?;
    let mut view = DashboardState::default();
    let drawing = async {
        loop {
            let mut screen = terminal.blank_frame();
            view.draw(&overview_rx.borrow_and_update(), &activity_rx.borrow_and_update(), &mut screen);
            terminal.draw_frame(screen).await?;

            tokio::select! {
                _ = overview_rx.changed() => {}
                _ = activity_rx.changed() => {}
                input = terminal.next_event() => match input.map_err(wrap_action_error("read from the terminal"))? {
                    TerminalEvent::Resized => {}
                    TerminalEvent::Key(KeyAction::Suspend) => terminal.suspend().await?,
                    TerminalEvent::Key(key) if view.handle_key(key, &overview_rx.borrow(), &activity_rx.borrow()) => {}
                    TerminalEvent::Key(_) => return Ok(()),
                },
            }
        }
    };

    tokio::select! {
        done = drawing => done,
        signal = stop.next() => Err(signal.to_silent_exit()),
        never = polling => never,
        never = reading => never,
    }
}
