//! A local cluster whose brokers are child processes on loopback ports.
//!
//! Each broker is this same binary, run as `sequor serve`, with real QUIC, certificates and files. It logs to
//! `broker-N.log` in the cluster's directory. It exits when its stdin pipe closes, so no broker outlives the parent,
//! even if the parent is killed.
//!
//! `quickstart`, `torture`, `bench` and the tests use this module. It can kill, suspend and resume a broker, and change
//! a broker's configuration for its next start.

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
use sequor_broker::{config::env_var_name, setup::ClusterDir};
use sequor_cli_common::{
    cluster_status::{self, BrokerStatusRow},
    exit_codes::{CliError, CliExitCode, ErrorContext as _, wrap_action_error},
    free_ports::reserve_free_addresses,
};
use sequor_client::{Client, Config, protocol::BrokerId};
use tokio::time::sleep;

use crate::broker_errors::to_failure;

/// Number of log lines that are printed when a broker exits unexpectedly.
const LOG_LINES_SHOWN: usize = 5;
/// Timeout for the election of a leader.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for one broker's status response. A dead broker never responds.
pub const STATUS_TIMEOUT: Duration = Duration::from_millis(300);
/// Configuration keys with the addresses and paths of one broker, which differ between the brokers of a cluster.
pub(crate) const PER_BROKER_KEYS: [&str; 7] =
    ["data", "listen", "http", "tls.ca_peers", "tls.ca_clients", "tls.cert", "tls.key"];
/// Polling interval while waiting for the cluster to reach a state.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A cluster whose brokers run as child processes. Dropping it kills them.
#[derive(Debug)]
pub struct LocalCluster {
    cluster_dir: ClusterDir,
    broker_binary: PathBuf,
    running_brokers: Vec<(BrokerId, Child)>,
    /// Configuration overrides, by broker and key.
    config_overrides: BTreeMap<(BrokerId, String), String>,
    /// Changes to the environment that the brokers inherit. `None` removes the variable.
    env_overrides: BTreeMap<OsString, Option<OsString>>,
}

impl LocalCluster {
    /// Creates a cluster of `count` brokers in `dir` and starts them all. Does not wait for a leader.
    ///
    /// # Errors
    /// Fails if `dir` is not empty or a process cannot be started.
    pub fn start(dir: &Path, count: usize) -> Result<Self, CliError> {
        let mut cluster = Self::create(dir, &reserve_free_addresses(count).context(cannot_create_message)?)?;
        cluster.start_all_brokers()?;
        Ok(cluster)
    }

    /// Creates a cluster in `dir` with these broker addresses, without starting any broker.
    ///
    /// # Errors
    /// Fails if `dir` is not empty.
    pub fn create(dir: &Path, addresses: &[SocketAddr]) -> Result<Self, CliError> {
        Self::from_dir(ClusterDir::create(dir, addresses).map_err(to_failure).context(cannot_create_message)?)
    }

    /// Opens the existing cluster in `dir`, without starting any broker. None of its brokers may be running.
    ///
    /// # Errors
    /// Fails if `dir` does not contain a cluster.
    pub fn open(dir: &Path) -> Result<Self, CliError> {
        Self::from_dir(ClusterDir::open(dir).map_err(to_failure)?)
    }

    fn from_dir(cluster_dir: ClusterDir) -> Result<Self, CliError> {
        let broker_binary =
            std::env::current_exe().map_err(wrap_action_error("find the path of this executable"))?;
        // Do not pass on per-broker settings from the user's environment, such as addresses and paths: they are meant
        // for some other broker.
        let env_overrides = PER_BROKER_KEYS.iter().map(|key| (env_var_name(key).into(), None)).collect();
        Ok(Self {
            cluster_dir,
            broker_binary,
            running_brokers: Vec::new(),
            config_overrides: BTreeMap::new(),
            env_overrides,
        })
    }

