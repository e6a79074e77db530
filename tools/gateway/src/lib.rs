//! `sequor gateway`: exactly-once streams over HTTP, for programs in any language. It speaks the open protocol *Durable
//! Streams*, and keeps the streams as keys of the cluster. A program of its own, because brokers do not learn HTTP.
//!
//! | file | noun |
//! |---|---|
//! | `server.rs`, `door.rs`, `callers.rs` | sockets and their limits; who may come in, and in whose name the gateway asks |
//! | `routes.rs` | requests and answers of the protocol |
//! | `name.rs`, `offset.rs`, `cursor.rs`, `json.rs`, `answer.rs`, `refusal.rs` | what is in them |
//! | `keys.rs`, `about.rs`, `chunk.rs`, `parts.rs`, `producer.rs` | how a stream lies in the cluster |
//! | `streams.rs`, `creation.rs`, `removal.rs` | finding, creating, forking and deleting |
//! | `restored.rs` | what becomes of streams when the cluster is restored from a backup |
//! | `writer.rs`, `known.rs`, `rights.rs`, `group.rs` | appending: all who wait share a transaction |
//! | `reading.rs`, `feed.rs`, `sse.rs` | reading, and waiting for more |
//! | `log.rs`, `author.rs` | the log itself, as a stream, and who writes there |
//! | `duty.rs`, `expiry.rs` | what one gateway does for all; cleaning up behind expired streams |
//! | `subscriptions/` | waking workers when there is something new |
//!
//! A gateway keeps nothing. There can be any number of them, and any of them can die at any moment.

mod about;
mod answer;
mod author;
mod callers;
mod chunk;
mod creation;
mod cursor;
mod door;
mod duty;
mod expiry;
mod feed;
mod group;
mod json;
mod keys;
mod known;
mod log;
mod name;
mod offset;
mod parts;
mod producer;
mod reading;
mod refusal;
mod removal;
mod restored;
mod rights;
mod routes;
mod server;
mod sse;
mod streams;
mod subscriptions;
mod writer;

use std::{net::SocketAddr, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use clap::{Parser, ValueHint};
use sequor_client::{
    Client, Config,
    protocol::{Lineage, ListMembers, Reads},
};
use tokio::runtime;
use tracing_subscriber::filter::LevelFilter;
use xxhash_rust::xxh3::xxh3_64;

use sequor_cli::{
    cli,
    exit::{Context as _, Exit, Failure, cannot},
    global::{Global, duration},
    interruption::Interruptions,
    output, remote,
    setting::unless_empty,
};

use crate::{
    callers::Callers,
    door::Door,
    routes::{Gateway, Site},
    streams::Streams,
};

/// How long an append waits for a leader, before its sender hears that nobody knows. The official clients wait 30 s.
const PATIENCE: Duration = Duration::from_secs(20);

const EXAMPLES: &str = "\
Streams are at http://ADDRESS/v1/stream/NAME. Any number of gateways can serve one cluster: none of them keeps anything. \
`sequor dev` starts one by itself.

Examples:
  sequor gateway
  curl -X PUT  localhost:4437/v1/stream/orders -H 'content-type: application/json'
  curl -X POST localhost:4437/v1/stream/orders -H 'content-type: application/json' -d '{\"id\":1}' \\
       -H 'producer-id: shop' -H 'producer-epoch: 0' -H 'producer-seq: 0'
  curl 'localhost:4437/v1/stream/orders?offset=-1&live=sse'
  sequor gateway --listen 0.0.0.0:4437 --tls-cert gateway.pem --tls-key gateway.key --bearer-tokens tokens.txt";

/// Exactly-once streams over HTTP, for programs in any language.
#[derive(Debug, Parser)]
#[command(name = "sequor gateway", bin_name = "sequor gateway", version, after_help = EXAMPLES, max_term_width = 110)]
struct Cli {
    #[command(flatten)]
    global: Global,

    /// Address to listen on. Any other than the loopback address needs TLS and tokens.
    #[arg(long, env = unless_empty("SEQUOR_GATEWAY_LISTEN"), value_name = "IP:PORT", default_value = "127.0.0.1:4437")]
    listen: SocketAddr,

    /// Certificate of this gateway, as a PEM file.
    #[arg(long, value_name = "FILE", requires = "tls_key", value_hint = ValueHint::FilePath)]
    tls_cert: Option<PathBuf>,

    /// Its private key, as a PEM file.
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_hint = ValueHint::FilePath)]
    tls_key: Option<PathBuf>,

    /// File with a name and a token in each line. Without one of them, nobody may come in. The rules of the name count.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    bearer_tokens: Option<PathBuf>,

    /// How long a long-poll waits for the next message.
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = duration)]
    long_poll: Duration,
}

