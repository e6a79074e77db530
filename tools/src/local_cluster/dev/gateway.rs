//! The gateway process of a development cluster.

use std::{
    convert::Infallible,
    env,
    ffi::OsString,
    io::{self, PipeReader, PipeWriter},
    path::absolute,
    process::Stdio,
    time::{Duration, Instant},
};

use sequor_broker::setup::ClusterDir;
use sequor_cli_common::{
    exit_codes::{CliError, wrap_action_error},
    free_ports::reserve_free_addresses,
    global_flags::GlobalArgs,
    terminal::{buffered_stdout, logging},
};
use tokio::{
    net::TcpStream,
    process::{Child, Command},
    time::{sleep, timeout},
};

use crate::command_line::optional_commands::INSTALL_ADVICE;

/// The default listen address, and the environment variable that overrides it.
const LISTEN: (&str, &str) = ("127.0.0.1:4437", "SEQUOR_GATEWAY_LISTEN");
/// The default listen address for etcd clients.
const DEFAULT_ETCD_ADDRESS: &str = "127.0.0.1:2379";
/// The default listen address for Kafka clients, and the environment variable that overrides it.
const KAFKA_LISTEN: (&str, &str) = ("127.0.0.1:9092", "SEQUOR_KAFKA_LISTEN");
/// Timeout for the gateway to start listening.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between two checks whether the gateway is listening.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Initial backoff before an exited gateway is restarted. It doubles, up to `RESTART_BACKOFF_MAX`, while the gateway
/// keeps exiting early.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(100);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The gateway process of a development cluster. It exits with this process.
#[derive(Debug)]
pub(crate) struct DevGateway {
    command: Vec<OsString>,
    /// The gateway's listen addresses. The first is meant for HTTP clients and the last for etcd clients, but each
    /// serves both.
    listen_addresses: Vec<String>,
    /// The address for Kafka clients, if the gateway serves them.
    pub(crate) kafka_address: Option<String>,
    process: Child,
    /// The gateway's stdin. The gateway exits when the writer closes, which also happens if this process is killed.
    stdin_pipe: (PipeReader, PipeWriter),
}

impl DevGateway {
    /// Starts a gateway for the cluster in `dir`, and waits until it listens. A cluster outside the default
    /// directory gets a gateway only if `SEQUOR_GATEWAY_LISTEN` is set.
    ///
    /// Returns the gateway if it runs, and a warning if this build has no gateway, or an address is in use.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned.
    pub(crate) async fn start(
        dir: &ClusterDir,
        is_default_dir: bool,
        global: &GlobalArgs,
    ) -> Result<(Option<Self>, Option<String>), CliError> {
        let configured = |variable| env::var(variable).ok().filter(|configured| !configured.is_empty());
        let default_addresses = || is_default_dir.then(|| format!("{},{DEFAULT_ETCD_ADDRESS}", LISTEN.0));
        let Some(wanted) = configured(LISTEN.1).or_else(default_addresses) else { return Ok((None, None)) };
        if !cfg!(feature = "gateway") {
            let warning = format!(
                "this cluster runs a build without the gateway, and has no web UI. {INSTALL_ADVICE}. Then run \
                 `sequor dev --stop`, and start it again"
            );
            return Ok((None, Some(warning)));
        }

        let mut listen_addresses = Vec::new();
        let mut in_use = Vec::new();
        for address in wanted.split(',') {
            let address = replace_port_zero(address)?;
            if is_in_use(&address).await { &mut in_use } else { &mut listen_addresses }.push(address);
        }

        let mut warning = (!in_use.is_empty()).then(|| {
            format!(
                "another program is using {}. Set {} to choose other addresses",
                in_use.join(" and "),
                LISTEN.1
            )
        });
        if listen_addresses.is_empty() {
            return Ok((None, warning.map(|warning| format!("the gateway was not started: {warning}"))));
        }

        let listen = listen_addresses.join(",").into();
        let context = absolute(dir.context_path())?.into();
        let program = env::current_exe()?.into_os_string();
        let dev = absolute(dir.path())?.into();
        let mut command = vec![
            program,
            "gateway".into(),
            "--listen".into(),
            listen,
            "--context".into(),
            context,
            "--dev".into(),
            dev,
            "--etcd".into(),
            "--die-with-stdin".into(),
        ];
        let mut kafka_address =
            configured(KAFKA_LISTEN.1).or_else(|| is_default_dir.then(|| KAFKA_LISTEN.0.into()));
        if let Some(address) = kafka_address.take() {
            let address = replace_port_zero(&address)?;
            // Clients bootstrap from `localhost`, which may resolve to an IPv6 address where another broker listens.
            if is_in_use(&address.replace("127.0.0.1", "localhost")).await {
                let text = format!(
                    "Kafka clients are not served, because another program is using {address}. Set {} to choose \
                     another address",
                    KAFKA_LISTEN.1
                );
                warning = Some(warning.into_iter().chain([text]).collect::<Vec<_>>().join(". "));
            } else {
                command.extend(["--kafka-listen".into(), kafka_address.insert(address).as_str().into()]);
            }
        }

        let stdin_pipe = io::pipe()?;
        let mut process = spawn_gateway(&command, &stdin_pipe.0, global)?;
        let listens = async {
            for address in listen_addresses.iter().chain(&kafka_address) {
                while TcpStream::connect(address).await.is_err() {
                    sleep(POLL_INTERVAL).await;
                }
            }
        };
        let has_exited = tokio::select! {
            _ = timeout(STARTUP_TIMEOUT, listens) => false,
            // The gateway has printed its own error.
            _ = process.wait() => true,
        };
        Ok((
            (!has_exited).then_some(Self { command, listen_addresses, kafka_address, process, stdin_pipe }),
            warning,
        ))
    }

