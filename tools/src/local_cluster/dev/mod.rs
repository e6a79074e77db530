//! `sequor dev`: a development cluster in one process.
//!
//! Each broker is the same as with `serve`, and runs in its own thread. The files are those of `certs init`. The data
//! is durable, and the next `dev` reuses it. The cluster is in `./sequor-dev`, where every other command looks for a
//! context, so `sequor append` and `sequor tail` find it without a flag.
//!
//! On Ctrl-C, SIGTERM or SIGHUP, the brokers fsync and stop, and the command exits with code 0, as `serve` does. A
//! second signal makes it exit immediately. With `--detach` it runs in the background until `--stop`.
//!
//! If this build has a gateway, its web UI has demo controls: see `demo_controls.rs`.

mod control_socket;
mod daemonize;
mod demo_controls;
mod demo_writer;
mod gateway;

use std::{
    ffi::OsString,
    io::{self, IsTerminal as _},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};
use sequor_broker::{
    config::{self, PartialConfig},
    io::{ServeError, process::signals},
    setup::ClusterDir,
    testing::{Cluster, ClusterError},
};
use sequor_cli_common::{
    context_file,
    exit_codes::{CliError, CliExitCode, HasExitCode, wrap_action_error},
    flag_or_env::env_unless_empty,
    free_ports::reserve_free_addresses,
    global_flags::{GlobalArgs, OutputFormat},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout, humanize::format_ungrouped_count, sanitize::sanitize_path, shell_quoting, stderr,
    },
};
use sequor_client::{
    Address,
    protocol::{BrokerId, BrokerStatus, RaftRole},
};
use sequor_wal::disk::mmap::OpenDirError;
use serde::Serialize;
use tempfile::TempDir;
use tokio::{sync::oneshot, time::timeout};

use self::gateway::DevGateway;
use self::{control_socket::ControlSocket, demo_controls::DemoController};
use crate::{admin::serve, broker_errors::to_failure, local_cluster::cluster::PER_BROKER_KEYS};

/// Default address of the first broker.
pub(crate) const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7400);
/// Maximum value of `--brokers`.
const BROKERS_MAX: usize = 3;
/// Segment size in bytes. Kept small, because a new cluster preallocates nine segments before it accepts writes.
const SEGMENT_BYTES: u64 = 8 << 20;
/// Timeout for a cluster with a full disk to elect a leader that can serve reads.
const READ_ONLY_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between frames of the spinner.
const SPINNER_TICK: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The brokers are threads of one process. Their data is as durable as with `serve`, and the next `sequor dev` reuses \
it. Each broker reserves 24 MiB of disk, because its segments are smaller than those of `serve`; set segment_bytes \
to change that. While `dev` is stopped, `serve` can run the same brokers from the same directory, one process each.

If this build includes `sequor gateway`, a cluster at the default address has a web UI at \
http://127.0.0.1:4437/, with buttons that stop and start brokers. The gateway also serves topics over HTTP at \
http://127.0.0.1:4437/v1/log/TOPIC, the etcd API at 127.0.0.1:2379, and Kafka clients at 127.0.0.1:9092. \
SEQUOR_GATEWAY_LISTEN and SEQUOR_KAFKA_LISTEN set other addresses, for any cluster. The gateway \
is restarted if it exits.

In any address, port 0 selects free ports, and `-o json` prints them. The brokers keep their ports across restarts.

Examples:
  sequor dev                                              three brokers, data in ./sequor-dev
  seq 1000 | sequor append --topic demo                   in another terminal, here or below
  sequor tail --topic demo
  sequor dev --brokers 1 --data /tmp/small --listen 127.0.0.1:0
  sequor dev --detach                                     for scripts: returns when it is ready
  sequor dev --stop")]
pub(crate) struct DevArgs {
    /// Number of brokers, 1 or 3. Default: 3, or the number of brokers in the directory.
    #[arg(long, value_name = "N", value_parser = parse_broker_count)]
    brokers: Option<u64>,

