//! A cluster of child processes: brokers on loopback ports, which end with the process that started them.
//!
//! The children are this same program, run as `sequor serve`, with real QUIC, certificates and files. Each writes its
//! log to `broker-N.log` in the cluster's directory. Each child holds one end of a pipe and dies when the pipe closes.
//! So even a quickstart that is killed leaves no process behind.
//!
//! Quickstart, torture, bench and the tests start their clusters here. They can end, stop and continue a broker, and
//! change its configuration for the next start.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{File, OpenOptions},
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

use sequor_broker::{config::variable, setup::ClusterDir};
use sequor_client::{Client, Config, protocol::BrokerId};

use crate::broker_errors::to_failure;
use sequor_cli_common::{exit::{Context as _, Exit, Failure, cannot}, ports::free_addresses, cluster_status::{self, Row}};

/// Lines of a broker's log that are shown when it ended by itself. Count.
const LOG_LINES_SHOWN: usize = 5;
/// Longest wait for a leader.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// Longest wait for one broker to say how it is: a dead one says nothing.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
/// Keys that say where one broker is, and so differ between those of a cluster.
pub(crate) const PLACE_KEYS: [&str; 7] =
    ["data", "listen", "http", "tls.ca_peers", "tls.ca_clients", "tls.cert", "tls.key"];
/// Pause between two looks at a condition.
pub const LOOK: Duration = Duration::from_millis(10);

/// Brokers as child processes.
#[derive(Debug)]
pub struct Cluster {
    made: ClusterDir,
    program: PathBuf,
    running: Vec<(BrokerId, Child)>,
    /// What is set over the configuration of a broker, key by key.
    keys: BTreeMap<(BrokerId, String), String>,
    /// How the environment of the brokers differs from ours. They do not get a variable without a value.
    variables: BTreeMap<OsString, Option<OsString>>,
}

impl Cluster {
    /// Makes a cluster of `count` brokers in `dir` and starts them all. They elect a leader by themselves.
    ///
    /// # Errors
    /// If `dir` is not empty or the processes cannot be started.
    pub fn start(dir: &Path, count: usize) -> Result<Self, Failure> {
        let mut cluster = Self::make(dir, &free_addresses(count).context(cannot_make)?)?;
        cluster.launch_all()?;
        Ok(cluster)
    }

    /// Makes a cluster in `dir` whose brokers are known at these addresses, and starts none of them.
    ///
    /// # Errors
    /// If `dir` is not empty.
    pub fn make(dir: &Path, addresses: &[SocketAddr]) -> Result<Self, Failure> {
        Self::of(ClusterDir::create(dir, addresses).map_err(to_failure).context(cannot_make)?)
    }

    /// Takes the existing cluster in `dir`, of which no broker may run, and starts none of them.
    ///
    /// # Errors
    /// If there is none.
    pub fn open(dir: &Path) -> Result<Self, Failure> {
        Self::of(ClusterDir::open(dir).map_err(to_failure)?)
    }

    fn of(made: ClusterDir) -> Result<Self, Failure> {
        let program = std::env::current_exe().map_err(cannot("find this program's own file"))?;
        // What the user's environment says of some other broker's place is not meant for these.
        let variables = PLACE_KEYS.iter().map(|key| (variable(key).into(), None)).collect();
        Ok(Self { made, program, running: Vec::new(), keys: BTreeMap::new(), variables })
    }

    /// Starts the brokers with another `sequor` program than this one.
    pub fn run_by(&mut self, program: &Path) {
        program.clone_into(&mut self.program);
    }

    /// Keeps a variable of our environment from the brokers.
    pub fn hide(&mut self, variable: OsString) {
        self.variables.insert(variable, None);
    }

    /// Sets a variable in the environment of the brokers.
    pub fn set_variable(&mut self, variable: OsString, value: OsString) {
        self.variables.insert(variable, Some(value));
    }

    /// Sets a key over a broker's configuration, from its next start on.
    pub fn set(&mut self, id: BrokerId, key: &str, value: impl Into<String>) {
        self.keys.insert((id, key.to_owned()), value.into());
    }

    /// Starts all brokers, of which none may run.
    ///
    /// # Errors
    /// If a process cannot be started.
    pub fn launch_all(&mut self) -> Result<(), Failure> {
        self.ids().into_iter().try_for_each(|id| self.launch(id))
    }

    /// The ids of all brokers, running or not.
    pub fn ids(&self) -> Vec<BrokerId> {
        self.made.brokers().iter().map(|(id, _)| *id).collect()
    }

    /// The directory of the cluster.
    pub fn dir(&self) -> &Path {
        self.made.path()
    }

