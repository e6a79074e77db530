//! Startup: turns a configuration into a runnable broker. All setup errors surface here, before any connection is
//! accepted.
//!
//! ```text
//! data directory ─► lock ─► identity ─► initial config ─► certificates ─► incarnation ─► socket ─► log ─► core
//! ```
//!
//! Startup never creates the data directory: an empty disk at an old path must not look like a new broker. It does
//! generate the broker's incarnation, once per directory, and fsyncs it before the first message to a peer.

use std::{cell::OnceCell, rc::Rc, sync::Arc, time::Instant};

use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, ServerConfig, TokioRuntime};
use sequor_protocol::{BrokerId, ClusterId, Incarnation, Timeline};
use sequor_transport::{
    crypto,
    quic::{self, QuicSettings},
    small_buffer_socket::with_small_buffer,
};
use sequor_wal::{
    BrokerIdentity, CorruptionDetails, Disk, Index, OpenError, RecoveredLog, RecoveredVote, RepairPlan,
    disk::mmap::MmapDisk, entry_before_first_segment, has_log, mark_log_end_lost, snapshot_install,
};
use tokio::sync::watch;

use super::{
    DataDirError, ServeError, check_data_format,
    host_environment::HostEnvironment,
    iteration_pacer::IterationPacer,
    limits::{INCOMING_BYTES_MAX, INCOMING_MAX, RECOVERY_LOG_INTERVAL},
    net::{socket_metrics::CountedSocket, stateless_reset},
    peers::peer_incarnations::IncarnationPins,
    shared_broker_state::{Broker, BrokerEndpoint},
    storage::{
        checkpoints::{self, CheckpointSchedule, LoadedCheckpoint},
        data_loss_marker::Marker,
    },
    tls::credentials::{CredentialSource, Credentials},
};
use crate::{
    config::Config,
    core::{
        BrokerCore, CoreSettings, CoreStartupState, HaltReason, RaftTiming, WindowLimits, time::MonotonicTime,
    },
};

/// The broker's UDP socket, once it is bound. It stays open across repairs, because the address could not be bound
/// again until the connections of the previous endpoint have drained.
pub(super) type BoundSocket = OnceCell<Arc<dyn AsyncUdpSocket>>;

/// The resources that a broker acquires before it opens its log.
pub(super) struct StartupResources {
    pub(super) disk: Arc<dyn Disk>,
    /// The broker's identity. Its incarnation is always set.
    pub(super) identity: BrokerIdentity,
    /// The newest readable checkpoint.
    pub(super) checkpoint: Result<LoadedCheckpoint, DataDirError>,
    pub(super) incarnation_pins: IncarnationPins,
    pub(super) credentials: Credentials,
    pub(super) endpoint_config: EndpointConfig,
    pub(super) socket: Arc<dyn AsyncUdpSocket>,
}

/// Opens the data directory and binds the socket.
///
/// # Errors
///
/// Returns a [`ServeError`] if the directory, the certificates or the address are unusable. Nothing except the
/// incarnation has then been written to the directory.
pub(super) fn acquire_resources(
    config: &Config,
    host: &dyn HostEnvironment,
    bound: &BoundSocket,
) -> Result<StartupResources, ServeError> {
    let unusable = |source| ServeError::Data { dir: config.data.clone(), source };
    check_data_format(&config.data).map_err(unusable)?;
    let disk: Arc<dyn Disk> = Arc::new(MmapDisk::open(&config.data)?);
    if snapshot_install::finish_pending_install(&disk)
        .map_err(|error| unusable(OpenError::from(error).into()))?
    {
        tracing::info!("finished installing the checkpoint and the log received from another broker");
    }

    let mut identity = BrokerIdentity::load(&*disk).map_err(|error| unusable(error.into()))?;
    if let Some(reason) = Marker::DoNotStart.read(&*disk).map_err(|error| unusable(error.into()))? {
        return Err(unusable(DataDirError::MarkedDoNotStart { reason }));
    }

    let start = match checkpoints::load_newest(&*disk) {
        Err(error) if error.needs_other_version() => return Err(unusable(error)),
        start => start,
    };
    let own = BrokerId(identity.broker_id);
    if start.as_ref().is_ok_and(|newest| newest.startup_state.state().members().has_left(own)) {
        return Err(ServeError::Halted { reason: HaltReason::Removed.to_string() });
    }

    let credentials = CredentialSource::new(config, ClusterId(identity.cluster_id), own).load()?;
    let mut endpoint_config = quic::endpoint_config(config.mtu);
    stateless_reset::configure_reset_key(&mut endpoint_config, &*disk)
        .map_err(|error| unusable(error.into()))?;
    if identity.incarnation.is_none() {
        let incarnation = random_bytes()?;
        identity.set_incarnation(&*disk, incarnation).map_err(|error| unusable(error.into()))?;
    }

    let incarnation_pins =
        IncarnationPins::load(Arc::clone(&disk)).map_err(|error| unusable(error.into()))?;
    // Bind the socket before reading the log, which may take long. If nothing listens, clients conclude that
    // the broker is gone.
    let socket = bound.get().cloned().map_or_else(|| host.socket(&config.listen), Ok);
    let socket = socket.map_err(|source| ServeError::Bind { address: config.listen.clone(), source })?;
    let socket = Arc::clone(bound.get_or_init(|| socket));
    Ok(StartupResources {
        disk,
        identity,
        checkpoint: start,
        incarnation_pins,
        credentials,
        endpoint_config,
        socket,
    })
}