    /// Directory of the cluster. If it does not exist, it is created. If it holds a cluster, that cluster is started.
    /// Default: the sequor-dev that other commands find in this directory or a parent. If there is none, or with
    /// --listen: ./sequor-dev.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,

    /// Address of the first broker; the others take the next ports. Default: 127.0.0.1:7400 for a new cluster. An
    /// existing cluster keeps its addresses.
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<Address>,

    /// TCP address on which the first broker serves /metrics, /livez and /readyz. The others use the next ports.
    /// Default: off.
    #[arg(long, env = env_unless_empty("SEQUOR_HTTP"), value_name = "IP:PORT")]
    http: Option<SocketAddr>,

    /// Set a configuration key of all brokers. It overrides their files and the environment. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_broker_config_override)]
    set: Vec<(String, String)>,

    /// Run in the background, and return once the cluster is ready. The cluster logs to dev.log in its directory.
    #[arg(long, conflicts_with = "stop")]
    detach: bool,

    /// Stop the cluster that runs in the directory, and wait for it to exit.
    #[arg(long)]
    stop: bool,

    /// Use a new temporary directory, and delete it at the end. Stop when stdin closes, which means that the parent
    /// process is done or gone. `sequor_client::testing::DevCluster` relies on this flag.
    #[arg(long, hide = true, conflicts_with_all = ["data", "detach", "stop"])]
    temporary: bool,

    /// How to report readiness: text on stderr, or one line of JSON on stdout.
    #[arg(short, long, default_value = "table", overrides_with = "output")]
    output: OutputFormat,
}

/// Converts an error of the cluster in `dir` into a failure with a hint for the user.
fn cluster_error_with_hint(dir: &Path, error: ClusterError) -> CliError {
    let dir = dir.display();
    let message = match &error {
        ClusterError::Listen { address, .. } => Some(format!(
            "cannot listen on {address}: if another `sequor dev` uses it, run `sequor dev --stop` in its directory. \
             To use free ports instead, add --listen 127.0.0.1:0"
        )),
        ClusterError::Broker { id, source } => match &**source {
            ServeError::Directory(OpenDirError::InUse { .. }) => Some(format!(
                "{dir} is in use by another `sequor dev`, or by a `sequor serve` of one of its brokers"
            )),
            ServeError::Bind { address, .. } => Some(format!(
                "cannot listen on {address}, the fixed address of broker {id} of the cluster in {dir}: stop the \
                 process that uses it, or create another cluster with --data and --listen"
            )),
            _ => None,
        },
        _ => None,
    };
    match (message, to_failure(error)) {
        (Some(text), CliError::Message { exit, causes, source, .. }) => {
            CliError::Message { exit, text, causes, source }
        }
        (_, failure) => failure,
    }
}

/// Returns the directory of the cluster. A caller that names addresses or a context does not mean a parent's cluster.
fn data_dir(args: &DevArgs, global: &GlobalArgs) -> PathBuf {
    match &args.data {
        Some(dir) => dir.clone(),
        None if args.listen.is_some() || global.context.is_some() => context_file::DEFAULT_DEV_DIR.into(),
        None => context_file::dev_dir(),
    }
}

/// Returns the first of enough consecutive free ports for all brokers.
fn reserve_broker_ports() -> Result<u16, CliError> {
    Ok(reserve_free_addresses(BROKERS_MAX)?[0].port())
}

pub(crate) async fn run(mut args: DevArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if !args.temporary {
        return Box::pin(run_in_data_dir(args, global)).await;
    }

    let dir =
        TempDir::with_prefix("sequor-dev-").map_err(wrap_action_error("create a temporary directory"))?;
    args.data = Some(dir.path().join("cluster"));
    // The runtime would wait for a blocking task at exit, but not for a thread.
    let (sender, stdin_closed) = oneshot::channel();
    thread::spawn(move || sender.send(io::copy(&mut io::stdin(), &mut io::sink())));

    // Dropping the cluster kills its brokers and waits for them, before the directory is deleted.
    tokio::select! {
        result = Box::pin(run_in_data_dir(args, global)) => result,
        _ = stdin_closed => Ok(()),
    }
}