    /// Sets the `sequor` binary that runs the brokers. The default is the current executable.
    pub fn set_broker_binary(&mut self, program: &Path) {
        program.clone_into(&mut self.broker_binary);
    }

    /// Removes a variable from the environment that the brokers inherit.
    pub fn remove_env_var(&mut self, variable: OsString) {
        self.env_overrides.insert(variable, None);
    }

    /// Sets a variable in the environment of the brokers.
    pub fn set_env_var(&mut self, variable: OsString, value: OsString) {
        self.env_overrides.insert(variable, Some(value));
    }

    /// Overrides a key of a broker's configuration, effective from its next start.
    pub fn set_config_override(&mut self, id: BrokerId, key: &str, value: impl Into<String>) {
        self.config_overrides.insert((id, key.to_owned()), value.into());
    }

    /// Starts all brokers. None of them may be running.
    ///
    /// # Errors
    /// Fails if a process cannot be started.
    pub fn start_all_brokers(&mut self) -> Result<(), CliError> {
        self.broker_ids().into_iter().try_for_each(|id| self.start_broker(id))
    }

    /// Returns the ids of all brokers, running or not.
    pub fn broker_ids(&self) -> Vec<BrokerId> {
        self.cluster_dir.brokers().iter().map(|(id, _)| *id).collect()
    }

    /// Returns the directory of the cluster.
    pub fn dir(&self) -> &Path {
        self.cluster_dir.path()
    }

    /// Returns the data directory of a broker.
    pub fn data_dir(&self, id: BrokerId) -> PathBuf {
        match self.config_overrides.get(&(id, "data".to_owned())) {
            Some(path) => path.into(),
            None => self.cluster_dir.path().join(format!("broker-{id}")),
        }
    }

    /// Returns the path of the cluster's context file.
    pub fn context_path(&self) -> PathBuf {
        self.cluster_dir.context_path()
    }

    /// Starts one broker that is not running.
    ///
    /// # Errors
    /// Fails if the broker process cannot be started.
    pub fn start_broker(&mut self, id: BrokerId) -> Result<(), CliError> {
        assert!(self.pid(id).is_none(), "broker {id} is already running");
        let log = OpenOptions::new().create(true).append(true).open(self.log_path(id));
        let log = log.map_err(wrap_action_error("open a broker's log"))?;
        let mut command = Command::new(&self.broker_binary);
        command
            .args(["serve", "--die-with-stdin", "--config"])
            .arg(self.cluster_dir.config_path(id))
            .args(
                self.config_overrides
                    .iter()
                    .filter(|((of, _), _)| *of == id)
                    .flat_map(|((_, key), value)| ["--set".to_owned(), format!("{key}={value}")]),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log);

        for (variable, value) in &self.env_overrides {
            match value {
                Some(value) => command.env(variable, value),
                None => command.env_remove(variable),
            };
        }

        let child = command.spawn().map_err(wrap_action_error("start a broker"))?;
        self.running_brokers.push((id, child));
        Ok(())
    }

    /// Transfers ownership of a running broker's process to the caller, which must terminate it.
    pub fn take_process(&mut self, id: BrokerId) -> Option<Child> {
        let at = self.running_brokers.iter().position(|(running, _)| *running == id)?;
        Some(self.running_brokers.swap_remove(at).1)
    }

    /// Kills one broker with SIGKILL.
    ///
    /// # Errors
    /// Fails if the signal cannot be sent, or if a broker has already exited unexpectedly.
    pub fn kill(&mut self, id: BrokerId) -> Result<(), CliError> {
        self.kill_brokers(&[id])
    }

    /// Kills these brokers with SIGKILL, as close to simultaneously as possible.
    ///
    /// # Errors
    /// Fails in the same cases as [`LocalCluster::kill`].
    pub fn kill_brokers(&mut self, ids: &[BrokerId]) -> Result<(), CliError> {
        self.check_brokers_running()?;
        let (victims, left) =
            std::mem::take(&mut self.running_brokers).into_iter().partition(|(id, _)| ids.contains(id));
        let mut victims: Vec<(BrokerId, Child)> = victims;
        self.running_brokers = left;
        victims
            .iter_mut()
            .try_for_each(|(_, child)| child.kill())
            .map_err(wrap_action_error("kill a broker"))?;
        victims
            .iter_mut()
            .try_for_each(|(_, child)| child.wait().map(drop))
            .map_err(wrap_action_error("kill a broker"))
    }