    /// The data directory that a broker was made with.
    pub fn data(&self, id: BrokerId) -> PathBuf {
        match self.keys.get(&(id, "data".to_owned())) {
            Some(path) => path.into(),
            None => self.made.path().join(format!("broker-{id}")),
        }
    }

    /// The context file with which a client reaches this cluster.
    pub fn context(&self) -> PathBuf {
        self.made.context()
    }

    /// Starts one broker that is not running.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub fn launch(&mut self, id: BrokerId) -> Result<(), Failure> {
        assert!(self.process(id).is_none(), "broker {id} runs already");
        let log = OpenOptions::new().create(true).append(true).open(self.log(id));
        let log = log.map_err(cannot("open a broker's log"))?;
        let mut command = Command::new(&self.program);
        command
            .args(["serve", "--die-with-stdin", "--config"])
            .arg(self.made.config(id))
            .args(
                self.keys
                    .iter()
                    .filter(|((of, _), _)| *of == id)
                    .flat_map(|((_, key), value)| ["--set".to_owned(), format!("{key}={value}")]),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log);
        for (variable, value) in &self.variables {
            match value {
                Some(value) => command.env(variable, value),
                None => command.env_remove(variable),
            };
        }
        let child = command.spawn().map_err(cannot("start a broker"))?;
        self.running.push((id, child));
        Ok(())
    }

    /// Hands the process of a broker that runs over to the caller, who has to end it.
    pub fn release(&mut self, id: BrokerId) -> Option<Child> {
        let at = self.running.iter().position(|(running, _)| *running == id)?;
        Some(self.running.swap_remove(at).1)
    }

    /// Kills one broker with SIGKILL: it gets no chance to do anything more.
    ///
    /// # Errors
    /// If the system does not let us, or the broker ended by itself before.
    pub fn kill(&mut self, id: BrokerId) -> Result<(), Failure> {
        self.kill_all(&[id])
    }

    /// Kills these brokers with SIGKILL, as nearly at once as one can.
    ///
    /// # Errors
    /// As [`Cluster::kill`].
    pub fn kill_all(&mut self, ids: &[BrokerId]) -> Result<(), Failure> {
        self.check()?;
        let (doomed, left) =
            std::mem::take(&mut self.running).into_iter().partition(|(id, _)| ids.contains(id));
        let mut doomed: Vec<(BrokerId, Child)> = doomed;
        self.running = left;
        doomed.iter_mut().try_for_each(|(_, child)| child.kill()).map_err(cannot("kill a broker"))?;
        doomed.iter_mut().try_for_each(|(_, child)| child.wait().map(drop)).map_err(cannot("kill a broker"))
    }

    /// Sends a signal to a broker that runs.
    ///
    /// # Errors
    /// If the system does not let us.
    pub fn signal(&self, id: BrokerId, signal: Signal) -> Result<(), Failure> {
        let Some((_, child)) = self.running.iter().find(|(running, _)| *running == id) else { return Ok(()) };
        kill_process(Pid::from_child(child), signal)
            .map_err(io::Error::from)
            .map_err(cannot("send a signal to a broker"))
    }

    /// The process of a broker that runs.
    pub fn process(&self, id: BrokerId) -> Option<u32> {
        self.running.iter().find(|(running, _)| *running == id).map(|(_, child)| child.id())
    }

    /// Waits until a broker has ended that was told to, or made to, and says how it did. None if it still runs after
    /// `patience`.
    ///
    /// # Errors
    /// If the system does not tell.
    pub async fn ended(&mut self, id: BrokerId, patience: Duration) -> Result<Option<ExitStatus>, Failure> {
        let start = Instant::now();
        loop {
            let at = self.running.iter().position(|(running, _)| *running == id);
            let Some(at) = at else { return Ok(Some(ExitStatus::default())) };
            if let Some(status) = self.running[at].1.try_wait().map_err(cannot("look after a broker"))? {
                self.running.swap_remove(at);
                return Ok(Some(status));
            }
            if start.elapsed() > patience {
                return Ok(None);
            }
            sleep(LOOK).await;
        }
    }

    /// Waits until a broker has ended that was told to stop. It has to do so with code 0: a panic or a halt on the way
    /// is one all the same, and so is one of just before.
    ///
    /// # Errors
    /// If it still runs after `patience`, or has ended in another way; with the end of its log.
    pub async fn stopped(&mut self, id: BrokerId, patience: Duration) -> Result<(), Failure> {
        Err(Exit::Unhealthy.because(match self.ended(id, patience).await? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => format!(
                "broker {id} was told to stop, and ended with {status}; its log {} ends with:\n{}",
                self.log(id).display(),
                self.last_lines(id)
            ),
            None => format!("broker {id} did not end within {} s", patience.as_secs()),
        }))
    }

    /// The last lines of a broker's log.
    pub fn last_lines(&self, id: BrokerId) -> String {
        last_lines(&self.log(id))
    }

    /// Makes sure that every broker that was started and not killed still runs.
    ///
    /// # Errors
    /// If one does not; with the end of its log.
    pub fn check(&mut self) -> Result<(), Failure> {
        for (id, child) in &mut self.running {
            if let Some(status) = child.try_wait().map_err(cannot("look after a broker"))? {
                let id = *id;
                let log = self.log(id);
                return Err(Exit::Unhealthy.because(format!(
                    "broker {id} ended by itself with {status}; its log {} ends with:\n{}",
                    log.display(),
                    last_lines(&log)
                )));
            }
        }
        Ok(())
    }

    fn log(&self, id: BrokerId) -> PathBuf {
        self.made.path().join(format!("broker-{id}.log"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (_, child) in &mut self.running {
            // One that has ended already is none to end.
            let _ = child.kill();
        }
        for (_, child) in &mut self.running {
            let _ = child.wait();
        }
    }
}

/// Connects to a cluster whose brokers have just been started, and may not listen yet. One that ends by itself says
/// why: nobody else would answer before the deadline, and then say less.
///
/// # Errors
/// If nobody answers, or a broker ends by itself.
pub async fn connect(cluster: &mut Cluster, config: &Config) -> Result<Client, Failure> {
    let ended = async {
        loop {
            if let Err(error) = cluster.check() {
                return error;
            }
            sleep(LOOK).await;
        }
    };
    let patient = Config { absence: config.deadline, ..config.clone() };
    tokio::select! {
        biased;
        error = ended => Err(error),
        client = Client::connect(&patient) => Ok(client?),
    }
}

/// Waits until a majority follows a leader.
///
/// # Errors
/// If that takes longer than [`PATIENCE`], or a broker ends by itself.
pub async fn wait_for_leader(
    cluster: &mut Cluster,
    client: &Client,
    config: &Config,
) -> Result<BrokerId, Failure> {
    let start = Instant::now();
    loop {
        cluster.check()?;
        let rows: Vec<Row> = cluster_status::ask(client, &config.brokers, ANSWER_TIMEOUT).await;
        match cluster_status::leader(&rows) {
            Ok(leader) => return Ok(BrokerId(leader)),
            Err(error) if start.elapsed() > PATIENCE => {
                let text = || format!("the brokers elected no leader within {} s", PATIENCE.as_secs());
                return Err(error).context(text);
            }
            Err(_) => sleep(LOOK).await,
        }
    }
}

fn last_lines(path: &Path) -> String {
    let text = File::open(path).and_then(io::read_to_string).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
}

fn cannot_make() -> String {
    "cannot make a cluster".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROKER: BrokerId = BrokerId(1);
    const PATIENCE: Duration = Duration::from_secs(30);

    /// A shell in the place of a broker, once it has done what this script does before it says `ready`.
    async fn cluster(dir: &Path, script: &str) -> Cluster {
        let mut cluster = Cluster::make(dir, &free_addresses(1).unwrap()).unwrap();
        let log = File::create(cluster.log(BROKER)).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", script]).stderr(log);
        cluster.running.push((BROKER, command.spawn().unwrap()));
        let start = Instant::now();
        while !cluster.last_lines(BROKER).contains("ready") {
            assert!(start.elapsed() < PATIENCE, "it is not ready");
            sleep(LOOK).await;
        }
        cluster
    }

    async fn stopped(script: &str) -> Result<(), Failure> {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = cluster(&dir.path().join("cluster"), script).await;
        cluster.signal(BROKER, Signal::TERM).unwrap();
        cluster.stopped(BROKER, PATIENCE).await
    }

    #[tokio::test]
    async fn who_is_told_to_stop_has_to_do_it_well() {
        let after = "echo ready >&2; while :; do sleep 0.01; done";
        stopped(&format!("trap 'exit 0' TERM; {after}")).await.unwrap();
        let error = stopped(&format!("trap 'echo index out of bounds >&2; exit 101' TERM; {after}")).await;
        let said = error.unwrap_err().to_string();
        assert!(said.starts_with("broker 1 was told to stop, and ended with exit status: 101"), "{said}");
        assert!(said.ends_with("index out of bounds"), "{said}");
        let said = stopped(after).await.unwrap_err().to_string();
        assert!(said.contains("signal: 15"), "{said}");
        let said = stopped("echo ready >&2; exit 5").await.unwrap_err().to_string();
        assert!(said.contains("exit status: 5"), "just before: {said}");
    }
}