async fn run_in_data_dir(mut args: DevArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let data = &data_dir(&args, global);
    let request_timeout = global.request_timeout.get()?;
    if args.stop {
        let was_running = daemonize::stop_running_dev(data, request_timeout).await?;
        let what = if was_running { "stopped" } else { "`sequor dev` is not running" };
        return buffered_stdout::print_best_effort(&format!("{}: {what}\n", sanitize_path(data)));
    }
    if args.detach {
        return start_detached(&args, data, global).await;
    }
    if let Some(http) = args.http.as_mut().filter(|http| http.port() == 0) {
        http.set_port(reserve_broker_ports()?);
    }

    let mut stop = ShutdownSignalListener::listen()?;
    let (cluster, leader) = tokio::select! {
        biased;
        _ = stop.next() => return Ok(()),
        started = start_dev_cluster(&args, data, request_timeout) => started?,
    };

    // Only the cluster at the default address gets a gateway at the default address. For other clusters, the gateway
    // address must be set explicitly.
    let is_default =
        cluster.dir().brokers().first().is_some_and(|(_, address)| *address == DEFAULT_LISTEN.into());
    let (mut gateway, gateway_warning) = DevGateway::start(cluster.dir(), is_default, global).await?;
    gateway_warning.iter().for_each(|warning| buffered_stdout::print_notice("sequor", warning));

    // Only warn if the control socket cannot be created: the cluster is still useful on a file system without Unix
    // sockets.
    let warn_no_controls = |error: &io::Error| {
        let dir = sanitize_path(data);
        buffered_stdout::print_notice(
            "sequor",
            &format!("the web UI has no controls: cannot create a socket in {dir}: {error}"),
        );
    };

    let socket = gateway
        .as_ref()
        .and_then(|_| ControlSocket::listen(cluster.dir().path()).inspect_err(warn_no_controls).ok());
    let ready = ready_json(cluster.dir(), leader, args.http, gateway.as_ref(), gateway_warning);
    let written = daemonize::write_and_lock_ready_file(cluster.dir().path(), &ready);
    let _running = written.map_err(wrap_action_error("write dev.json in the cluster's directory"))?;
    announce_ready(&args, global, cluster.dir(), leader, &ready)?;

    let failure = tokio::select! {
        biased;
        _ = stop.next() => None,
        failure = cluster.wait_for_failure() => Some(failure),
        Some(never) = async { Some(gateway.as_mut()?.restart_on_exit(global).await) } => match never {},
        Some(never) = async { Some(socket.as_ref()?.serve(&DemoController::new(&cluster)).await) } => match never {},
    };
    drop(socket);

    let failed = |error| cluster_error_with_hint(data, error);
    match failure {
        None => tokio::select! {
            stopped = cluster.stop() => Ok(stopped.map_err(failed)?),
            // Exit immediately on a second signal. The data on disk is crash-safe at any time.
            again = stop.wait_for_second_signal() => signals::exit(again.exit_code() as i32),
        },
        // A broker has failed. Returning kills the remaining brokers, which is safe for their logs.
        Some(failure) => Err(failed(failure)),
    }
}

/// Starts the cluster in the background, and reports when it is ready.
async fn start_detached(args: &DevArgs, data: &Path, global: &GlobalArgs) -> Result<(), CliError> {
    let waiting = Spinner::start("starting the brokers");
    let ready = daemonize::start_in_background(data).await?;
    let dir =
        ClusterDir::open_if_exists(data).map_err(to_failure)?.expect("a cluster is running in the directory");
    drop(waiting);
    let leader = BrokerId(ready["leader"].as_u64().unwrap_or_default());

    // Print the gateway's URLs. In the foreground, the gateway prints them itself.
    if let Some(url) = ready["gateway"].as_str().filter(|_| args.output == OutputFormat::Table) {
        buffered_stdout::print_notice("sequor gateway", &format!("topics are at {url}/v1/log/TOPIC"));
        let etcd = ready["etcd"].as_str().unwrap_or(url);
        buffered_stdout::print_notice("sequor gateway", &format!("the etcd API is at {etcd}"));
        if let Some(kafka) = ready["kafka"].as_str() {
            buffered_stdout::print_notice("sequor gateway", &format!("Kafka clients connect to {kafka}"));
        }
        buffered_stdout::print_notice("sequor gateway", &format!("the web UI is at {url}/"));
    }

    ready["gateway_warning"]
        .as_str()
        .into_iter()
        .for_each(|warning| buffered_stdout::print_notice("sequor", warning));
    announce_ready(args, global, &dir, leader, &ready.to_string())
}

