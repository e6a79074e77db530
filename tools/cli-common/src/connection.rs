//! Connecting to the cluster, and the exit code for each error of the client library.

use std::{env, time::Duration};

use sequor_client::{
    Address, AppendError, BrokerConnectionError, CallError, Client, Config, ConnectError, ContextFileError,
    KvError, OpenProducerError, TailError,
    core::SubscriptionFailure,
    protocol::{BrokerId, Member, Rejection, Token},
};
use tokio::time::timeout;

use crate::{
    context_file,
    exit_codes::{CliError, CliExitCode, ErrorContext as _, HasExitCode},
    flag_or_env::invalid_env_var_error,
    global_flags::GlobalArgs,
    terminal::cluster_wait_notice,
};

/// The environment variable whose addresses replace those of the context file.
const CONNECT_VARIABLE: &str = "SEQUOR_CONNECT";

/// Loads the context file and applies `--request-timeout`. An explicit timeout also sets how long to wait for brokers
/// that are not running yet.
///
/// # Errors
/// Fails if the context file is missing or invalid, or if `SEQUOR_REQUEST_TIMEOUT` or `SEQUOR_CONNECT` is invalid.
pub fn load_client_config(global: &GlobalArgs) -> Result<Config, CliError> {
    let mut config = Config::load(context_file::find_context_file(global)?)?;
    config.request_timeout = global.request_timeout.get()?;
    if global.request_timeout.is_explicit() {
        config.unreachable_timeout = config.request_timeout;
    }
    if let Some(addresses) = env::var_os(CONNECT_VARIABLE).filter(|addresses| !addresses.is_empty()) {
        config.brokers = parse_bootstrap_addresses(&addresses.to_string_lossy())?;
    }
    Ok(config)
}

/// Numbers the addresses like the entries of a context file that have no id: each may lead to any broker.
fn parse_bootstrap_addresses(list: &str) -> Result<Vec<Member>, CliError> {
    let parse = |(id, text): (u64, &str)| {
        let address = text
            .parse::<Address>()
            .map_err(|error| invalid_env_var_error(CONNECT_VARIABLE, list, &error.to_string()))?;
        Ok(Member { id: BrokerId(id), address: address.to_string() })
    };
    (1..).zip(list.split(',')).map(parse).collect()
}

/// Connects to the cluster of the context file. Prints a notice on a terminal if connecting is slow.
///
/// # Errors
/// Fails if [`load_client_config`] fails, or if no broker responds.
pub async fn connect(global: &GlobalArgs) -> Result<Client, CliError> {
    let config = load_client_config(global)?;
    let is_dev = context_file::is_dev_context(&context_file::find_context_file(global)?);
    let hint = if is_dev { "is `sequor dev` running?" } else { "are they running?" };
    let client =
        match cluster_wait_notice::wait_for_first_connection(&config.brokers, hint, Client::connect(&config))
            .await
        {
            Err(source) if let Some(hint_text) = dev_cluster_hint(&source).filter(|_| is_dev) => {
                return Err(source).context(|| format!("cannot reach the `sequor dev` cluster: {hint_text}"));
            }
            connected => connected?,
        };
    for token in &global.tokens {
        client.add_fencing_token(Token(*token)).await?;
    }
    Ok(client)
}

/// Returns the default name under which other clients see this process: the host name and the process id.
#[must_use]
pub fn default_process_name() -> String {
    let host = rustix::system::uname();
    format!("{}, process {}", host.nodename().to_string_lossy(), std::process::id())
}

/// Returns a hint about `sequor dev` if no broker responded at all. The OS reports a closed port immediately, so a
/// timeout means that the `dev` process is running but not responding.
fn dev_cluster_hint(error: &ConnectError) -> Option<&'static str> {
    let link_error = match error {
        ConnectError::NotListening { source, .. } => Some(&**source),
        ConnectError::Unreachable { source, .. } => source.as_deref(),
        _ => return None,
    };
    match link_error {
        Some(BrokerConnectionError::Unreachable { .. }) => {
            Some("start it with `sequor dev`, in this directory")
        }
        None | Some(BrokerConnectionError::NoResponse { .. }) => {
            Some("it is suspended, or this machine is overloaded")
        }
        Some(_) => None,
    }
}

