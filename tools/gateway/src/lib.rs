//! `sequor gateway` serves the log over HTTP, etcd's API, Kafka's protocol and the web UI. It is a separate process,
//! so that brokers serve neither HTTP nor gRPC.
//!
//! | module | contents |
//! |---|---|
//! | `server/` | listeners, authentication, users and limits. It is the only module that a protocol imports |
//! | `dispatch.rs` | selects the protocol of each HTTP request |
//! | `log/` | the log and its topics over HTTP |
//! | `ids.rs` | id sequences over HTTP |
//! | `etcd/` | etcd's API |
//! | `kafka/` | Kafka's protocol |
//! | `web_ui/` | the web UI |
//!
//! A gateway is stateless. Any number of gateways can run, and any of them can crash at any time.

mod dispatch;
mod etcd;
mod ids;
mod kafka;
mod log;
mod server;
mod web_ui;

use std::{net::SocketAddr, num::NonZeroU32, path::PathBuf, sync::Arc, time::Duration};

use axum::http::Uri;
use clap::ValueHint;
use prometheus_client::registry::Registry;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode, ErrorContext as _, wrap_action_error},
    flag_or_env::env_unless_empty,
    global_flags::{GlobalArgs, parse_duration},
    process_lifecycle::exit_when_stdin_closes,
    signals::{ShutdownSignal, ShutdownSignalListener},
    terminal::buffered_stdout,
};
use sequor_client::{
    CallError, Client, Config,
    protocol::{ListMembersRequest, ReadConsistency, Rejection, Timeline, partition::PARTITIONS_MAX},
};
use server::{
    Protocol,
    auth::Authenticator,
    bearer_tokens::BearerTokens,
    state::GatewayState,
    tls::{ReloadingAcceptor, TlsPaths},
    watch_limit::WATCHES_MAX,
};
use tokio::runtime;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    dispatch::Dispatcher,
    etcd::EtcdApi,
    kafka::{AdvertisedAddress, KafkaServer},
    log::LogApi,
    server::request_body::BodyMemory,
    web_ui::WebUi,
};

/// The default request timeout: how long an append waits for a leader before its outcome is reported as unknown. The
/// official Durable Streams clients wait 30 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

const EXAMPLES: &str = "\
Topics are at http://ADDRESS/v1/log/TOPIC. With --etcd, etcd clients use the same ADDRESS. Gateways are stateless, so \
any number of them can serve one cluster. `sequor dev` starts one automatically. The web UI is at http://ADDRESS/.

Examples:
  sequor gateway
  curl -X POST localhost:4437/v1/log/orders -H 'content-type: application/json' -d '{\"id\":1}' \\
       -H 'producer-id: shop' -H 'producer-epoch: 0' -H 'producer-seq: 0'
  curl 'localhost:4437/v1/log/orders?offset=-1&live=sse'
  sequor gateway --etcd
  etcdctl --endpoints 127.0.0.1:4437 put config/mode fast
  sequor gateway --kafka-listen 127.0.0.1:9092
  sequor gateway --listen 0.0.0.0:4437 --tls-cert gateway.pem --tls-key gateway.key --bearer-tokens tokens.txt";

/// Serve HTTP, Kafka and etcd clients, and the web UI.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct GatewayArgs {
    /// Addresses to listen on, separated by commas. A non-loopback address requires TLS and authentication.
    #[arg(long, env = env_unless_empty("SEQUOR_GATEWAY_LISTEN"), value_name = "IP:PORT", default_value = "127.0.0.1:4437")]
    #[arg(value_delimiter = ',')]
    listen: Vec<SocketAddr>,

    /// Do not serve topics and id sequences over HTTP. Health checks and metrics are always served.
    #[arg(long)]
    no_http: bool,

    /// Do not serve the web UI.
    #[arg(long)]
    no_web_ui: bool,

    /// Serve etcd's API.
    #[arg(long)]
    etcd: bool,

    /// The URL to advertise to etcd clients, such as `https://gw1.example:2379`. Default: the last listen address, with
    /// this machine's host name in place of 0.0.0.0.
    #[arg(long, env = env_unless_empty("SEQUOR_GATEWAY_ADVERTISE"), value_name = "URL")]
    #[arg(value_parser = parse_advertise_url)]
    advertise: Option<String>,

    /// Serve Kafka clients at this address, such as 127.0.0.1:9092. With bearer tokens, they use SASL PLAIN.
    #[arg(long, env = env_unless_empty("SEQUOR_KAFKA_LISTEN"), value_name = "IP:PORT")]
    kafka_listen: Option<SocketAddr>,

    /// The address to advertise to Kafka clients. Each gateway needs its own. Default: the listen address, with this
    /// machine's host name in place of 0.0.0.0.
    #[arg(long, env = env_unless_empty("SEQUOR_KAFKA_ADVERTISE"), value_name = "HOST:PORT", requires = "kafka_listen")]
    kafka_advertise: Option<AdvertisedAddress>,

    /// Number of partitions of a topic that a Kafka client creates without naming one, like Kafka's `num.partitions`.
    /// Above 1, the automatic creation of a topic needs the ACL rule `manage topic:NAME`.
    #[arg(long, value_name = "N", default_value = "1", requires = "kafka_listen")]
    #[arg(value_parser = parse_partition_count)]
    kafka_num_partitions: NonZeroU32,

    /// Certificate of this gateway, as a PEM file. New connections use a renewed one without a restart.
    #[arg(long, value_name = "FILE", requires = "tls_key", value_hint = ValueHint::FilePath)]
    tls_cert: Option<PathBuf>,

    /// Private key of the certificate, as a PEM file.
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_hint = ValueHint::FilePath)]
    tls_key: Option<PathBuf>,

    /// CAs of client certificates, as a PEM file. The common name of such a certificate is a principal, whose ACL
    /// applies. Requests with neither a certificate nor a bearer token are rejected.
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_hint = ValueHint::FilePath)]
    tls_client_ca: Option<PathBuf>,

    /// File with a name and a bearer token on each line. Requests without one of these tokens are rejected. The ACL of
    /// the token's name applies.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    bearer_tokens: Option<PathBuf>,

    /// How long a long-poll waits for the next record.
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = parse_duration)]
    long_poll: Duration,

    /// Maximum number of watches per user, at most 15000. Lock and election waiters, observers and topics with live
    /// HTTP readers count as watches, too. Requests beyond the limit are rejected. Kafka's consumers may follow as
    /// many topics, and poll the others.
    #[arg(long, value_name = "N", default_value_t = WATCHES_MAX)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(WATCHES_MAX)))]
    max_watches: u16,

    /// The directory of the `sequor dev` that starts this gateway. Enables the control buttons in the web UI.
    #[arg(long, value_name = "DIR", hide = true, conflicts_with_all = ["bearer_tokens", "tls_client_ca"])]
    dev: Option<PathBuf>,

    /// Exit immediately, as if killed, when stdin closes, which means that the parent process is gone.
    #[arg(long, hide = true)]
    die_with_stdin: bool,
}