/// Creates or opens the cluster, starts it, and waits until it accepts writes.
async fn start_dev_cluster(
    args: &DevArgs,
    data: &Path,
    request_timeout: Duration,
) -> Result<(Cluster, BrokerId), CliError> {
    let _waiting = Spinner::start("starting the brokers");
    let failed = |error| cluster_error_with_hint(data, error);
    let existing = ClusterDir::open_if_exists(data).map_err(to_failure)?;
    let defaults = PartialConfig { segment_bytes: Some(SEGMENT_BYTES), ..PartialConfig::default() };
    let builder = Cluster::builder()
        .data_dir(data)
        .config_overrides(shared_broker_settings(args)?)
        .config_defaults(defaults);
    let mut builder = builder.timeout(request_timeout);
    if let Some(brokers) = args.brokers {
        builder = builder.broker_count(brokers);
    }
    if let Some(listen) = args.listen.clone().or(existing.is_none().then(|| DEFAULT_LISTEN.into())) {
        let port = match (listen.port(), existing.as_ref().and_then(|dir| dir.brokers().first())) {
            (0, Some((_, address))) => address.port(),
            (0, None) => reserve_broker_ports()?,
            (port, _) => port,
        };
        builder = builder.first_listen_address(listen.with_port(port));
    }
    if let Some(http) = args.http {
        builder = builder.first_http_address(http);
    }

    let cluster = builder.start().await.map_err(failed)?;
    let leader = match cluster.ready().await {
        // A script that waits for the JSON line expects to write, so only text mode accepts a read-only cluster.
        Err(full @ ClusterError::Full { .. }) if existing.is_some() && args.output == OutputFormat::Table => {
            wait_until_readable(&cluster, full).await.map_err(failed)?
        }
        ready => ready.map_err(failed)?,
    };
    Ok((cluster, leader))
}

/// Waits until a cluster with a full disk can serve reads. Writes resume automatically once there is space.
async fn wait_until_readable(cluster: &Cluster, full: ClusterError) -> Result<BrokerId, ClusterError> {
    // A leader that cannot commit the first entry of its term cannot serve reads.
    let can_serve =
        |broker: &BrokerStatus| broker.role == RaftRole::Leader && broker.commit == broker.last_index;
    let has_leader =
        cluster.wait_until("a leader that serves reads", |brokers| brokers.values().any(can_serve));
    match timeout(READ_ONLY_LEADER_TIMEOUT, async { has_leader.await.and(cluster.leader().await) }).await {
        Ok(Ok(leader)) => {
            buffered_stdout::print_notice("sequor", &format!("{full}; existing data can be read"));
            Ok(leader)
        }
        _ => Err(full),
    }
}

/// Returns the settings for all brokers from the flags and the environment.
fn shared_broker_settings(args: &DevArgs) -> Result<PartialConfig, CliError> {
    let mut flags = PartialConfig::default();
    for (key, value) in &args.set {
        flags
            .set(key, value)
            .map_err(|reason| CliExitCode::Usage.with_message(format!("--set {key}: the value {reason}")))?;
    }

    let is_shared = |name: &OsString| !PER_BROKER_KEYS.iter().any(|key| *name == *config::env_var_name(key));
    let environment =
        PartialConfig::from_environment(std::env::vars_os().filter(|(name, _)| is_shared(name)));
    let invalid = |error| CliExitCode::Usage.with_message("cannot configure the brokers").caused_by(&error);
    Ok(flags.with_fallback(environment.map_err(invalid)?))
}