/// Opens the data directory and its log, and binds the socket. Reads the part of the log that the newest checkpoint
/// does not cover.
///
/// # Errors
///
/// Returns a [`ServeError`] if the directory, the log, the certificates or the address are unusable. The directory is
/// unchanged, apart from crash recovery.
pub(super) fn open_broker(
    config: &Config,
    host: &dyn HostEnvironment,
    bound: &BoundSocket,
    pacer: Arc<IterationPacer>,
) -> Result<(Rc<Broker>, CheckpointSchedule), ServeError> {
    let StartupResources {
        disk,
        identity,
        checkpoint: startup_state,
        incarnation_pins,
        credentials,
        endpoint_config,
        socket,
    } = acquire_resources(config, host, bound)?;

    let unusable = |source| ServeError::Data { dir: config.data.clone(), source };
    let failed = |error| unusable(OpenError::Sync(error).into());
    if snapshot_install::is_log_discarded(&*disk).map_err(failed)? {
        return Err(unusable(DataDirError::LogDiscarded));
    }

    snapshot_install::discard_staged_files(&disk).map_err(failed)?;
    let LoadedCheckpoint { startup_state, size_bytes, has_newer_corrupt_checkpoint: has_corrupt_checkpoint } =
        startup_state.map_err(unusable)?;
    let missing_segment =
        RepairPlan::segment_name_before_first(&*disk).map_err(|error| unusable(DataDirError::List(error)))?;

    let every = config.checkpoint_entries;
    let schedule = CheckpointSchedule {
        disk: Arc::clone(&disk),
        interval_entries: every,
        checkpoint_bytes_max: config.checkpoint_bytes_max,
        newest_checkpoint_index: startup_state.last_index(),
        newest_checkpoint_bytes: size_bytes,
        newest_checkpoint_feature_level: startup_state.state().feature_level(),
        has_corrupt_checkpoint,
    };

    if incarnation_pins.known_peers().next().is_some()
        && !has_log(&*disk).map_err(|error| unusable(DataDirError::List(error)))?
    {
        // Record that the end of the log is lost. A broker without a vote and a log looks new, but this one has
        // connected to peers before, so it once had both.
        mark_log_end_lost(&*disk).map_err(|error| unusable(OpenError::from(error).into()))?;
    }

    let starts_after_checkpoint = || match entry_before_first_segment(&*disk) {
        Ok(Some(before)) => before.index > startup_state.last_index(),
        Ok(None) | Err(_) => startup_state.last_index() == 0 && missing_segment.is_some(),
    };
    let opened =
        open_log(config, Arc::clone(&disk), &identity, &startup_state).map_err(|error| match error {
            DataDirError::Log(OpenError::Corrupt(_)) if starts_after_checkpoint() => {
                DataDirError::NoUsableCheckpoint("the log starts after the newest readable checkpoint".into())
            }
            error => error,
        });
    let RecoveredLog { log, commit_index, vote, torn_write } = opened.map_err(unusable)?;
    if let Some(CorruptionDetails { file, offset, found, .. }) = torn_write {
        tracing::warn!(
            file,
            offset,
            found,
            last_index = log.last_index(),
            "dropping a torn write at the end of the log; this broker compares its log with those of the reachable \
             members before it votes"
        );
    }
    if !startup_state.is_last_entry_in_log(&log) {
        return Err(unusable(DataDirError::CheckpointMismatch { index: startup_state.last_index() }));
    }

    if let Some(file) = missing_segment.filter(|_| log.first_index() > startup_state.log_start_upper_bound())
    {
        // The missing segment can be repaired only if the segment table records the entry that precedes it.
        return Err(unusable(
            match startup_state.segment_table().and_then(|table| table.entry_before_segment(&file)) {
                Some(_) => {
                    OpenError::Corrupt(missing_segments_error(file, startup_state.log_start_upper_bound()))
                        .into()
                }
                None => DataDirError::NoUsableCheckpoint(
                    "the log starts after the first entry that the checkpoint needs".into(),
                ),
            },
        ));
    }

    let mut core = BrokerCore::new(
        core_settings(config, &identity)?,
        startup_state,
        log,
        commit_index,
        MonotonicTime(0),
    );

    if let RecoveredVote::Corrupt(damage) = vote {
        let broker = BrokerId(identity.broker_id);
        let lost_vote = core.into_vote_recovery().into();
        return Err(unusable(DataDirError::VoteCorrupt { broker, damage, lost_vote }));
    }

    if let Some(reason) = Marker::Quarantine.read(&*disk).map_err(|error| unusable(error.into()))? {
        core.quarantine(reason);
    }

    let network = create_endpoint(config, host, socket, endpoint_config, credentials)?;
    let boot_id = u64::from_le_bytes(random_bytes()?);
    Ok((Broker::new(core, Instant::now(), boot_id, incarnation_pins, network, pacer), schedule))
}

