//! `sequor instance`: runs a program and says which version it is, so that migrations wait for the last old one.

use std::{ffi::OsString, time::Duration};

use sequor_jobs::Migrator;

use sequor_cli_common::{global::{Global, lifetime}, exit::{Exit, Failure}, interruption::Interruptions, remote, terminal::{output, waiting::{self, Told}}};
use crate::supervisor::{self, Command};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A migration with the comment `-- requires: no instance below 42` waits until no older version runs. From the moment at which it \
begins, no older version can start: `sequor instance` refuses it with exit code 3.

The command is ended if this machine has no connection to the cluster for longer than --ttl: migrations may go on then.

Examples:
  sequor instance shop --version 41 -- ./shop --port 8080
  sequor instance shop                                         which versions run")]
pub(crate) struct InstanceArgs {
    /// What the migrations of the program are called.
    name: String,

    /// The version of the program, a number that rises.
    #[arg(long, value_name = "N", requires = "command")]
    version: Option<u64>,

    /// How long migrations wait for this instance when its machine or connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = lifetime)]
    ttl: Duration,

    /// The program. Without it: prints the versions that run.
    #[arg(last = true, requires = "version")]
    command: Vec<OsString>,
}

pub(crate) async fn run(args: InstanceArgs, global: &Global) -> Result<(), Failure> {
    let client = remote::connect(global).await?;
    // As `sequor migrate` reads it.
    let migrator = Migrator::new(&client, args.name.trim_ascii());
    let Some(version) = args.version else {
        let versions =
            waiting::during(&client, Told::Person, async { Ok(migrator.versions().await?) }).await?;
        let lines = versions.iter().map(|(version, count)| format!("version {version}: {count}\n"));
        return output::print(&lines.collect::<String>());
    };
    let mut interruptions = Interruptions::listen()?;
    let begun = async { Ok(migrator.instance(version, args.ttl).await?) };
    let lease = waiting::during(&client, Told::Person, begun).await?;
    let command = (Command::new(&args.command), global);
    match supervisor::hold((client, lease.tenure()), command, &mut interruptions, lease.revoke()).await {
        Err(failure) if failure == supervisor::lost() => Err(Exit::Precondition.because(
            "the lease of this instance was not renewed, so migrations may go on. The command has ended",
        )),
        done => done,
    }
}
