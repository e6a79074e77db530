//! `sequor certs rotate-ca`: guides the operator through the three rounds of a CA rotation.
//!
//! [`sequor_broker::setup`] creates the files. This module prints where they must be copied before the next round.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use sequor_broker::setup::{CaKind, CaRotationPhase, ClusterDir, SetupError};
use sequor_cli_common::{
    exit_codes::CliError,
    terminal::{buffered_stdout, sanitize::sanitize_path, shell_quoting},
};

use super::validity::{DAYS_MAX, validity_from_days};
use crate::broker_errors::to_failure;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Run the three rounds in this order. Copy the files that a round lists before you start the next one:
  trust    creates a new CA; brokers and clients trust both the old and the new one
  renew    issues new keys and certificates, signed by the new CA
  finish   removes the old CA, so that stolen certificates are rejected

The cluster stays available, and nothing needs a restart. Repeating a round changes nothing.

Examples:
  sequor certs rotate-ca prod                          show the progress and the next round
  sequor certs rotate-ca prod trust
  sequor certs rotate-ca prod trust --only clients     if only a client's key was stolen")]
pub(super) struct RotationArgs {
    /// Directory that `certs init` created.
    dir: PathBuf,

    /// The round to run. Default: only print which round is next.
    round: Option<RotationRoundArg>,

    /// Rotate only one of the two CAs. Use the same value in all rounds.
    #[arg(long, value_name = "CA")]
    only: Option<CaName>,

    /// Validity in days of the certificates that `renew` issues. Default: 365 for clients; broker certificates never
    /// expire.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
    days: Option<u32>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RotationRoundArg {
    Trust,
    Renew,
    Finish,
}

/// One of the two CAs, named after the certificates that it signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum CaName {
    Brokers,
    Clients,
}

impl RotationRoundArg {
    fn to_phase(self) -> CaRotationPhase {
        match self {
            Self::Trust => CaRotationPhase::Trust,
            Self::Renew => CaRotationPhase::Renew,
            Self::Finish => CaRotationPhase::Finish,
        }
    }
}

pub(super) fn run(args: &RotationArgs) -> Result<(), CliError> {
    let cluster = ClusterDir::open(&args.dir).map_err(to_failure)?;
    let kinds: &[CaKind] = match args.only {
        None => &[CaKind::Peers, CaKind::Clients],
        Some(CaName::Brokers) => &[CaKind::Peers],
        Some(CaName::Clients) => &[CaKind::Clients],
    };
    let Some(round) = args.round.map(RotationRoundArg::to_phase) else {
        return buffered_stdout::print(&describe_progress(&cluster, &args.dir)?);
    };

    let mut unchanged = Vec::new();
    for kind in kinds {
        match cluster.rotate_ca(*kind, round, validity_from_days(args.days)) {
            // One CA may have completed this round already, if an earlier `rotate-ca` was interrupted.
            Err(error @ SetupError::NoRotation { .. }) => unchanged.push(error),
            rotated => _ = rotated.map_err(to_failure)?,
        }
    }

    if unchanged.len() == kinds.len() {
        return Err(to_failure(unchanged.remove(0)));
    }

    let mut text =
        format!("{}\n\n{}", describe_round(round), describe_files_to_copy(&cluster, kinds, round)?);
    text += "\nRunning brokers and clients reload the files within 15 seconds. A broker then logs: reloaded \
         the certificates.\n";

    text += &match next_phase(round) {
        Some(next) => {
            format!(
                "When all of them have the files:\n\n  {}\n",
                rotation_command_line(&args.dir, next, args.only)
            )
        }
        None => {
            "The old certificates are then rejected, and connections that use them are closed.\n".to_owned()
        }
    };
    buffered_stdout::print(&text)
}

/// Describes the progress of the rotation of each CA, and the next command to run.
fn describe_progress(cluster: &ClusterDir, dir: &Path) -> Result<String, CliError> {
    let peers = cluster.next_rotation_phase(CaKind::Peers).map_err(to_failure)?;
    let clients = cluster.next_rotation_phase(CaKind::Clients).map_err(to_failure)?;
    let parts = if peers == clients {
        vec![(peers, "broker and client CAs", None)]
    } else {
        vec![(peers, "broker CA", Some(CaName::Brokers)), (clients, "client CA", Some(CaName::Clients))]
    };

    let mut text = String::new();
    for (round, ca, only) in parts {
        let status = match round {
            CaRotationPhase::Trust => "no rotation is in progress; to start one",
            CaRotationPhase::Renew => "every machine must now trust both CAs; after that",
            CaRotationPhase::Finish => "every machine must now get its new certificate; after that",
        };
        text += &format!("{ca}: {status}:\n  {}\n", rotation_command_line(dir, round, only));
    }
    Ok(text)
}

fn describe_round(round: CaRotationPhase) -> &'static str {
    match round {
        CaRotationPhase::Trust => {
            "Round 1 of 3: brokers and clients trust the new CA in addition to the old one."
        }
        CaRotationPhase::Renew => {
            "Round 2 of 3: brokers and clients get new keys and certificates, signed by the new CA."
        }
        CaRotationPhase::Finish => "Round 3 of 3: brokers and clients stop trusting the old CA.",
    }
}

fn next_phase(round: CaRotationPhase) -> Option<CaRotationPhase> {
    match round {
        CaRotationPhase::Trust => Some(CaRotationPhase::Renew),
        CaRotationPhase::Renew => Some(CaRotationPhase::Finish),
        CaRotationPhase::Finish => None,
    }
}

fn rotation_command_line(dir: &Path, round: CaRotationPhase, only: Option<CaName>) -> String {
    let only = match only {
        None => "",
        Some(CaName::Brokers) => " --only brokers",
        Some(CaName::Clients) => " --only clients",
    };
    format!("sequor certs rotate-ca {} {}{only}", shell_quoting::quote_path(dir), round.name())
}

/// Lists which files must be copied to which machines.
fn describe_files_to_copy(
    cluster: &ClusterDir,
    kinds: &[CaKind],
    round: CaRotationPhase,
) -> Result<String, CliError> {
    let mut text = format!("Copy from {}:\n", sanitize_path(cluster.path()));
    let peers = kinds.contains(&CaKind::Peers);
    let clients = kinds.contains(&CaKind::Clients);
    if round == CaRotationPhase::Renew {
        for name in cluster.certificate_names().map_err(to_failure)? {
            let is_broker = name.starts_with("broker-");
            if if is_broker { peers } else { clients } {
                let to = if is_broker { "to its machine" } else { "to the client that uses it" };
                text += &format!("  {name}.pem and {name}.key   {to}\n");
            }
        }
        return Ok(text);
    }

    let files = match (peers, clients) {
        (true, true) => "ca-peers.pem and ca-clients.pem",
        (true, false) => "ca-peers.pem",
        _ => "ca-clients.pem",
    };
    text += &format!("  {files}   to each broker\n");
    if peers {
        text += "  ca-peers.pem   to each client\n";
    }
    Ok(text)
}