/// Does what the command line asks for. All that the program does.
pub fn main() -> ExitCode {
    let cli: Cli = match cli::read() {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    let global = cli.global.clone();
    sequor_cli::program("sequor gateway", &global, Some(LevelFilter::WARN), || {
        let runtime = runtime::Builder::new_multi_thread().enable_all().build();
        let runtime = runtime.map_err(cannot("start the runtime"))?;
        let done = runtime.block_on(run(cli));
        runtime.shutdown_background();
        done
    })
}

async fn run(cli: Cli) -> Result<(), Failure> {
    if !cli.listen.ip().is_loopback() && (cli.tls_cert.is_none() || cli.bearer_tokens.is_none()) {
        return Err(Exit::Usage.because(format!(
            "others can reach {}: add --tls-cert, --tls-key and --bearer-tokens, or listen on 127.0.0.1",
            cli.listen
        )));
    }
    let tls = match (&cli.tls_cert, &cli.tls_key) {
        (Some(cert), Some(key)) => {
            Some(server::tls(cert, key).context(|| "cannot use the certificate".to_owned())?)
        }
        _ => None,
    };
    let door = match &cli.bearer_tokens {
        Some(path) => Door::with_tokens(path).context(|| "cannot use the tokens".to_owned())?,
        None => Door::default(),
    };
    let mut stop = Interruptions::listen()?;
    let mut config = remote::config(&cli.global)?;
    if !cli.global.deadline.is_given() {
        config.deadline = PATIENCE;
    }
    let scheme = if tls.is_some() { "https" } else { "http" };
    let (listener, address) = server::listen(cli.listen).await.context(|| {
        let address = cli.listen;
        format!("cannot listen on {address}: choose another address with --listen. `sequor dev` has a gateway, too")
    })?;
    let (client, history) = tokio::select! {
        biased;
        _ = stop.next() => return Ok(()),
        connected = connect(&config) => connected?,
    };
    let streams = Streams::new(client.clone(), history, None);
    let serves_others = !cli.listen.ip().is_loopback() || cli.bearer_tokens.is_some();
    tokio::spawn(subscriptions::drive(streams.clone(), serves_others));
    tokio::spawn(expiry::clean(streams.clone()));
    let (long_poll, is_secure, room) = (cli.long_poll, tls.is_some(), routes::room(false));
    let callers = Arc::new(Callers::new(config, streams.clone()));
    let gateway = Gateway { callers, streams, long_poll, room, is_secure, serves_others };
    let site = Site::new(door, gateway);
    output::say("sequor gateway", &format!("streams are at {scheme}://{address}/v1/stream/NAME"));
    server::serve(listener, site, tls, stop.next()).await;
    client.close().await;
    Ok(())
}

/// Connects to the cluster, and asks for its history.
async fn connect(config: &Config) -> Result<(Client, u64), Failure> {
    let client = Client::connect(config).await?;
    // Any broker knows it, and tells everybody.
    let Lineage(history) = client.read(ListMembers, Reads::Stale).await?.genesis.lineage;
    Ok((client, xxh3_64(&history) % offset::END))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
