//! `sequor certs rotate-authority`: leads through the three rounds in which a cluster changes its authorities.
//!
//! [`sequor_broker::setup`] makes the files. This says where they have to go before the next round.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use sequor_broker::setup::{ClusterDir, Kind, Round, SetupError};

use super::validity::{DAYS_MAX, validity};
use crate::broker_errors::to_failure;
use sequor_cli_common::{exit::Failure, terminal::{output, shell, visible::visible_path}};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The three rounds, in this order. Copy the files that a round names before you begin the next one:
  trust    makes a new authority; everybody trusts it beside the old one
  renew    makes new keys and certificates for all, signed by the new authority
  finish   nobody trusts the old authority any more: certificates that were stolen are refused

The cluster serves meanwhile, and nothing has to be restarted. A round that is repeated changes nothing.

Examples:
  sequor certs rotate-authority prod                          how far it is, and what comes next
  sequor certs rotate-authority prod trust
  sequor certs rotate-authority prod trust --only clients     if only the key of a client was stolen")]
pub(super) struct RotationArgs {
    /// Directory that `certs init` created.
    dir: PathBuf,

    /// The round to carry out. Default: none, only say which one comes next.
    round: Option<RoundName>,

    /// Change one authority alone. Use the same value in all rounds.
    #[arg(long, value_name = "WHOSE")]
    only: Option<Whose>,

    /// Let the certificates of the round `renew` expire after this many days. Default: those of clients after 365,
    /// those of brokers never.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
    days: Option<u32>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RoundName {
    Trust,
    Renew,
    Finish,
}

/// Whom an authority certifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Whose {
    Brokers,
    Clients,
}

impl RoundName {
    fn round(self) -> Round {
        match self {
            Self::Trust => Round::Trust,
            Self::Renew => Round::Renew,
            Self::Finish => Round::Finish,
        }
    }
}

pub(super) fn run(args: &RotationArgs) -> Result<(), Failure> {
    let made = ClusterDir::open(&args.dir).map_err(to_failure)?;
    let kinds: &[Kind] = match args.only {
        None => &[Kind::Peers, Kind::Clients],
        Some(Whose::Brokers) => &[Kind::Peers],
        Some(Whose::Clients) => &[Kind::Clients],
    };
    let Some(round) = args.round.map(RoundName::round) else {
        return output::print(&state(&made, &args.dir)?);
    };
    let mut idle = Vec::new();
    for kind in kinds {
        match made.rotate(*kind, round, validity(args.days)) {
            // One authority may be through already, if this command was interrupted.
            Err(error @ SetupError::NoChange { .. }) => idle.push(error),
            rotated => _ = rotated.map_err(to_failure)?,
        }
    }
    if idle.len() == kinds.len() {
        return Err(to_failure(idle.remove(0)));
    }
    let mut text = format!("{}\n\n{}", meaning(round), copies(&made, kinds, round)?);
    text += "\nBrokers and clients that run take the new files within 15 seconds. A broker then logs: new certificates are in \
             use.\n";
    text += &match next(round) {
        Some(next) => {
            format!("When all of them have the files:\n\n  {}\n", command(&args.dir, next, args.only))
        }
        None => {
            "From then on the old certificates are refused, and connections that were made with them end.\n"
                .to_owned()
        }
    };
    output::print(&text)
}

/// How far the change of each authority is.
fn state(made: &ClusterDir, dir: &Path) -> Result<String, Failure> {
    let (peers, clients) = (made.next_round(Kind::Peers).map_err(to_failure)?, made.next_round(Kind::Clients).map_err(to_failure)?);
    let parts = match peers == clients {
        true => vec![(peers, "authorities of brokers and clients", None)],
        false => vec![
            (peers, "authority of brokers", Some(Whose::Brokers)),
            (clients, "authority of clients", Some(Whose::Clients)),
        ],
    };
    let mut text = String::new();
    for (round, whose, only) in parts {
        let is_at = match round {
            Round::Trust => "no change is under way; this begins one",
            Round::Renew => "all are to trust both authorities now; when they do",
            Round::Finish => "all are to have new certificates now; when they have",
        };
        text += &format!("{whose}: {is_at}:\n  {}\n", command(dir, round, only));
    }
    Ok(text)
}

fn meaning(round: Round) -> &'static str {
    match round {
        Round::Trust => "Round 1 of 3: everybody is to trust the new authority beside the old one.",
        Round::Renew => {
            "Round 2 of 3: everybody has a new key and a new certificate, signed by the new authority."
        }
        Round::Finish => "Round 3 of 3: nobody is to trust the old authority any more.",
    }
}

fn next(round: Round) -> Option<Round> {
    match round {
        Round::Trust => Some(Round::Renew),
        Round::Renew => Some(Round::Finish),
        Round::Finish => None,
    }
}

fn command(dir: &Path, round: Round, only: Option<Whose>) -> String {
    let only = match only {
        None => "",
        Some(Whose::Brokers) => " --only brokers",
        Some(Whose::Clients) => " --only clients",
    };
    format!("sequor certs rotate-authority {} {}{only}", shell::word(dir), round.name())
}

/// Which files have to get where.
fn copies(made: &ClusterDir, kinds: &[Kind], round: Round) -> Result<String, Failure> {
    let mut text = format!("Copy from {}:\n", visible_path(made.path()));
    let (peers, clients) = (kinds.contains(&Kind::Peers), kinds.contains(&Kind::Clients));
    if round == Round::Renew {
        for name in made.certified().map_err(to_failure)? {
            let is_broker = name.starts_with("broker-");
            if if is_broker { peers } else { clients } {
                let to = if is_broker { "to its machine" } else { "to whoever uses it" };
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
