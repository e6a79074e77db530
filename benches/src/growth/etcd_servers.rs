//! The servers of etcd's API: an etcd cluster, or a gateway in front of sequor's brokers.

use std::{
    ffi::OsStr,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Instant,
};

use sequor_cli::local_cluster::cluster::{LEADER_TIMEOUT, POLL_INTERVAL};
use sequor_cli_common::{
    exit_codes::{CliError, wrap_action_error},
    free_ports::reserve_free_addresses,
};
use tokio::time::{sleep, timeout};

use super::{
    cpu_meter::CpuMeter, etcd_client::EtcdClient, loads::PointSettings, measured_cluster::MeasuredCluster,
    sibling_binary_path,
};
use crate::child_process::ChildProcess;

/// Runs a server with its output in the file `$0`, prints its process ID, and kills it when stdin closes.
const WRAPPER_SCRIPT: &str =
    r#"trap '' INT TERM HUP; "$@" > "$0" 2>&1 & echo $!; read -r _; kill -9 $! 2> /dev/null; wait"#;

/// Running servers, and a client of one of them. Dropping the value stops the servers that it has started.
#[derive(Debug)]
pub(super) struct EtcdApiServers {
    pub(super) client: EtcdClient,
    /// The IDs of all processes that work for the client.
    pids: Vec<u32>,
    wrapper_processes: Vec<ChildProcess>,
    /// The file with the output of the server that was started last.
    last_server_log_path: PathBuf,
}

impl EtcdApiServers {
    /// Starts a gateway for a cluster.
    pub(super) async fn start_gateway(
        cluster: &MeasuredCluster,
        settings: &PointSettings<'_>,
    ) -> Result<Self, CliError> {
        let address = reserve_free_addresses(1)?[0];
        let mut servers = Self::new(address, cluster.broker_pids());
        let flags = [
            "gateway".to_owned(),
            "--etcd".to_owned(),
            format!("--listen={address}"),
            format!("--context={}", cluster.context_file_path()?.display()),
        ];
        servers.spawn_server(&sibling_binary_path("sequor")?, &flags, settings.dir.join("gateway.log"))?;
        servers.wait_until_ready().await?;
        Ok(servers)
    }

    /// Starts an etcd cluster with default settings.
    pub(super) async fn start_etcd(program: &Path, settings: &PointSettings<'_>) -> Result<Self, CliError> {
        let clients = reserve_free_addresses(settings.server_count())?;
        let peers = reserve_free_addresses(settings.server_count())?;
        let members: Vec<_> =
            peers.iter().map(|peer| format!("etcd-{}=http://{peer}", peer.port())).collect();
        let mut servers = Self::new(clients[clients.len() - 1], Vec::new());
        for (client, peer) in clients.iter().zip(&peers) {
            let name = format!("etcd-{}", peer.port());
            let mut flags = vec![
                format!("--name={name}"),
                format!("--data-dir={}", settings.dir.join(&name).display()),
                format!("--listen-peer-urls=http://{peer}"),
                format!("--initial-advertise-peer-urls=http://{peer}"),
                format!("--listen-client-urls=http://{client}"),
                format!("--advertise-client-urls=http://{client}"),
                format!("--initial-cluster={}", members.join(",")),
            ];
            if settings.is_short_run {
                flags.extend(["--heartbeat-interval=10", "--election-timeout=100"].map(str::to_owned));
            }
            servers.spawn_server(program, &flags, settings.dir.join(format!("{name}.log")))?;
        }

        servers.wait_until_ready().await?;
        Ok(servers)
    }

    fn new(address: SocketAddr, pids: Vec<u32>) -> Self {
        Self {
            client: EtcdClient::new(address),
            pids,
            wrapper_processes: Vec::new(),
            last_server_log_path: PathBuf::new(),
        }
    }

    fn spawn_server(&mut self, program: &Path, flags: &[String], log: PathBuf) -> Result<(), CliError> {
        let command = [OsStr::new("-c"), OsStr::new(WRAPPER_SCRIPT), log.as_os_str(), program.as_os_str()];
        let mut wrapper =
            ChildProcess::start("sh", command.into_iter().chain(flags.iter().map(OsStr::new)), [])?;
        self.pids.push(
            wrapper.wait_until_ready()?.parse().map_err(wrap_action_error("read a server's process ID"))?,
        );
        self.wrapper_processes.push(wrapper);
        self.last_server_log_path = log;
        Ok(())
    }

    /// Waits until a put succeeds.
    async fn wait_until_ready(&mut self) -> Result<(), CliError> {
        let start = Instant::now();
        while !timeout(LEADER_TIMEOUT, self.client.put("ready")).await.is_ok_and(|put| put.is_ok()) {
            let has_exited = |process| !Path::new(&format!("/proc/{process}")).exists();
            if start.elapsed() > LEADER_TIMEOUT || self.pids.iter().any(has_exited) {
                let output = fs::read_to_string(&self.last_server_log_path).unwrap_or_default();
                let last_line = output.lines().last().unwrap_or("it printed nothing");
                return Err(wrap_action_error("start a server of etcd's API")(last_line));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts measuring the CPU time of all servers.
    pub(super) fn start_cpu_meter(&self) -> Result<CpuMeter, CliError> {
        CpuMeter::start(&self.pids)
    }
}
