//! `sequor gateway`: exactly-once streams over HTTP, for programs in any language. It speaks the open protocol *Durable
//! Streams*, and keeps the streams as keys of the cluster. It also speaks etcd's API. A program of its own, because
//! brokers learn neither HTTP nor gRPC.
//!
//! | file | noun |
//! |---|---|
//! | `server.rs`, `door.rs`, `callers.rs` | sockets and their limits; who may come in, and in whose name the gateway asks |
//! | `watch_limit.rs` | how many watches, waiters and live streams a user may have |
//! | `site.rs`, `routes.rs` | which part answers a request; requests and answers of the protocol |
//! | `name.rs`, `offset.rs`, `cursor.rs`, `json.rs`, `answer.rs`, `refusal.rs` | what is in them |
//! | `keys.rs`, `about.rs`, `chunk.rs`, `parts.rs`, `producer.rs` | how a stream lies in the cluster |
//! | `streams.rs`, `creation.rs`, `removal.rs`, `transaction.rs` | finding, creating, forking and deleting |
//! | `restored.rs` | what becomes of streams when the cluster is restored from a backup |
//! | `append.rs`, `writer.rs`, `known.rs`, `rights.rs`, `group.rs` | appending: all who wait share a transaction |
//! | `reading.rs`, `feed.rs`, `news.rs`, `sse.rs` | reading, and waiting for more |
//! | `log.rs`, `author.rs` | the log itself, as a stream, and who writes there |
//! | `duty.rs`, `expiry.rs` | what one gateway does for all; cleaning up behind expired streams |
//! | `subscriptions/` | waking workers when there is something new |
//! | `etcd/` | etcd's API |
//! | `page/` | the live page |
//!
//! A gateway keeps nothing. There can be any number of them, and any of them can die at any moment.

mod etcd;
mod log;
mod page;
mod server;
mod streams;

use std::{net::SocketAddr, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use axum::http::Uri;
use clap::{Parser, ValueHint};
use sequor_client::{
    Client, Config,
    protocol::{Lineage, ListMembers, Reads},
};
use tokio::runtime;
use tracing_subscriber::filter::LevelFilter;
use xxhash_rust::xxh3::xxh3_64;

use sequor_cli_common::{parse, global::{Global, duration}, setting::unless_empty, exit::{Context as _, Exit, Failure, cannot}, interruption::Interruptions, remote, terminal::output};

use server::{callers::Callers, door::Door, site::Site, watch_limit::WATCHES_MAX};
use crate::{page::Pages, streams::Streams};
use streams::{routes::Gateway, write::writer::Writers};

/// How long an append waits for a leader, before its sender hears that nobody knows. The official clients wait 30 s.
const PATIENCE: Duration = Duration::from_secs(20);

const EXAMPLES: &str = "\
Streams are at http://ADDRESS/v1/stream/NAME, and etcd's clients use the same ADDRESS. Any number of gateways can \
serve one cluster: none of them keeps anything. `sequor dev` starts one by itself. A browser \
shows the cluster, live, at http://ADDRESS/.

Examples:
  sequor gateway
  curl -X PUT  localhost:4437/v1/stream/orders -H 'content-type: application/json'
  curl -X POST localhost:4437/v1/stream/orders -H 'content-type: application/json' -d '{\"id\":1}' \\
       -H 'producer-id: shop' -H 'producer-epoch: 0' -H 'producer-seq: 0'
  curl 'localhost:4437/v1/stream/orders?offset=-1&live=sse'
  etcdctl --endpoints 127.0.0.1:4437 put config/mode fast
  sequor gateway --listen 0.0.0.0:4437 --tls-cert gateway.pem --tls-key gateway.key --bearer-tokens tokens.txt";

/// Exactly-once streams over HTTP, and etcd's API, for programs in any language.
#[derive(Debug, Parser)]
#[command(name = "sequor gateway", bin_name = "sequor gateway", version, after_help = EXAMPLES, max_term_width = 110)]
struct Cli {
    #[command(flatten)]
    global: Global,

    /// Addresses to listen on, separated by commas. Any other than the loopback address needs TLS and tokens.
    #[arg(long, env = unless_empty("SEQUOR_GATEWAY_LISTEN"), value_name = "IP:PORT", default_value = "127.0.0.1:4437")]
    #[arg(value_delimiter = ',')]
    listen: Vec<SocketAddr>,

    /// The URL that etcd's clients are told for this gateway, such as https://gw1.example:2379. Default: the last address
    /// that it listens on, with the name of this machine in the place of 0.0.0.0.
    #[arg(long, env = unless_empty("SEQUOR_GATEWAY_ADVERTISE"), value_name = "URL", value_parser = url)]
    advertise: Option<String>,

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

    /// Maximum number of watches per user, at most 15000. Lock and election waiters, observers and streams with live
    /// readers count, too. Requests beyond it are rejected.
    #[arg(long, value_name = "N", default_value_t = WATCHES_MAX)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(WATCHES_MAX)))]
    max_watches: u16,

    /// The directory of the `sequor dev` that starts this gateway. The page has its buttons then.
    #[arg(long, value_name = "DIR", hide = true, conflicts_with = "bearer_tokens")]
    dev: Option<PathBuf>,
}

fn url(text: &str) -> Result<String, &'static str> {
    let is_one = |url: Uri| {
        matches!(url.scheme_str(), Some("http" | "https")) && url.port().is_some() && url.path() == "/"
    };
    let whole = text.parse().is_ok_and(is_one).then(|| text.trim_end_matches('/').to_owned());
    whole.ok_or("it has to be http://HOST:PORT or https://HOST:PORT")
}