/// Awaits `wait`, a read of records that are known to exist, for at most `max_wait`.
///
/// # Errors
/// Fails with `CliExitCode::Unreachable` if `wait` does not complete within `max_wait`.
pub async fn with_timeout<T>(max_wait: Duration, wait: impl Future<Output = T>) -> Result<T, CliError> {
    let seconds = max_wait.as_secs_f64();
    let stalled = |_| {
        CliExitCode::Unreachable
            .with_message(format!("timed out after {seconds} s waiting for the next records"))
    };
    timeout(max_wait, wait).await.map_err(stalled)
}

impl HasExitCode for ContextFileError {
    fn exit_code(&self) -> CliExitCode {
        CliExitCode::Usage
    }
}

impl HasExitCode for ConnectError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Unreachable { .. } | Self::NotListening { .. } | Self::Rejected(_) => {
                CliExitCode::Unreachable
            }
            Self::InvalidTimeout(_) => CliExitCode::Usage,
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for OpenProducerError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Rejected(rejection) => rejection_exit_code(rejection),
            Self::Fenced(_) | Self::Gap { .. } => CliExitCode::Precondition,
            Self::TimedOut { .. } => CliExitCode::Unreachable,
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for AppendError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Fenced(_) | Self::AlreadyCommitted { .. } => CliExitCode::Precondition,
            Self::PartlyWritten { source, .. } => source.exit_code(),
            Self::Rejected(rejection) => rejection_exit_code(rejection),
            Self::TimedOut { .. } | Self::Unknown { .. } => CliExitCode::Unreachable,
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for CallError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Rejected(rejection) => rejection_exit_code(rejection),
            Self::TimedOut { .. } | Self::Unknown { .. } | Self::Contended => CliExitCode::Unreachable,
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for KvError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Read(error) => error.exit_code(),
            Self::Session(error) => error.exit_code(),
            Self::Write(error) => error.exit_code(),
            Self::EmptyPrefix => CliExitCode::Usage,
            Self::NoSuchKey { .. } | Self::Decode(_) => CliExitCode::Precondition,
            _ => CliExitCode::Error,
        }
    }
}

impl HasExitCode for TailError {
    fn exit_code(&self) -> CliExitCode {
        match self {
            Self::Failed(SubscriptionFailure::Rejected(rejection)) => rejection_exit_code(rejection),
            _ => CliExitCode::Error,
        }
    }
}

/// Returns the exit code for a request that the brokers rejected.
fn rejection_exit_code(rejection: &Rejection) -> CliExitCode {
    match rejection {
        Rejection::TtlOutOfRange { .. } | Rejection::TransactionTimeoutOutOfRange { .. } => {
            CliExitCode::Usage
        }
        Rejection::PermissionDenied { .. } => CliExitCode::NotAllowed,
        Rejection::Fenced { .. }
        | Rejection::SequenceReused { .. }
        | Rejection::SequenceInDoubt { .. }
        | Rejection::Aborted { .. }
        | Rejection::Retired
        | Rejection::UnknownProducer
        | Rejection::OffsetOutOfRange { .. }
        | Rejection::NoSuchLease { .. }
        | Rejection::InvalidCounter { .. }
        | Rejection::InvalidStoredValue { .. }
        | Rejection::FencingTokenRequired { .. }
        | Rejection::FenceOverlaps { .. }
        | Rejection::ProducerInUse { .. }
        | Rejection::Topic { .. }
        | Rejection::TopicInUse { .. }
        | Rejection::LeaseExists { .. }
        | Rejection::SessionExpired
        | Rejection::MembershipChange { .. }
        | Rejection::FeatureLevelBlocked { .. }
        | Rejection::TimelineMismatch { .. } => CliExitCode::Precondition,
        Rejection::NotLeader { .. }
        | Rejection::Unavailable
        | Rejection::Busy { .. }
        | Rejection::ResourceExhausted { .. }
        | Rejection::DiskFull { .. }
        | Rejection::OutcomeUnknown
        | Rejection::DeadlinePassed { .. }
        | Rejection::ReplicaBehind => CliExitCode::Unreachable,
        _ => CliExitCode::Error,
    }
}

/// Runs `work` with a connected client. Closes the client even after an error, so that other processes need not wait
/// for its locks to expire.
pub async fn with_client(
    global: &GlobalArgs,
    work: impl AsyncFnOnce(&Client) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let client = connect(global).await?;
    let result = work(&client).await;
    client.close_without_flush().await;
    result
}
