//! `sequor gateway`: starts the program that speaks HTTP.

use std::{
    convert::Infallible,
    env,
    ffi::OsString,
    path::absolute,
    process::Stdio,
    time::{Duration, Instant},
};

use tokio::{
    net::TcpStream,
    process::{Child, Command},
    time::{sleep, timeout},
};

use sequor_broker::setup::ClusterDir;

use crate::{command_line::companion::Companion, supervisor::bound};
use sequor_cli_common::{global::Global, exit::{Failure, cannot}, terminal::{logging, output}};

/// The program.
pub(crate) const GATEWAY: Companion = Companion {
    program: "sequor-gateway",
    source: "tools/gateway",
    purpose: "serves streams over HTTP, and etcd's API",
};

/// Where it listens, and what says something else.
const LISTEN: (&str, &str) = ("127.0.0.1:4437", "SEQUOR_GATEWAY_LISTEN");
/// Where etcd's clients look, unless they are told something else.
const ETCD: &str = "127.0.0.1:2379";
/// It listens by then, or says why it does not.
const LISTENS_WITHIN: Duration = Duration::from_secs(10);
/// Pause between two looks.
const LOOK: Duration = Duration::from_millis(10);

/// Pause before one that has ended is started again. It grows while each one ends soon.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// What `sequor help gateway` adds.
pub(crate) const HELP: &str = "\
The program sequor-gateway does it: `cargo install --locked --path tools/gateway`.

Examples:
  sequor gateway --help
  sequor gateway                                      streams at http://127.0.0.1:4437/v1/stream/NAME";

/// A gateway beside a development cluster. It ends with this process.
#[derive(Debug)]
pub(crate) struct Beside {
    command: [OsString; 7],
    /// The first address is meant for streams, and the last for etcd's clients. Each address serves both.
    addresses: Vec<String>,
    /// Those that it should have had, too.
    taken: Vec<String>,
    process: Child,
}

impl Beside {
    /// Starts one for the cluster in a directory, and waits until it listens. None if the program is not installed,
    /// or others have its addresses. A cluster that is not at the usual place gets one only if a variable says where.
    ///
    /// # Errors
    /// If the system cannot.
    pub(crate) async fn start(
        dir: &ClusterDir,
        is_usual: bool,
        global: &Global,
    ) -> Result<Option<Self>, Failure> {
        let named = env::var(LISTEN.1).ok().filter(|named| !named.is_empty());
        let usual = || is_usual.then(|| format!("{},{ETCD}", LISTEN.0));
        let (Some(program), Some(wanted)) = (GATEWAY.beside(), named.or_else(usual)) else { return Ok(None) };
        let (mut addresses, mut taken) = (Vec::new(), Vec::new());
        for address in wanted.split(',') {
            let is_taken =
                timeout(LISTENS_WITHIN, TcpStream::connect(address)).await.is_ok_and(|it| it.is_ok());
            if is_taken { &mut taken } else { &mut addresses }.push(address.to_owned());
        }
        if addresses.is_empty() {
            output::say("sequor", &format!("no gateway is started: {}", Self::taken(&taken)));
            return Ok(None);
        }
        let (listen, context) = (addresses.join(",").into(), absolute(dir.context())?.into());
        let (program, dev) = (program.into_os_string(), absolute(dir.path())?.into());
        let command = [program, "--listen".into(), listen, "--context".into(), context, "--dev".into(), dev];
        let mut process = launch(&command, global)?;
        let listens = async {
            while TcpStream::connect(&addresses[addresses.len() - 1]).await.is_err() {
                sleep(LOOK).await;
            }
        };
        let has_ended = tokio::select! {
            _ = timeout(LISTENS_WITHIN, listens) => false,
            // It has said why.
            _ = process.wait() => true,
        };
        Ok((!has_ended).then_some(Self { command, addresses, taken, process }))
    }

    fn taken(addresses: &[String]) -> String {
        format!("another program has {}. {} names other addresses", addresses.join(" and "), LISTEN.1)
    }

    /// What a user has to hear who would look for it where somebody else answers.
    pub(crate) fn warning(&self) -> Option<String> {
        (!self.taken.is_empty()).then(|| Self::taken(&self.taken))
    }

    /// Where etcd's clients are told to go.
    pub(crate) fn etcd_url(&self) -> String {
        format!("http://{}", self.addresses[self.addresses.len() - 1])
    }

    /// Where it serves.
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.addresses[0])
    }

    /// Starts it again whenever it has ended.
    pub(crate) async fn keep(&mut self, global: &Global) -> Infallible {
        let mut pause = PAUSE_MIN;
        loop {
            let begun = Instant::now();
            let _how = self.process.wait().await;
            pause = if begun.elapsed() > LISTENS_WITHIN { PAUSE_MIN } else { (2 * pause).min(PAUSE_MAX) };
            let again = humantime::format_duration(pause);
            output::say("sequor", &format!("the gateway has ended: it is started again in {again}"));
            sleep(pause).await;
            match launch(&self.command, global) {
                Ok(process) => self.process = process,
                Err(failure) => output::say("sequor", &failure.to_string()),
            }
        }
    }
}

fn launch(words: &[OsString], global: &Global) -> Result<Child, Failure> {
    let mut command = Command::from(bound(words, true).map_err(cannot("start the gateway"))?);
    // The one line of JSON on stdout is that of the cluster.
    command.stdin(Stdio::null()).stdout(Stdio::null()).envs(logging::variables(global)?);
    command.kill_on_drop(true).spawn().map_err(cannot("start the gateway"))
}