fn parse_advertise_url(text: &str) -> Result<String, &'static str> {
    let is_valid = |url: Uri| {
        matches!(url.scheme_str(), Some("http" | "https")) && url.port().is_some() && url.path() == "/"
    };
    let parsed = text.parse().is_ok_and(is_valid).then(|| text.trim_end_matches('/').to_owned());
    parsed.ok_or("expected http://HOST:PORT or https://HOST:PORT")
}

fn parse_partition_count(text: &str) -> Result<NonZeroU32, String> {
    let count = text.parse().ok().filter(|count: &NonZeroU32| count.get() <= PARTITIONS_MAX);
    count.ok_or_else(|| format!("expected a number from 1 to {PARTITIONS_MAX}"))
}

/// Returns the host and port at which other machines can reach a listen address.
fn advertised_host(address: SocketAddr) -> String {
    if address.ip().is_unspecified() {
        format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), address.port())
    } else {
        address.to_string()
    }
}

impl GatewayArgs {
    /// Runs the gateway until a signal stops it.
    ///
    /// # Errors
    /// Fails if a file or an address in the arguments is unusable, or if the cluster cannot be reached at startup.
    pub fn run(self, global: &GlobalArgs) -> Result<(), CliError> {
        if self.die_with_stdin {
            exit_when_stdin_closes();
        }

        let runtime = runtime::Builder::new_multi_thread().enable_all().build();
        let runtime = runtime.map_err(wrap_action_error("start the runtime"))?;
        let served = runtime.block_on(serve(self, global));
        runtime.shutdown_background();
        served
    }
}

