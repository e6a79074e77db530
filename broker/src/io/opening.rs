//! Opening: turns a configuration into a broker that can run. All errors of the setup appear here, before
//! anybody can connect.
//!
//! ```text
//! data directory ─► lock ─► identity ─► genesis ─► certificates ─► incarnation ─► socket ─► log ─► core
//! ```
//!
//! This code never makes the data directory: an empty disk under an old name must not look like a new broker.
//! It does draw the broker's incarnation, once in the life of the directory, and syncs it before the first
//! word to a peer.

use std::{rc::Rc, sync::Arc, time::Instant};

use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, ServerConfig, TokioRuntime};
use sequor_transport::{crypto, transport};
use sequor_protocol::{BrokerId, ClusterId, Incarnation, Lineage};
use sequor_wal::{
    Damage, Disk, Identity, Index, OpenError, Opened, Repair, VoteState, disk::mmap::MmapDisk, has_log,
    installation, lose_end,
};
use tokio::sync::watch;

use super::{DataError, ServeError, storage::{bar, checkpoints::{self, Newest, Schedule}}, broker::{Broker, Network}, net::{counted_socket::CountedSocket, reset}, tls::credentials::{Credentials, Source}, host::Host, limits::{INCOMING_BYTES_MAX, INCOMING_MAX, READING_TOLD_EVERY}, peers::pins::Pins};
use crate::{
    config::Config,
    core::{Core, Halt, Keep, Settings, Start, Timing, time::Time},
};

/// What a broker has before it opens its log.
pub(super) struct Ground {
    pub(super) disk: Arc<dyn Disk>,
    /// With an incarnation.
    pub(super) identity: Identity,
    /// The newest state that can be read.
    pub(super) start: Result<Newest, DataError>,
    pub(super) pins: Pins,
    pub(super) credentials: Credentials,
    pub(super) endpoint_config: EndpointConfig,
    pub(super) socket: Arc<dyn AsyncUdpSocket>,
}

/// Opens the data directory and binds the socket.
///
/// # Errors
///
/// See [`ServeError`]. In the directory, at most the incarnation was written.
pub(super) fn prepare(config: &Config, host: &dyn Host) -> Result<Ground, ServeError> {
    let disk: Arc<dyn Disk> = Arc::new(MmapDisk::open(&config.data)?);
    let unusable = |source| ServeError::Data { dir: config.data.clone(), source };
    match installation::finish(&disk).map_err(|error| unusable(OpenError::from(error).into()))? {
        true => tracing::info!("the state and the log that another broker sent are in their place"),
        false => installation::discard(&disk).map_err(|error| unusable(OpenError::from(error).into()))?,
    }
    let mut identity = Identity::load(&*disk).map_err(|error| unusable(error.into()))?;
    if let Some(why) = bar::get(&*disk).map_err(|error| unusable(error.into()))? {
        return Err(unusable(DataError::Barred { why }));
    }
    let start = checkpoints::newest(&*disk);
    let own = BrokerId(identity.broker);
    if start.as_ref().is_ok_and(|newest| newest.start.state().members().has_left(own)) {
        return Err(ServeError::Halted { why: Halt::Removed.to_string() });
    }
    let credentials = Source::new(config, ClusterId(identity.cluster), own).load()?;
    let mut endpoint_config = transport::endpoint_config(config.mtu);
    reset::keep_key(&mut endpoint_config, &*disk).map_err(|error| unusable(error.into()))?;
    if identity.incarnation.is_none() {
        let drawn = random()?;
        identity.set_incarnation(&*disk, drawn).map_err(|error| unusable(error.into()))?;
    }
    let pins = Pins::load(Arc::clone(&disk)).map_err(|error| unusable(error.into()))?;
    // Bind the socket before reading the log, which may take long. If nothing listens, clients conclude that
    // the broker is gone.
    let socket = host.socket(&config.listen);
    let socket = socket.map_err(|source| ServeError::Bind { address: config.listen.clone(), source })?;
    Ok(Ground { disk, identity, start, pins, credentials, endpoint_config, socket })
}

