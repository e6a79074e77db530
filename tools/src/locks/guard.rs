//! `sequor guard`: lists and removes guards. A guard lets only the holder of a lock write to a scope.

use serde::Serialize;

use sequor_client::{
    Client,
    protocol::{Guard, Scope},
};

use sequor_cli_common::{global::{Global, Shape}, exit::{Exit, Failure}, remote, terminal::{output::Output, table::{Table, Tone}, visible::visible, waiting::{self, Told}}};
use crate::command_line::scope::{scope, scope_word};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
`sequor lock --guard SCOPE` guards some keys or records: only the holder of the lock can write to them. When the \
holder is gone, nobody can write there until somebody takes the lock again, or you remove the guard here.

Examples:
  sequor guard list
  sequor guard remove deploy/ --yes")]
pub(crate) struct GuardArgs {
    #[command(subcommand)]
    command: GuardCommand,
}

#[derive(Debug, clap::Subcommand)]
enum GuardCommand {
    /// List all guards, and whether a holder is alive.
    #[command(after_help = "\
Examples:
  sequor guard list -o json")]
    List {
        /// How to print the list: a table, or one JSON object a line.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// Remove a guard: everybody can write there again.
    #[command(after_help = "\
The holder of the lock goes on, but others can write at the same time.

Examples:
  sequor guard remove deploy/ --yes
  sequor guard remove producer:import --yes")]
    Remove {
        /// The guarded scope, as it was given to `sequor lock --guard`.
        #[arg(value_parser = scope)]
        scope: Scope,
        /// Confirm the removal.
        #[arg(long)]
        yes: bool,
    },
}

/// A guard, as JSON.
#[derive(Debug, Serialize)]
struct Shown {
    scope: String,
    token: u64,
    lease: u64,
    held: bool,
}

pub(crate) async fn run(args: GuardArgs, global: &Global) -> Result<(), Failure> {
    if let GuardCommand::Remove { yes: false, .. } = args.command {
        return Err(Exit::Usage.because(
            "nothing was done: whoever relies on the guard is not the only one to write then. Say --yes to do it",
        ));
    }
    let client = remote::connect(global).await?;
    let work = async {
        match args.command {
            GuardCommand::List { output } => list(&client, output).await,
            GuardCommand::Remove { scope, .. } => remove(&client, scope).await,
        }
    };
    waiting::during(&client, Told::Person, work).await?;
    client.close().await;
    Ok(())
}

async fn list(client: &Client, shape: Shape) -> Result<(), Failure> {
    let mut output = Output::new();
    let mut table = Table::new(["scope", "token", "lease", "state"]);
    for Guard { scope, token, lease, is_held } in client.guards().await? {
        let scope = scope_word(&scope);
        if shape == Shape::Json {
            output.push_json(&Shown { scope, token: token.0, lease: lease.0, held: is_held });
            continue;
        }
        let (tone, state) =
            if is_held { (Tone::Plain, "held") } else { (Tone::Bad, "nobody may write there") };
        table.row(tone, [visible(&scope), token.to_string(), lease.to_string(), state.to_owned()]);
    }
    if shape == Shape::Table {
        output.buffer().extend_from_slice(table.text(1..3).as_bytes());
    }
    output.flush().await
}

async fn remove(client: &Client, scope: Scope) -> Result<(), Failure> {
    match client.unguard(scope.clone()).await? {
        true => Ok(()),
        false => Err(Exit::Precondition.because(format!("there is no guard on {scope}"))),
    }
}