    /// Sends a signal to a broker. Does nothing if the broker is not running.
    ///
    /// # Errors
    /// Fails if the signal cannot be sent.
    pub fn signal(&self, id: BrokerId, signal: Signal) -> Result<(), CliError> {
        let Some((_, child)) = self.running_brokers.iter().find(|(running, _)| *running == id) else {
            return Ok(());
        };
        kill_process(Pid::from_child(child), signal)
            .map_err(io::Error::from)
            .map_err(wrap_action_error("send a signal to a broker"))
    }

    /// Returns the process id of a running broker.
    pub fn pid(&self, id: BrokerId) -> Option<u32> {
        self.running_brokers.iter().find(|(running, _)| *running == id).map(|(_, child)| child.id())
    }

    /// Waits for a broker to exit, and returns its exit status. Returns `None` if it is still running after `timeout`.
    ///
    /// # Errors
    /// Fails if the status of the process cannot be read.
    pub async fn wait_for_exit(
        &mut self,
        id: BrokerId,
        timeout: Duration,
    ) -> Result<Option<ExitStatus>, CliError> {
        let start = Instant::now();
        loop {
            let at = self.running_brokers.iter().position(|(running, _)| *running == id);
            let Some(at) = at else { return Ok(Some(ExitStatus::default())) };
            if let Some(status) = self.running_brokers[at]
                .1
                .try_wait()
                .map_err(wrap_action_error("check a broker's process"))?
            {
                self.running_brokers.swap_remove(at);
                return Ok(Some(status));
            }
            if start.elapsed() > timeout {
                return Ok(None);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for a broker that was asked to stop, and checks that it exits with code 0. This catches a panic or a fatal
    /// error during the shutdown, or just before it.
    ///
    /// # Errors
    /// Fails if the broker is still running after `timeout`, or exits with another status. In the latter case the error
    /// includes the end of its log.
    pub async fn wait_for_clean_exit(&mut self, id: BrokerId, timeout: Duration) -> Result<(), CliError> {
        Err(CliExitCode::Unhealthy.with_message(match self.wait_for_exit(id, timeout).await? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => format!(
                "broker {id} was asked to stop, and exited with {status}; its log {} ends with:\n{}",
                self.log_path(id).display(),
                self.last_log_lines(id)
            ),
            None => format!("broker {id} did not exit within {} s", timeout.as_secs()),
        }))
    }

    /// Returns the last lines of a broker's log.
    pub fn last_log_lines(&self, id: BrokerId) -> String {
        last_lines(&self.log_path(id))
    }

    /// Checks that every broker that was started and not killed is still running.
    ///
    /// # Errors
    /// Fails if a broker has exited. The error includes the end of its log.
    pub fn check_brokers_running(&mut self) -> Result<(), CliError> {
        for (id, child) in &mut self.running_brokers {
            if let Some(status) = child.try_wait().map_err(wrap_action_error("check a broker's process"))? {
                let id = *id;
                let log = self.log_path(id);
                return Err(CliExitCode::Unhealthy.with_message(format!(
                    "broker {id} exited unexpectedly with {status}; its log {} ends with:\n{}",
                    log.display(),
                    last_lines(&log)
                )));
            }
        }
        Ok(())
    }

    fn log_path(&self, id: BrokerId) -> PathBuf {
        self.cluster_dir.path().join(format!("broker-{id}.log"))
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        for (_, child) in &mut self.running_brokers {
            // Ignore the error for a process that has already exited.
            let _ = child.kill();
        }
        for (_, child) in &mut self.running_brokers {
            let _ = child.wait();
        }
    }
}

/// Connects to a cluster whose brokers have just been started and may not be listening yet. If a broker exits, reports
/// its log immediately instead of waiting for a less informative timeout.
///
/// # Errors
/// Fails if no broker responds, or if a broker exits unexpectedly.
pub async fn connect_with_retry(cluster: &mut LocalCluster, config: &Config) -> Result<Client, CliError> {
    let ended = async {
        loop {
            if let Err(error) = cluster.check_brokers_running() {
                return error;
            }
            sleep(POLL_INTERVAL).await;
        }
    };

    let waiting_config = config.clone().with_unreachable_timeout(config.request_timeout);
    tokio::select! {
        biased;
        error = ended => Err(error),
        client = Client::connect(&waiting_config) => Ok(client?),
    }
}

/// Waits until a quorum follows a leader, and returns the leader.
///
/// # Errors
/// Fails if this takes longer than [`LEADER_TIMEOUT`], or if a broker exits unexpectedly.
pub async fn wait_for_leader(
    cluster: &mut LocalCluster,
    client: &Client,
    config: &Config,
) -> Result<BrokerId, CliError> {
    let start = Instant::now();
    loop {
        cluster.check_brokers_running()?;
        let rows: Vec<BrokerStatusRow> =
            cluster_status::fetch_status_rows(client, &config.brokers, STATUS_TIMEOUT).await;
        match cluster_status::find_quorum_leader(&rows) {
            Ok(leader) => return Ok(BrokerId(leader)),
            Err(error) if start.elapsed() > LEADER_TIMEOUT => {
                let text = || format!("the brokers elected no leader within {} s", LEADER_TIMEOUT.as_secs());
                return Err(error).context(text);
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

fn last_lines(path: &Path) -> String {
    let text = File::open(path).and_then(io::read_to_string).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
}

fn cannot_create_message() -> String {
    "cannot create a cluster".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROKER: BrokerId = BrokerId(1);
    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Runs a shell script in place of a broker, and waits until the script prints `ready`.
    async fn start_scripted_cluster(dir: &Path, script: &str) -> LocalCluster {
        let mut cluster = LocalCluster::create(dir, &reserve_free_addresses(1).unwrap()).unwrap();
        let log = File::create(cluster.log_path(BROKER)).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", script]).stderr(log);
        cluster.running_brokers.push((BROKER, command.spawn().unwrap()));

        let start = Instant::now();
        while !cluster.last_log_lines(BROKER).contains("ready") {
            assert!(start.elapsed() < TIMEOUT, "the script did not print `ready`");
            sleep(POLL_INTERVAL).await;
        }
        cluster
    }

    async fn stop_scripted_broker(script: &str) -> Result<(), CliError> {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = start_scripted_cluster(&dir.path().join("cluster"), script).await;
        cluster.signal(BROKER, Signal::TERM).unwrap();
        cluster.wait_for_clean_exit(BROKER, TIMEOUT).await
    }

    #[tokio::test]
    async fn stopped_broker_must_exit_with_code_zero() {
        let after = "echo ready >&2; while :; do sleep 0.01; done";
        stop_scripted_broker(&format!("trap 'exit 0' TERM; {after}")).await.unwrap();
        let error =
            stop_scripted_broker(&format!("trap 'echo index out of bounds >&2; exit 101' TERM; {after}"))
                .await;
        let message = error.unwrap_err().to_string();
        assert!(
            message.starts_with("broker 1 was asked to stop, and exited with exit status: 101"),
            "{message}"
        );
        assert!(message.ends_with("index out of bounds"), "{message}");

        let message = stop_scripted_broker(after).await.unwrap_err().to_string();
        assert!(message.contains("signal: 15"), "{message}");
        let message = stop_scripted_broker("echo ready >&2; exit 5").await.unwrap_err().to_string();
        assert!(message.contains("exit status: 5"), "just before: {message}");
    }
}