/// Describes the loss of the first segments of a log. `file` is the last of the missing segments.
fn missing_segments_error(file: String, needed: Index) -> CorruptionDetails {
    let expected = format!("a log that starts at entry {needed} or earlier");
    CorruptionDetails { file, offset: 0, expected, found: "no file".into() }
}

fn open_log(
    config: &Config,
    disk: Arc<dyn Disk>,
    identity: &BrokerIdentity,
    start: &CoreStartupState,
) -> Result<RecoveredLog, DataDirError> {
    let settings = log_settings(config, &*disk);
    let mut last_logged = Instant::now();
    let log_progress = |read, all| {
        if last_logged.elapsed() >= RECOVERY_LOG_INTERVAL {
            last_logged = Instant::now();
            let mib = |segments: u64| segments.saturating_mul(config.segment_bytes) >> 20;
            tracing::info!(
                read_mib = mib(read),
                all_mib = mib(all),
                "reading the log; clients are served afterwards"
            );
        }
    };

    let known = start.segment_table();
    let state = start.last_entry();
    Ok(sequor_wal::open_with_segment_table(known, state, disk, identity, settings, log_progress)?)
}

/// Returns the WAL settings for this data directory.
pub(super) fn log_settings(config: &Config, disk: &dyn Disk) -> sequor_wal::LogSettings {
    let segment_bytes = config.segment_bytes;
    let alignment = disk.sector_bytes();
    sequor_wal::LogSettings { segment_bytes, alignment, ..Default::default() }
}

fn core_settings(config: &Config, identity: &BrokerIdentity) -> Result<CoreSettings, ServeError> {
    let incarnation =
        identity.incarnation.expect("the incarnation is generated and fsynced before the log is opened");
    let ticks = |ms: u64| u32::try_from(ms / config.tick_ms).expect("the configuration bounds it");
    let seed = u64::from_le_bytes(random_bytes()?);
    Ok(CoreSettings {
        cluster: ClusterId(identity.cluster_id),
        timeline: Timeline(identity.timeline_id),
        broker: BrokerId(identity.broker_id),
        incarnation: Incarnation(incarnation),
        tick_us: config.tick_ms * 1000,
        timing: RaftTiming {
            heartbeat_ticks: ticks(config.heartbeat_ms),
            election_ticks: ticks(config.election_ms),
        },
        feature_level: sequor_state::feature_level::supported_feature_level(),
        window: WindowLimits {
            bytes: config.window_bytes,
            age_ms: config
                .window_hours
                .map_or(WindowLimits::DEFAULT.age_ms, |hours| hours.saturating_mul(3_600_000)),
        },
        seed,
    })
}

pub(super) fn create_endpoint(
    config: &Config,
    host: &dyn HostEnvironment,
    socket: Arc<dyn AsyncUdpSocket>,
    endpoint_config: EndpointConfig,
    credentials: Credentials,
) -> Result<BrokerEndpoint, ServeError> {
    let bound = |source| ServeError::Bind { address: config.listen.clone(), source };
    let mut quic_server_config = ServerConfig::with_crypto(credentials.tls.server_config());
    quic_server_config.max_incoming(INCOMING_MAX).incoming_buffer_size_total(INCOMING_BYTES_MAX);

    let socket = Arc::new(CountedSocket::new(socket));
    let buffered = with_small_buffer(&endpoint_config, Arc::clone(&socket) as Arc<dyn AsyncUdpSocket>);
    let runtime = Arc::new(TokioRuntime);
    let endpoint = Endpoint::new_with_abstract_socket(
        endpoint_config,
        Some(quic_server_config.clone()),
        buffered,
        runtime,
    );
    let endpoint = endpoint.map_err(bound)?;
    let local_address = endpoint.local_addr().map_err(bound)?;
    let clients_max = usize::try_from(config.connections_max).expect("the configuration bounds it");
    Ok(BrokerEndpoint {
        endpoint,
        socket,
        local_address,
        quic_server_config,
        settings: QuicSettings { mtu: config.mtu, congestion_control: config.congestion_control },
        may_open_extra_sockets: host.allows_further_sockets(),
        credentials: watch::Sender::new(Rc::new(credentials)),
        clients_max,
        metrics_enabled: config.http.is_some(),
    })
}

/// Returns cryptographically secure random bytes from the operating system.
pub(super) fn random_bytes<const N: usize>() -> Result<[u8; N], ServeError> {
    let mut bytes = [0; N];
    crypto::random().fill(&mut bytes).map_err(|_| ServeError::NoRandomness)?;
    Ok(bytes)
}
