//! `sequor dev`: a development cluster in one process.
//!
//! Each broker is the same as with `serve`, and runs in a thread of its own. The files are those of `certs init`. The
//! data is durable, and the next `dev` continues with it. The cluster is in `./sequor-dev`, where every other command
//! looks for a context. So `sequor append` and `sequor tail` find it without a flag.
//!
//! On Ctrl-C, SIGTERM, or when its terminal closes, the brokers sync and stop, and the command ends with code 0, as
//! `serve` does. A second signal ends it at once. With `--detach` it runs in the background, until `--stop`.
//!
//! If it has a gateway, the page there has buttons: `buttons.rs`.

mod background;
mod buttons;
mod socket;
mod writer;

use std::{
    ffi::OsString,
    io::{self, IsTerminal as _},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use tokio::time::timeout;

use sequor_broker::{config::{self, Layer}, io::{ServeError, process::signals}, setup::ClusterDir, testing::{Cluster, ClusterError}};
use sequor_client::{
    Address,
    protocol::{BrokerId, Role, Status},
};
use sequor_wal::disk::mmap::OpenDirError;

use self::{buttons::Buttons, socket::Socket};
use crate::broker_errors::to_failure;
use sequor_cli_common::{global::{Global, Shape}, setting::unless_empty, context, exit::{Exit, Failure, Verdict, cannot}, interruption::Interruptions, terminal::{output, shell, stderr, visible::visible_path, words::plain_count}};
use crate::{gateway::Beside, local::cluster::PLACE_KEYS, operation::serve};

/// Where the first broker listens, if nothing else is said.
pub(crate) const LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7400);
/// Files of a log that is there to develop against: a new cluster writes nine of them before it takes anything. Bytes.
const SEGMENT_BYTES: u64 = 8 << 20;
/// A cluster that can be read has a leader by then.
const LEADS_WITHIN: Duration = Duration::from_secs(3);
/// Pause between two steps of what moves on a terminal while it is waited.
const STEP: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The brokers are threads of one process. Their data is as durable as with `serve`, and the next `sequor dev` \
continues with it. Each broker reserves 24 MiB of disk, because its log files are smaller than those of `serve`; set \
segment_bytes to change that. While `dev` is stopped, `serve` can run the same brokers from the same directory, one \
process each.

If sequor-gateway is installed beside this program, a cluster at the default address has a live page at \
http://127.0.0.1:4437/, with buttons that stop and start brokers. It also serves streams over HTTP, at \
http://127.0.0.1:4437/v1/stream/NAME, and etcd's clients at 127.0.0.1:2379. SEQUOR_GATEWAY_LISTEN names other \
addresses, for any cluster. A gateway that ends is started again.

Examples:
  sequor dev                                              three brokers, data in ./sequor-dev
  seq 1000 | sequor append --producer numbers             in another terminal, same directory
  sequor tail
  sequor dev --brokers 1 --data /tmp/small --listen 127.0.0.1:9000
  sequor dev --detach                                     for scripts: returns when it is ready
  sequor dev --stop")]
pub(crate) struct DevArgs {
    /// Number of brokers, 1 or 3. Default: 3, or the number of brokers in the directory.
    #[arg(long, value_name = "N", value_parser = brokers)]
    brokers: Option<u64>,

    /// Directory of the cluster. If it does not exist, it is created. If it holds a cluster, that cluster is started.
    #[arg(long, value_name = "DIR", default_value = "./sequor-dev")]
    data: PathBuf,

    /// Address of the first broker; the others take the next ports. Default: 127.0.0.1:7400 for a new cluster. An
    /// existing cluster keeps its addresses.
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<Address>,

    /// TCP address at which the first broker answers monitors: /metrics, /livez and /readyz. The others take the next
    /// ports. Default: off.
    #[arg(long, env = unless_empty("SEQUOR_HTTP"), value_name = "IP:PORT")]
    http: Option<SocketAddr>,

    /// Set a configuration key of all brokers. It overrides their files and the environment. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = shared_assignment)]
    set: Vec<(String, String)>,

    /// Run in the background. The command returns when the cluster is ready, or if it is already. The cluster writes
    /// what it says to dev.log in its directory.
    #[arg(long, conflicts_with = "stop")]
    detach: bool,

    /// Stop the cluster that runs in the directory, and wait until it has ended.
    #[arg(long)]
    stop: bool,

    /// How to report that the cluster is ready: text on stderr, or a line of JSON on stdout.
    #[arg(short, long, default_value = "table", overrides_with = "output")]
    output: Shape,
}

