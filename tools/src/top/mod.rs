//! `sequor top`: the cluster on one screen, anew each second.
//!
//! | file | noun |
//! |---|---|
//! | `sheet.rs` | the tables: what an overview is in words, and in which order |
//! | `view.rs` | what the user has chosen with keys, and where everything is on the screen |
//! | `terminal.rs` | the keys that come in, and the cells that go out |
//!
//! The figures are those of `overview/`, which the gateway's page shows, too.

mod sheet;
mod terminal;
mod view;

use std::io::{self, IsTerminal as _};

use tokio::sync::watch;

use self::{
    sheet::{Order, Sheet},
    terminal::{Input, Key, Terminal},
    view::View,
};
use sequor_cli_common::{global::{Global, Shape}, exit::{Failure, cannot}, interruption::Interruptions, overview::{Lookout, Overview}, remote, terminal::output};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
It shows the brokers, consumer groups, locks and schedules, and what has happened since it began. It only reads, and \
needs the rule `read state` for the lists.

Keys:
  up, down, k, j    choose a row
  tab               go to the next table
  enter             look closer at the row, and back
  s                 sort by name, or with the busiest and those in trouble first
  q                 leave

Without a terminal, or with -o, it looks for a second, prints one round and ends. Exit code 4: no broker answers. \
5: no leader has a majority.

Examples:
  sequor top
  sequor top -o json | jq '.brokers[] | {id, version: .figures.version}'")]
pub(crate) struct TopArgs {
    /// Print one round in this form, also on a terminal.
    #[arg(short, long)]
    output: Option<Shape>,
}

pub(crate) async fn run(args: TopArgs, global: &Global) -> Result<(), Failure> {
    let client = remote::connect(global).await?;
    let mut lookout = Lookout::new(client.clone()).await?;
    let done = match args.output {
        None if io::stdin().is_terminal() && io::stdout().is_terminal() => follow(lookout).await,
        shape => print(lookout.look_twice().await, shape.unwrap_or(Shape::Table)),
    };
    client.close().await;
    done
}

fn print(overview: Overview, shape: Shape) -> Result<(), Failure> {
    output::print(&match shape {
        Shape::Json => serde_json::to_string(&overview).expect("it has string keys") + "\n",
        Shape::Table => {
            let sheets = Sheet::all(&overview, Order::Name).map(|sheet| sheet.text());
            format!("{}\n\n{}", sheet::headline(&overview).1, sheets.join("\n"))
        }
    })?;
    overview.failure.map_or(Ok(()), Err)
}

/// Draws each round, until the user leaves. A round that waits for a silent broker delays no key.
async fn follow(mut lookout: Lookout) -> Result<(), Failure> {
    let mut stop = Interruptions::listen()?;
    let (tell, mut rounds) = watch::channel(lookout.look().await);
    let looking = async {
        loop {
            lookout.rest().await;
            tell.send_replace(lookout.look().await);
        }
    };
    let (mut terminal, mut view) = (Terminal::enter()?, View::default());
    let drawing = async {
        loop {
            let mut screen = terminal.blank();
            view.draw(&rounds.borrow_and_update(), &mut screen);
            terminal.show(screen).await?;
            tokio::select! {
                _ = rounds.changed() => {}
                input = terminal.input() => match input.map_err(cannot("read from the terminal"))? {
                    Input::Resized => {}
                    Input::Key(Key::Suspend) => terminal.suspend().await?,
                    Input::Key(key) if view.press(key, &rounds.borrow()) => {}
                    Input::Key(_) => return Ok(()),
                },
            }
        }
    };
    tokio::select! {
        done = drawing => done,
        signal = stop.next() => Err(signal.as_code()),
        never = looking => never,
    }
}