fn parse_broker_config_override(text: &str) -> Result<(String, String), String> {
    let (key, value) = serve::parse_config_override(text)?;
    if PER_BROKER_KEYS.contains(&&*key) {
        Err(format!("`{key}` differs between the brokers: set it in their configuration files"))
    } else {
        Ok((key, value))
    }
}

/// Prints that the cluster is ready.
fn announce_ready(
    args: &DevArgs,
    global: &GlobalArgs,
    dir: &ClusterDir,
    leader: BrokerId,
    ready: &str,
) -> Result<(), CliError> {
    match args.output {
        OutputFormat::Json => buffered_stdout::print_best_effort(&format!("{ready}\n")),
        OutputFormat::Table if io::stderr().is_terminal() => {
            let words = ReadyBanner {
                dir: dir.path(),
                context_path: &dir.context_path(),
                brokers: dir.brokers(),
                leader,
                has_explicit_context: global.context.is_some(),
                is_detached: args.detach,
                program_name: &shell_quoting::program_invocation(),
            };
            stderr::write(words.render_text());
            Ok(())
        }
        OutputFormat::Table => {
            stderr::write(ready_headline(dir.brokers().len(), dir.path(), leader));
            Ok(())
        }
    }
}

/// Returns the first line of the text output.
fn ready_headline(brokers: usize, dir: &Path, leader: BrokerId) -> String {
    format!(
        "{} in {}; broker {leader} is the leader\n",
        format_ungrouped_count(brokers as u64, "broker"),
        sanitize_path(dir)
    )
}

/// The JSON output when the cluster is ready.
#[derive(Serialize)]
struct ReadyJson {
    ready: bool,
    cluster: String,
    context: String,
    leader: u64,
    pid: u32,
    brokers: Vec<BrokerJson>,
    /// The monitoring address of the first broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    http: Option<SocketAddr>,
    /// URL of the gateway.
    gateway: Option<String>,
    /// URL of the gateway's etcd API.
    #[serde(skip_serializing_if = "Option::is_none")]
    etcd: Option<String>,
    /// The gateway's address for Kafka clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    kafka: Option<String>,
    /// A warning if this build has no gateway, or if another program uses one of its addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway_warning: Option<String>,
}

#[derive(Serialize)]
struct BrokerJson {
    id: u64,
    address: String,
}

fn ready_json(
    dir: &ClusterDir,
    leader: BrokerId,
    http: Option<SocketAddr>,
    gateway: Option<&DevGateway>,
    gateway_warning: Option<String>,
) -> String {
    let to_json = |(id, address): &(BrokerId, Address)| BrokerJson { id: id.0, address: address.to_string() };
    let ready = ReadyJson {
        ready: true,
        cluster: dir.cluster_id().to_string(),
        context: dir.context_path().to_string_lossy().into_owned(),
        leader: leader.0,
        pid: std::process::id(),
        brokers: dir.brokers().iter().map(to_json).collect(),
        http,
        gateway: gateway.map(DevGateway::url),
        etcd: gateway.map(DevGateway::etcd_url),
        kafka: gateway.and_then(|gateway| gateway.kafka_address.clone()),
        gateway_warning,
    };
    serde_json::to_string(&ready).expect("all map keys are strings")
}

/// The text printed on a terminal when the cluster is ready: its addresses, and commands to try.
struct ReadyBanner<'a> {
    dir: &'a Path,
    context_path: &'a Path,
    brokers: &'a [(BrokerId, Address)],
    leader: BrokerId,
    /// Whether `--context` or `SEQUOR_CONTEXT` is set, so that commands would use another cluster.
    has_explicit_context: bool,
    /// Whether the cluster runs in the background.
    is_detached: bool,
    /// The name or path by which to invoke this program.
    program_name: &'a str,
}