/// What to tell when the cluster in `dir` cannot run, or not go on.
fn failed(dir: &Path, error: ClusterError) -> Failure {
    let dir = dir.display();
    let told = match &error {
        ClusterError::Listen { address, .. } => {
            Some(format!("cannot listen on {address}: stop who does, or choose other ports with --listen"))
        }
        ClusterError::Broker { id, source } => match &**source {
            ServeError::Directory(OpenDirError::InUse { .. }) => Some(format!(
                "{dir} is in use: another `sequor dev` runs in it, or `sequor serve` one of its brokers"
            )),
            ServeError::Bind { address, .. } => Some(format!(
                "cannot listen on {address}, where the cluster in {dir} has broker {id} for as long as it lives: stop who \
                 does, or make another cluster with --data and --listen"
            )),
            _ => None,
        },
        _ => None,
    };
    match (told, to_failure(error)) {
        (Some(text), Failure::Told { exit, causes, .. }) => Failure::Told { exit, text, causes },
        (_, failure) => failure,
    }
}

pub(crate) async fn run(args: DevArgs, global: &Global) -> Result<(), Failure> {
    let deadline = global.deadline.get()?;
    if args.stop {
        let was_running = background::stop(&args.data, deadline).await?;
        let what = if was_running { "stopped" } else { "no `sequor dev` runs there" };
        return output::tell(&format!("{}: {what}\n", visible_path(&args.data)));
    }
    if args.detach {
        return detach(&args, global).await;
    }
    let mut stop = Interruptions::listen()?;
    let (cluster, leader) = tokio::select! {
        biased;
        _ = stop.next() => return Ok(()),
        started = start(&args, deadline) => started?,
    };
    // The address of the gateway is as usual as that of the cluster. Who has several clusters starts others by hand.
    let is_usual = cluster.dir().brokers().first().is_some_and(|(_, address)| *address == LISTEN.into());
    let mut gateway = Beside::start(cluster.dir(), is_usual, global).await?;
    gateway.iter().filter_map(Beside::warning).for_each(|warning| output::say("sequor", &warning));
    // The cluster is worth having also on a file system that has no sockets.
    let no_buttons = |error: &io::Error| {
        let dir = visible_path(&args.data);
        output::say("sequor", &format!("the page has no buttons: cannot make a socket in {dir}: {error}"));
    };
    let socket =
        gateway.as_ref().and_then(|_| Socket::listen(cluster.dir().path()).inspect_err(no_buttons).ok());
    let ready = json(cluster.dir(), leader, gateway.as_ref());
    let noted = background::note(cluster.dir().path(), &ready);
    let _running = noted.map_err(cannot("write down in the directory that the cluster runs"))?;
    announce(&args, global, cluster.dir(), leader, &ready)?;
    let failure = tokio::select! {
        biased;
        _ = stop.next() => None,
        failure = cluster.failure() => Some(failure),
        Some(never) = async { Some(gateway.as_mut()?.keep(global).await) } => match never {},
        Some(never) = async { Some(socket.as_ref()?.serve(&Buttons::new(&cluster)).await) } => match never {},
    };
    drop(socket);
    let failed = |error| failed(&args.data, error);
    match failure {
        None => tokio::select! {
            stopped = cluster.stop() => Ok(stopped.map_err(failed)?),
            // What is on disk is safe at any moment.
            again = stop.again() => signals::exit(again.exit() as i32),
        },
        // What still runs is killed: its log is as safe as that of the one that failed is not.
        Some(failure) => Err(failed(failure)),
    }
}

/// Has the cluster run in the background, and says when it is ready.
async fn detach(args: &DevArgs, global: &Global) -> Result<(), Failure> {
    let waiting = Waiting::begin("making and starting the brokers");
    let ready = background::start(&args.data).await?;
    let dir = ClusterDir::find(&args.data).map_err(to_failure)?.expect("a cluster runs in it");
    drop(waiting);
    let leader = BrokerId(ready["leader"].as_u64().unwrap_or_default());
    // In the foreground, the gateway says it itself.
    if let Some(url) = ready["gateway"].as_str().filter(|_| args.output == Shape::Table) {
        output::say("sequor gateway", &format!("streams are at {url}/v1/stream/NAME"));
        let etcd = ready["etcd"].as_str().unwrap_or(url);
        output::say("sequor gateway", &format!("etcd's clients are served at {etcd}"));
        output::say("sequor gateway", &format!("see the cluster, live, at {url}/"));
    }
    ready["gateway_warning"].as_str().into_iter().for_each(|warning| output::say("sequor", warning));
    announce(args, global, &dir, leader, &ready.to_string())
}