/// Opens the data directory and its log, and binds the socket. Reads the part of the log that the newest checkpoint
/// does not know.
///
/// # Errors
///
/// See [`ServeError`]: nothing was changed in the directory, or only what recovery may change.
pub(super) fn open(config: &Config, host: &dyn Host) -> Result<(Rc<Broker>, Schedule), ServeError> {
    let Ground { disk, identity, start, pins, credentials, endpoint_config, socket } = prepare(config, host)?;
    let unusable = |source| ServeError::Data { dir: config.data.clone(), source };
    let Newest { start, has_damaged } = start.map_err(unusable)?;
    let later = Repair::segment_before(&*disk).map_err(|error| unusable(DataError::List(error)))?;
    let every = config.checkpoint_entries;
    let schedule = Schedule { disk: Arc::clone(&disk), every, newest: start.index(), has_damaged };
    if pins.peers().next().is_some() && !has_log(&*disk).map_err(|error| unusable(DataError::List(error)))? {
        // Without its vote and its log, a broker looks new. But this one has met others, and so it had both.
        lose_end(&*disk).map_err(|error| unusable(OpenError::from(error).into()))?;
    }
    let opened = open_log(config, disk, &identity, &start).map_err(|error| match error {
        DataError::Log(OpenError::Damaged(_)) if start.index() == 0 && later.is_some() => {
            DataError::StateLost("its log begins later than its only readable state".into())
        }
        error => error,
    });
    let Opened { log, commit, vote } = opened.map_err(unusable)?;
    if !start.fits(&log) {
        return Err(unusable(DataError::OtherState { index: start.index() }));
    }
    if let Some(file) = later.filter(|_| log.first_index() > start.log_begins_by()) {
        // Only the table tells after which entry the lost segment began.
        return Err(unusable(match start.segments().and_then(|table| table.before(&file)) {
            Some(_) => OpenError::Damaged(lost_beginning(file, start.log_begins_by())).into(),
            None => DataError::StateLost("its log begins later than the state needs".into()),
        }));
    }
    let core = Core::new(settings(config, &identity)?, start, log, commit, Time(0));
    if let VoteState::Damaged(damage) = vote {
        let (broker, lost_vote) = (BrokerId(identity.broker), core.recollect().into());
        return Err(unusable(DataError::VoteDamaged { broker, damage, lost_vote }));
    }
    let network = network(config, socket, endpoint_config, credentials)?;
    let life = u64::from_le_bytes(random()?);
    Ok((Broker::new(core, Instant::now(), life, pins, network), schedule))
}

/// The first segments of a log are gone, and `file` is the last one of them.
fn lost_beginning(file: String, needed: Index) -> Damage {
    let expected = format!("a log that begins with entry {needed} or an earlier one");
    Damage { file, offset: 0, expected, found: "no file".into() }
}

fn open_log(
    config: &Config,
    disk: Arc<dyn Disk>,
    identity: &Identity,
    start: &Start,
) -> Result<Opened, DataError> {
    let settings = log_settings(config, &*disk);
    let mut told = Instant::now();
    let tell = |read, all| {
        if told.elapsed() >= READING_TOLD_EVERY {
            told = Instant::now();
            let mib = |segments: u64| segments.saturating_mul(config.segment_bytes) >> 20;
            tracing::info!(
                read_mib = mib(read),
                all_mib = mib(all),
                "reading the log; clients are served after it"
            );
        }
    };
    let (known, state) = (start.segments(), start.position());
    Ok(sequor_wal::open_with(known, state, disk, identity, settings, tell)?)
}

/// The settings of the log in this directory.
pub(super) fn log_settings(config: &Config, disk: &dyn Disk) -> sequor_wal::Settings {
    let (segment_bytes, alignment) = (config.segment_bytes, disk.sector_bytes());
    sequor_wal::Settings { segment_bytes, alignment, ..Default::default() }
}

fn settings(config: &Config, identity: &Identity) -> Result<Settings, ServeError> {
    let incarnation = identity.incarnation.expect("drawn and synced before the log is opened");
    let ticks = |ms: u64| u32::try_from(ms / config.tick_ms).expect("the configuration bounds it");
    let seed = u64::from_le_bytes(random()?);
    Ok(Settings {
        cluster: ClusterId(identity.cluster),
        lineage: Lineage(identity.lineage),
        broker: BrokerId(identity.broker),
        incarnation: Incarnation(incarnation),
        tick_us: config.tick_ms * 1000,
        timing: Timing {
            heartbeat_ticks: ticks(config.heartbeat_ms),
            election_ticks: ticks(config.election_ms),
        },
        level: sequor_state::effect::LEVEL,
        keep: Keep { bytes: config.keep_bytes, age_ms: config.keep_hours.map(|hours| hours * 3_600_000) },
        seed,
    })
}

pub(super) fn network(
    config: &Config,
    socket: Arc<dyn AsyncUdpSocket>,
    endpoint_config: EndpointConfig,
    credentials: Credentials,
) -> Result<Network, ServeError> {
    let bound = |source| ServeError::Bind { address: config.listen.clone(), source };
    let mut server = ServerConfig::with_crypto(credentials.tls.server());
    server.max_incoming(INCOMING_MAX).incoming_buffer_size_total(INCOMING_BYTES_MAX);
    let socket = Arc::new(CountedSocket::new(socket));
    let runtime = Arc::new(TokioRuntime);
    let endpoint = Endpoint::new_with_abstract_socket(
        endpoint_config,
        Some(server.clone()),
        Arc::clone(&socket) as Arc<dyn AsyncUdpSocket>,
        runtime,
    );
    let endpoint = endpoint.map_err(bound)?;
    let listens_on = endpoint.local_addr().map_err(bound)?;
    let clients_max = usize::try_from(config.connections_max).expect("the configuration bounds it");
    Ok(Network {
        endpoint,
        socket,
        listens_on,
        server,
        mtu: config.mtu,
        credentials: watch::Sender::new(Rc::new(credentials)),
        clients_max,
        is_watched: config.http.is_some(),
    })
}

/// Random bytes from the operating system, good enough for keys.
pub(super) fn random<const N: usize>() -> Result<[u8; N], ServeError> {
    let mut bytes = [0; N];
    crypto::random().fill(&mut bytes).map_err(|_| ServeError::NoRandomness)?;
    Ok(bytes)
}