impl ReadyBanner<'_> {
    fn render_text(&self) -> String {
        let mut text = ready_headline(self.brokers.len(), self.dir, self.leader) + "\n";
        for (id, address) in self.brokers {
            text += &format!("  broker {id}  {address}\n");
        }
        text + &self.suggested_commands()
    }

    fn suggested_commands(&self) -> String {
        // Other commands find the cluster automatically if it is in the default directory.
        let is_default = context_file::is_dev_context(self.context_path);
        let again = if is_default {
            String::new()
        } else {
            format!(" --data {}", shell_quoting::quote_path(self.dir))
        };

        let context = if is_default && !self.has_explicit_context {
            String::new()
        } else {
            format!(" --context {}", shell_quoting::quote_path(self.context_path))
        };
        let program = self.program_name;
        let (location, end) = if self.is_detached {
            ("In this directory", format!("`{program} dev --stop{again}` stops it"))
        } else {
            ("In another terminal, in this directory", "Ctrl-C stops it".to_owned())
        };

        format!(
            "
Ready. {location}:

  seq 1000 | {program}{context} append --topic demo --producer demo
  {program}{context} tail --topic demo

{end}. The data is kept. To start it again:

  {program} dev{again}
"
        )
    }
}

/// A spinner that runs until it is dropped. It is hidden unless stderr is a terminal.
struct Spinner(ProgressBar);

impl Spinner {
    fn start(what: &'static str) -> Self {
        let bar = stderr::terminal_progress_bar(None)
            .with_style(ProgressStyle::default_spinner())
            .with_message(what);
        if !bar.is_hidden() {
            bar.enable_steady_tick(SPINNER_TICK);
        }
        Self(bar)
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

fn parse_broker_count(text: &str) -> Result<u64, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        _ => Err("expected 1 or 3; use `certs init` and `serve` for clusters of other sizes".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the commands that are suggested for a cluster in `dir`.
    fn suggested_commands(dir: &str, has_explicit_context: bool) -> Vec<String> {
        let brokers = [(BrokerId(1), DEFAULT_LISTEN.into())];
        let dir = Path::new(dir);
        let context_path = dir.join("context.toml");
        let context_path = &*context_path;
        let leader = BrokerId(1);
        let program_name = "sequor";
        let is_detached = false;
        let text = ReadyBanner {
            dir,
            context_path,
            brokers: &brokers,
            leader,
            has_explicit_context,
            is_detached,
            program_name,
        }
        .render_text();
        assert!(text.contains("\n  broker 1  127.0.0.1:7400\n"), "{text}");
        let commands = text.lines().filter_map(|line| line.strip_prefix("  "));
        commands.filter(|line| line.contains("sequor ")).map(str::to_owned).collect()
    }

    #[test]
    fn default_directory_needs_no_flags_in_suggested_commands() {
        let usual = [
            "seq 1000 | sequor append --topic demo --producer demo",
            "sequor tail --topic demo",
            "sequor dev",
        ];
        assert_eq!(suggested_commands("./sequor-dev", false), usual);
        assert_eq!(suggested_commands("sequor-dev", false), usual);
    }

    #[test]
    fn other_directory_is_named_in_suggested_commands() {
        let named = [
            "seq 1000 | sequor --context 'my dev/context.toml' append --topic demo --producer demo",
            "sequor --context 'my dev/context.toml' tail --topic demo",
            "sequor dev --data 'my dev'",
        ];
        assert_eq!(suggested_commands("my dev", false), named);
        let hidden = suggested_commands("./sequor-dev", true);
        assert_eq!(
            hidden[1..],
            ["sequor --context ./sequor-dev/context.toml tail --topic demo", "sequor dev"]
        );
    }

    #[test]
    fn ready_json_contains_the_context_and_addresses() {
        let temp_dir = tempfile::tempdir().unwrap();
        let created = ClusterDir::create(&temp_dir.path().join("made"), &[DEFAULT_LISTEN]).unwrap();
        let message: serde_json::Value =
            serde_json::from_str(&ready_json(&created, BrokerId(1), None, None, None)).unwrap();
        let expected = serde_json::json!({
            "ready": true, "cluster": created.cluster_id().to_string(), "context": created.context_path(), "leader": 1,
            "pid": std::process::id(), "gateway": null,
            "brokers": [{ "id": 1, "address": "127.0.0.1:7400" }],
        });
        assert_eq!(message, expected);
    }
}