    /// Returns the URL for etcd clients.
    pub(crate) fn etcd_url(&self) -> String {
        format!("http://{}", self.listen_addresses[self.listen_addresses.len() - 1])
    }

    /// Returns the URL for HTTP clients.
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.listen_addresses[0])
    }

    /// Restarts the gateway with backoff whenever it exits.
    pub(crate) async fn restart_on_exit(&mut self, global: &GlobalArgs) -> Infallible {
        let mut pause = RESTART_BACKOFF_MIN;
        loop {
            let started = Instant::now();
            let _status = self.process.wait().await;
            pause = if started.elapsed() > STARTUP_TIMEOUT {
                RESTART_BACKOFF_MIN
            } else {
                (2 * pause).min(RESTART_BACKOFF_MAX)
            };

            let again = humantime::format_duration(pause);
            buffered_stdout::print_notice(
                "sequor",
                &format!("the gateway has exited: restarting it in {again}"),
            );
            sleep(pause).await;
            match spawn_gateway(&self.command, &self.stdin_pipe.0, global) {
                Ok(process) => self.process = process,
                Err(failure) => buffered_stdout::print_notice("sequor", &failure.to_string()),
            }
        }
    }
}

/// Replaces port 0 with a free port, so that a restarted gateway has the same address.
fn replace_port_zero(address: &str) -> Result<String, CliError> {
    let Some(host) = address.strip_suffix(":0") else { return Ok(address.to_owned()) };
    Ok(format!("{host}:{}", reserve_free_addresses(1)?[0].port()))
}

/// Returns whether a program accepts connections at this address.
async fn is_in_use(address: &str) -> bool {
    timeout(STARTUP_TIMEOUT, TcpStream::connect(address)).await.is_ok_and(|connected| connected.is_ok())
}

fn spawn_gateway(argv: &[OsString], stdin: &PipeReader, global: &GlobalArgs) -> Result<Child, CliError> {
    let mut command = Command::new(&argv[0]);
    command.args(&argv[1..]).stdin(stdin.try_clone()?);
    // Stdout is reserved for the cluster's single line of JSON.
    command.stdout(Stdio::null()).envs(logging::subcommand_env_vars(global)?);
    command
        .env_remove(KAFKA_LISTEN.1)
        .kill_on_drop(true)
        .spawn()
        .map_err(wrap_action_error("start the gateway"))
}
