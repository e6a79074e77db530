//! `sequor instance`: runs a program and registers its version, so that migrations wait until no old version is
//! running.

use std::{ffi::OsString, time::Duration};

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, parse_session_ttl},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
    },
};
use sequor_migrate_state::Migrator;

use crate::{
    platform::require_linux,
    supervisor::{self, CommandArgs, WaitArgs},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A migration with the comment `-- requires: no instance below 42` waits until no older version is running. Once the \
migration has started, `sequor instance` rejects older versions with exit code 3.

The command is terminated if this machine has no connection to the cluster for longer than --ttl, because migrations \
may then proceed.

Examples:
  sequor instance shop --version 41 -- ./shop --port 8080
  sequor instance shop                                         list the running versions")]
pub(crate) struct InstanceArgs {
    /// Name of the program's migration set, as in `sequor migrate --name`.
    name: String,

    /// The version of the program, an increasing number.
    #[arg(long, value_name = "N", requires = "command")]
    version: Option<u64>,

    /// How long migrations wait for this instance when its machine or connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_session_ttl)]
    ttl: Duration,

    #[command(flatten)]
    supervision: CommandArgs,

    #[command(flatten)]
    wait: WaitArgs,

    /// The program to run. If omitted, the running versions are printed.
    #[arg(last = true, requires = "version")]
    command: Vec<OsString>,
}

pub(crate) async fn run(args: InstanceArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if args.version.is_some() {
        require_linux("instance -- COMMAND")?;
    }

    let client = connection::connect(global).await?;
    let migrator = Migrator::new(&client, &args.name);
    let Some(version) = args.version else {
        let versions =
            cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, async {
                Ok(migrator.instance_counts_by_version().await?)
            })
            .await?;
        let lines = versions.iter().map(|(version, count)| format!("version {version}: {count}\n"));
        return buffered_stdout::print(&lines.collect::<String>());
    };

    let mut interruptions = ShutdownSignalListener::listen()?;
    let register =
        args.wait.with_timeout(async { Ok(migrator.register_app_instance(version, args.ttl).await?) });
    let lease =
        cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, register).await?;
    let command = (args.supervision.build_command(&args.command), global);
    match supervisor::run_under_lease((client, lease.validity()), command, &mut interruptions, lease.revoke()).await {
        Err(failure) if failure.is::<supervisor::LockLostError>() => Err(CliExitCode::Precondition.with_message(
            "the command was terminated: the lease of this instance was not renewed, so migrations no longer wait \
             for this application version",
        )),
        done => done,
    }
}