/// Makes the cluster, or finds it, and waits until it takes writes.
async fn start(args: &DevArgs, deadline: Duration) -> Result<(Cluster, BrokerId), Failure> {
    let _waiting = Waiting::begin("making and starting the brokers");
    let failed = |error| failed(&args.data, error);
    let there = ClusterDir::find(&args.data).map_err(to_failure)?;
    let defaults = Layer { segment_bytes: Some(SEGMENT_BYTES), ..Layer::default() };
    let builder = Cluster::builder().data(&args.data).settings(settings(args)?).defaults(defaults);
    let mut builder = builder.deadline(deadline);
    if let Some(brokers) = args.brokers {
        builder = builder.brokers(brokers);
    }
    if let Some(listen) = args.listen.clone().or(there.is_none().then(|| LISTEN.into())) {
        builder = builder.listen(listen);
    }
    if let Some(http) = args.http {
        builder = builder.http(http);
    }
    let cluster = builder.start().await.map_err(failed)?;
    let leader = match cluster.ready().await {
        // A program that waits for the line of JSON wants to write.
        Err(full @ ClusterError::Full { .. }) if there.is_some() && args.output == Shape::Table => {
            readable(&cluster, full).await.map_err(failed)?
        }
        ready => ready.map_err(failed)?,
    };
    Ok((cluster, leader))
}

/// What is there can be read without room for more, and writing goes on by itself when there is some.
async fn readable(cluster: &Cluster, full: ClusterError) -> Result<BrokerId, ClusterError> {
    // Who cannot even write the entry that begins its term answers nobody.
    let answers = |broker: &Status| broker.role == Role::Leader && broker.commit == broker.last_index;
    let is_led = cluster.wait_until("a leader that answers", |brokers| brokers.values().any(answers));
    match timeout(LEADS_WITHIN, async { is_led.await.and(cluster.leader().await) }).await {
        Ok(Ok(leader)) => {
            output::say("sequor", &format!("{full}; what is there can be read"));
            Ok(leader)
        }
        _ => Err(full),
    }
}

/// What is set for all brokers, by flags and by the environment.
fn settings(args: &DevArgs) -> Result<Layer, Failure> {
    let mut flags = Layer::default();
    for (key, value) in &args.set {
        flags
            .set(key, value)
            .map_err(|reason| Exit::Usage.because(format!("--set {key}: the value {reason}")))?;
    }
    let is_shared = |name: &OsString| !PLACE_KEYS.iter().any(|key| *name == *config::variable(key));
    let environment = Layer::from_environment(std::env::vars_os().filter(|(name, _)| is_shared(name)));
    let wrong = |error| Exit::Usage.because("cannot configure the brokers").caused_by(&error);
    Ok(flags.over(environment.map_err(wrong)?))
}

fn shared_assignment(text: &str) -> Result<(String, String), String> {
    let (key, value) = serve::assignment(text)?;
    match PLACE_KEYS.contains(&&*key) {
        true => Err(format!("`{key}` is different for each broker: it is in their configuration files")),
        false => Ok((key, value)),
    }
}

/// Says that it is ready.
fn announce(
    args: &DevArgs,
    global: &Global,
    dir: &ClusterDir,
    leader: BrokerId,
    ready: &str,
) -> Result<(), Failure> {
    match args.output {
        Shape::Json => output::tell(&format!("{ready}\n")),
        Shape::Table if io::stderr().is_terminal() => {
            let words = Words {
                dir: dir.path(),
                context: &dir.context(),
                brokers: dir.brokers(),
                leader,
                names_another: global.context.is_some(),
                is_detached: args.detach,
                program: &shell::program(),
            };
            stderr::write(words.text());
            Ok(())
        }
        Shape::Table => {
            stderr::write(headline(dir.brokers().len(), dir.path(), leader));
            Ok(())
        }
    }
}

/// What everybody is told.
fn headline(brokers: usize, dir: &Path, leader: BrokerId) -> String {
    format!("{} in {}; broker {leader} leads\n", plain_count(brokers as u64, "broker"), visible_path(dir))
}

/// What a script is told.
#[derive(Serialize)]
struct Ready {
    ready: bool,
    cluster: String,
    context: String,
    leader: u64,
    pid: u32,
    brokers: Vec<Place>,
    /// Where streams are served over HTTP.
    gateway: Option<String>,
    /// Where it serves etcd's clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    etcd: Option<String>,
    /// Which of its usual addresses another program has.
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway_warning: Option<String>,
}

#[derive(Serialize)]
struct Place {
    id: u64,
    address: String,
}