async fn serve(args: GatewayArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let public = args.listen.iter().chain(&args.kafka_listen).find(|address| !address.ip().is_loopback());
    if let Some(public) = public
        .filter(|_| args.tls_cert.is_none() || args.bearer_tokens.is_none() && args.tls_client_ca.is_none())
    {
        return Err(CliExitCode::Usage.with_message(format!(
            "{public} is reachable from other machines: pass --tls-cert, --tls-key and either --bearer-tokens or \
             --tls-client-ca, or listen on 127.0.0.1"
        )));
    }
    let tls = match (&args.tls_cert, &args.tls_key) {
        (Some(cert), Some(key)) => {
            let paths =
                TlsPaths { cert: cert.clone(), key: key.clone(), client_ca: args.tls_client_ca.clone() };
            Some(ReloadingAcceptor::new(paths).context(|| "cannot use the certificate".to_owned())?)
        }
        _ => None,
    };
    let auth = match &args.bearer_tokens {
        Some(path) => {
            let tokens = BearerTokens::load(path).context(|| "cannot load the bearer tokens".to_owned())?;
            tokio::spawn(tokens.clone().reload_on_change(path.clone()));
            Authenticator::new(tokens)
        }
        None if args.tls_client_ca.is_some() => Authenticator::new(BearerTokens::default()),
        None => Authenticator::default(),
    };
    let mut stop = ShutdownSignalListener::listen()?;
    let mut config = connection::load_client_config(global)?;
    if !global.request_timeout.is_explicit() {
        config.request_timeout = REQUEST_TIMEOUT;
    }
    config.read_ahead_bytes = Some(server::watch_limit::READ_AHEAD_BYTES_MAX);
    let scheme = if tls.is_some() { "https" } else { "http" };
    // `sequor dev` waits for the last HTTP address, so this one is bound first.
    let kafka_listener =
        match args.kafka_listen {
            Some(address) => Some(server::listen(address).await.context(|| {
                format!("cannot listen on {address}: choose another address with --kafka-listen")
            })?),
            None => None,
        };
    let mut http_listeners = Vec::new();
    let mut addresses = Vec::new();
    for address in &args.listen {
        let (listener, address) = server::listen(*address).await.context(|| {
            format!("cannot listen on {address}: choose another address with --listen. Note that `sequor dev` also \
                 runs a gateway")
        })?;
        http_listeners.push(listener);
        addresses.push(address);
    }
    let first = addresses[0];
    let last = addresses[addresses.len() - 1];
    let (client, timeline) = tokio::select! {
        biased;
        () = wait_for_shutdown(&mut stop) => return Ok(()),
        connected = connect_and_hash_timeline(&config) => connected?,
    };
    tokio::spawn(warn_if_without_rules(client.clone()));

    let mut listeners = Vec::new();
    let mut kafka = None;
    let mut metrics = Registry::default();
    let response_budget = BodyMemory::for_gateway();
    if let Some((listener, address)) = kafka_listener {
        let default = || advertised_host(address).parse().expect("it has a host and a port");
        let advertised = args.kafka_advertise.unwrap_or_else(default);
        let server = KafkaServer::start(
            &config,
            auth.clone(),
            advertised.clone(),
            args.kafka_num_partitions,
            timeline,
            args.max_watches,
            response_budget.clone(),
        )
        .await?;
        kafka::register_metrics(&mut metrics);
        listeners.push((listener, Arc::clone(kafka.insert(server)) as Arc<dyn Protocol>));
        buffered_stdout::print_notice("sequor gateway", &format!("Kafka clients connect to {advertised}"));
    }

    let url = args.advertise.unwrap_or_else(|| format!("{scheme}://{}", advertised_host(last)));
    if let Some(tls) = &tls {
        tokio::spawn(server::certificate_expiry::publish_reports(client.clone(), tls.clone(), url.clone()));
    }
    let has_users = auth.is_required();
    let dispatcher: Arc<dyn Protocol> = Arc::new(Dispatcher {
        gateway: GatewayState::new(
            auth,
            tls.clone(),
            client.clone(),
            args.max_watches,
            response_budget,
            metrics,
        ),
        etcd: EtcdApi::start(client.clone(), timeline, url.clone(), args.etcd).await,
        log: LogApi::new(timeline, args.long_poll),
        ui: WebUi::new(args.dev, tls.is_some()),
        request_limit: server::open_requests::shared_request_limit(),
        serves_http: !args.no_http,
        serves_web_ui: !args.no_web_ui,
    });
    listeners.extend(http_listeners.into_iter().map(|listener| (listener, Arc::clone(&dispatcher))));

    for (is_served, notice) in [
        (!args.no_http, format!("topics are at {scheme}://{first}/v1/log/TOPIC")),
        (args.no_http, format!("the health check is at {scheme}://{first}/readyz")),
        (args.etcd, format!("serving etcd's API at {url}")),
        (!args.no_web_ui, format!("the web UI is at {scheme}://{}/", advertised_host(first))),
    ] {
        if is_served {
            buffered_stdout::print_notice("sequor gateway", &notice);
        }
    }
    server::serve(listeners, tls, has_users, wait_for_shutdown(&mut stop)).await;
    if let Some(kafka) = kafka {
        kafka.unregister_gateway().await;
    }
    client.close_without_flush().await;
    Ok(())
}

/// Waits for SIGINT or SIGTERM. Operators send SIGHUP to reload files, which the gateway does by itself.
async fn wait_for_shutdown(signals: &mut ShutdownSignalListener) {
    while matches!(signals.next().await, ShutdownSignal::HungUp) {
        tracing::info!(
            "ignoring SIGHUP: certificates and bearer tokens are reloaded when their files change"
        );
    }
}

/// Logs a warning if the gateway's principal has no ACL rules. The gateway keeps running, because they can be granted
/// later.
async fn warn_if_without_rules(client: Client) {
    // Any rule allows this request.
    if let Err(CallError::Rejected(Rejection::PermissionDenied { client: name, .. })) = client.end().await {
        tracing::warn!(
            "this gateway is not ready, because {name} has no ACL rules. To serve the principal USER, run `sequor \
             access grant {name} 'impersonate USER, gateway *'`"
        );
    }
}

/// Connects to the cluster, and returns the client and a hash of the cluster's timeline.
async fn connect_and_hash_timeline(config: &Config) -> Result<(Client, u64), CliError> {
    let client = Client::connect(config).await?;
    // A stale read suffices: every broker knows the timeline, and any client may read it.
    let Timeline(timeline) = client.read(ListMembersRequest, ReadConsistency::Stale).await?.genesis.timeline;
    Ok((client, xxh3_64(&timeline)))
}