/// How others reach an address that this machine listens on.
fn host(address: SocketAddr) -> String {
    match address.ip().is_unspecified() {
        true => format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), address.port()),
        false => address.to_string(),
    }
}

/// Does what the command line asks for. All that the program does.
pub fn main() -> ExitCode {
    let cli: Cli = match parse::read() {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    let global = cli.global.clone();
    sequor_cli_common::program::program("sequor gateway", &global, Some(LevelFilter::WARN), || {
        let runtime = runtime::Builder::new_multi_thread().enable_all().build();
        let runtime = runtime.map_err(cannot("start the runtime"))?;
        let done = runtime.block_on(run(cli));
        runtime.shutdown_background();
        done
    })
}

async fn run(cli: Cli) -> Result<(), Failure> {
    let open = cli.listen.iter().find(|address| !address.ip().is_loopback());
    if let Some(open) = open.filter(|_| cli.tls_cert.is_none() || cli.bearer_tokens.is_none()) {
        return Err(Exit::Usage.because(format!(
            "others can reach {open}: add --tls-cert, --tls-key and --bearer-tokens, or listen on 127.0.0.1"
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
    let (mut listeners, mut addresses) = (Vec::new(), Vec::new());
    for address in &cli.listen {
        let (listener, address) = server::listen(*address).await.context(|| {
            format!("cannot listen on {address}: choose another address with --listen. `sequor dev` has a gateway, too")
        })?;
        listeners.push(listener);
        addresses.push(address);
    }
    let (first, last) = (addresses[0], addresses[addresses.len() - 1]);
    let (client, history) = tokio::select! {
        biased;
        _ = stop.next() => return Ok(()),
        connected = connect(&config) => connected?,
    };
    let (streams, writers) =
        (Streams::new(client.clone(), history, cli.max_watches, None), Writers::default());
    let serves_others = open.is_some() || cli.bearer_tokens.is_some();
    tokio::spawn(streams::subscriptions::drive(streams.clone(), writers.clone(), serves_others));
    tokio::spawn(streams::lifecycle::expiry::clean(streams.clone()));
    let (long_poll, is_secure, room) = (cli.long_poll, tls.is_some(), streams::room(false));
    let callers = Arc::new(Callers::new(config, streams.clone()));
    let url = cli.advertise.unwrap_or_else(|| format!("{scheme}://{}", host(last)));
    let member = etcd::Member::join(client.clone(), history, url.clone()).await;
    let gateway = Gateway { callers, writers, streams, long_poll, room, is_secure, serves_others };
    let site = Site::new(door, gateway, member, Pages::new(cli.dev));
    output::say("sequor gateway", &format!("streams are at {scheme}://{first}/v1/stream/NAME"));
    output::say("sequor gateway", &format!("etcd's clients are served at {url}"));
    output::say("sequor gateway", &format!("see the cluster, live, at {scheme}://{}/", host(first)));
    server::serve(listeners, site, tls, stop.next()).await;
    client.close().await;
    Ok(())
}

/// Connects to the cluster, and asks for its history.
async fn connect(config: &Config) -> Result<(Client, u64), Failure> {
    let client = Client::connect(config).await?;
    // Any broker knows it, and tells everybody.
    let Lineage(history) = client.read(ListMembers, Reads::Stale).await?.genesis.lineage;
    Ok((client, xxh3_64(&history) % streams::offset::END))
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