fn json(dir: &ClusterDir, leader: BrokerId, gateway: Option<&Beside>) -> String {
    let place = |(id, address): &(BrokerId, Address)| Place { id: id.0, address: address.to_string() };
    let ready = Ready {
        ready: true,
        cluster: dir.cluster().to_string(),
        context: dir.context().to_string_lossy().into_owned(),
        leader: leader.0,
        pid: std::process::id(),
        brokers: dir.brokers().iter().map(place).collect(),
        gateway: gateway.map(Beside::url),
        etcd: gateway.map(Beside::etcd_url),
        gateway_warning: gateway.and_then(Beside::warning),
    };
    serde_json::to_string(&ready).expect("it has string keys")
}

/// What people are told: where it is, and two commands to paste.
struct Words<'a> {
    dir: &'a Path,
    context: &'a Path,
    brokers: &'a [(BrokerId, Address)],
    leader: BrokerId,
    /// Something, such as a variable, leads commands to another cluster.
    names_another: bool,
    /// It runs in the background.
    is_detached: bool,
    /// How to call this program.
    program: &'a str,
}

impl Words<'_> {
    fn text(&self) -> String {
        let mut text = headline(self.brokers.len(), self.dir, self.leader) + "\n";
        for (id, address) in self.brokers {
            text += &format!("  broker {id}  {address}\n");
        }
        text + &self.commands()
    }

    fn commands(&self) -> String {
        // The other commands find this cluster by themselves, unless it is elsewhere.
        let is_usual = context::is_dev(self.context);
        let again = if is_usual { String::new() } else { format!(" --data {}", shell::word(self.dir)) };
        let context = match is_usual && !self.names_another {
            true => String::new(),
            false => format!(" --context {}", shell::word(self.context)),
        };
        let program = self.program;
        let (place, end) = match self.is_detached {
            true => ("In this directory", format!("`{program} dev --stop{again}` stops it")),
            false => ("In another terminal, in this directory", "Ctrl-C stops it".to_owned()),
        };
        format!(
            "
Ready. {place}:

  seq 1000 | {program}{context} append --producer numbers
  {program}{context} tail

{end}. The data stay, and go on with:

  {program} dev{again}
"
        )
    }
}

/// Something that moves on a terminal, until it is dropped. Nothing elsewhere.
struct Waiting(ProgressBar);

impl Waiting {
    fn begin(what: &'static str) -> Self {
        let bar = stderr::bar(None).with_style(ProgressStyle::default_spinner()).with_message(what);
        if !bar.is_hidden() {
            bar.enable_steady_tick(STEP);
        }
        Self(bar)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

fn brokers(text: &str) -> Result<u64, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        _ => Err("it is 1 or 3; `certs init` and `serve` make and run clusters of other sizes".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The commands that are told for a cluster in `dir`.
    fn commands(dir: &str, names_another: bool) -> Vec<String> {
        let brokers = [(BrokerId(1), LISTEN.into())];
        let (dir, context) = (Path::new(dir), Path::new(dir).join("context.toml"));
        let (context, leader, program) = (&*context, BrokerId(1), "sequor");
        let is_detached = false;
        let text =
            Words { dir, context, brokers: &brokers, leader, names_another, is_detached, program }.text();
        assert!(text.contains("\n  broker 1  127.0.0.1:7400\n"), "{text}");
        let commands = text.lines().filter_map(|line| line.strip_prefix("  "));
        commands.filter(|line| line.contains("sequor ")).map(str::to_owned).collect()
    }

    #[test]
    fn beside_a_cluster_in_its_usual_place_nothing_has_to_be_named() {
        let usual = ["seq 1000 | sequor append --producer numbers", "sequor tail", "sequor dev"];
        assert_eq!(commands("./sequor-dev", false), usual);
        assert_eq!(commands("sequor-dev", false), usual);
    }

    #[test]
    fn a_cluster_elsewhere_is_named() {
        let named = [
            "seq 1000 | sequor --context 'my dev/context.toml' append --producer numbers",
            "sequor --context 'my dev/context.toml' tail",
            "sequor dev --data 'my dev'",
        ];
        assert_eq!(commands("my dev", false), named);
        let hidden = commands("./sequor-dev", true);
        assert_eq!(hidden[1..], ["sequor --context ./sequor-dev/context.toml tail", "sequor dev"]);
    }

    #[test]
    fn a_script_is_told_where_it_is() {
        let place = tempfile::tempdir().unwrap();
        let made = ClusterDir::create(&place.path().join("made"), &[LISTEN]).unwrap();
        let told: serde_json::Value = serde_json::from_str(&json(&made, BrokerId(1), None)).unwrap();
        let expected = serde_json::json!({
            "ready": true, "cluster": made.cluster().to_string(), "context": made.context(), "leader": 1,
            "pid": std::process::id(), "gateway": null,
            "brokers": [{ "id": 1, "address": "127.0.0.1:7400" }],
        });
        assert_eq!(told, expected);
    }
}
