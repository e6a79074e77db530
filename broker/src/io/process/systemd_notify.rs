//! Notifications to the service manager: systemd, or any other program that sets `NOTIFY_SOCKET` (see `sd_notify(3)`).
//!
//! | message | when |
//! |---|---|
//! | `READY=1` | ready for writes ([`BrokerReadiness`]), or new and waited [`LEADER_WAIT_TIMEOUT`] for peers |
//! | `STATUS=…` | on each change: what the broker is doing, or waiting for |
//! | `EXTEND_TIMEOUT_USEC=…` | repeatedly until ready, so that a long log or a full disk does not get it killed |
//! | `WATCHDOG=1` | twice per watchdog interval, if one is set, while the event loop is running |
//! | `STOPPING=1` | the broker has started to shut down |
//!
//! A new broker is eventually reported as ready even without its peers. Some deployment tools start one machine at a
//! time and wait until each is ready, so the first start of a cluster would otherwise never finish.
//!
//! A broker that already has a log is not ready without its peers. Otherwise a rolling restart would proceed too early
//! and break the quorum. A broker whose log cannot grow is not ready either, because the writes of the services started
//! after it would be rejected. But it keeps running, and serves reads.
//!
//! Each message is a single non-blocking datagram.

use std::{
    cell::{Cell, OnceCell, RefCell},
    env,
    ffi::OsStr,
    io,
    os::unix::{
        ffi::OsStrExt as _,
        net::{SocketAddr, UnixDatagram},
    },
    process,
    time::{Duration, Instant},
};

use sequor_protocol::BrokerStatus;

use crate::{core::BrokerReadiness, platform};

/// A new broker that finds no leader for this long is reported as ready anyway.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The extra startup time that each `EXTEND_TIMEOUT_USEC` message asks for.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(60);
pub(in crate::io) const TIMEOUT_EXTENSION_INTERVAL: Duration = Duration::from_secs(10);

/// The connection to the service manager.
#[derive(Debug)]
pub(in crate::io) struct NotifySocket(Option<(UnixDatagram, SocketAddr)>);

impl NotifySocket {
    /// Connects to the service manager named in the environment. If there is none, or it cannot be reached, the result
    /// discards all messages.
    pub(in crate::io) fn from_environment() -> Self {
        let Some(name) = env::var_os("NOTIFY_SOCKET") else { return Self(None) };
        let opened = open_notify_socket(&name);
        if let Err(error) = &opened {
            tracing::warn!(socket = %name.display(), %error, "cannot connect to the service manager");
        }
        Self(opened.ok())
    }

    pub(in crate::io) fn notify(&self, lines: &str) {
        if let Some((socket, address)) = &self.0
            && let Err(error) = socket.send_to_addr(lines.as_bytes(), address)
        {
            tracing::debug!(lines, %error, "cannot notify the service manager");
        }
    }

    /// Asks the service manager to extend the startup timeout.
    pub(in crate::io) fn extend_startup_timeout(&self) {
        self.notify(&format!("EXTEND_TIMEOUT_USEC={}", TIMEOUT_EXTENSION.as_micros()));
    }
}

/// Opens a socket to this address. A name that starts with `@` denotes an abstract socket instead of a file.
fn open_notify_socket(name: &OsStr) -> io::Result<(UnixDatagram, SocketAddr)> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => platform::abstract_socket_address(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    // The broker must not wait for a service manager that does not read.
    socket.set_nonblocking(true)?;
    Ok((socket, address))
}

/// Reports the state of a running broker to the service manager.
#[derive(Debug)]
pub(in crate::io) struct ServiceNotifier {
    socket: NotifySocket,
    /// When a new broker started waiting for its first leader.
    leader_wait_start: OnceCell<Instant>,
    is_ready: Cell<bool>,
    last_timeout_extension: Cell<Instant>,
    last_status: RefCell<String>,
    /// The interval between watchdog keep-alives (half the watchdog timeout), and the time of the last one.
    watchdog_period_and_last_ping: Option<(Duration, Cell<Instant>)>,
}

impl ServiceNotifier {
    pub(in crate::io) fn new(socket: NotifySocket) -> Self {
        let now = Instant::now();
        let watchdog_period_and_last_ping =
            watchdog_timeout_from_env().map(|interval| (interval / 2, Cell::new(now)));
        let last_status = RefCell::default();
        let started = OnceCell::new();
        Self {
            socket,
            leader_wait_start: started,
            is_ready: Cell::new(false),
            last_timeout_extension: Cell::new(now),
            last_status,
            watchdog_period_and_last_ping,
        }
    }

    /// Sends the notifications that are due for the broker's status.
    pub(in crate::io) fn report_status(&self, status: &BrokerStatus, readiness: BrokerReadiness) {
        if self.socket.0.is_none() {
            return;
        }

        self.set_status(&status_text(status, readiness));
        if !self.is_ready.get() {
            let is_new = readiness == BrokerReadiness::NoLeader && status.last_index == 0;
            let is_alone =
                is_new && self.leader_wait_start.get_or_init(Instant::now).elapsed() >= LEADER_WAIT_TIMEOUT;
            if readiness == BrokerReadiness::Ready || is_alone {
                self.is_ready.set(true);
                self.socket.notify("READY=1");
            } else {
                self.extend_startup_timeout();
            }
        }
        self.feed_watchdog();
    }

    /// Sends the notifications that are due while the broker is repairing itself.
    pub(in crate::io) fn report_repair(&self, activity: &str) {
        self.set_status(activity);
        if !self.is_ready.get() {
            self.extend_startup_timeout();
        }
        self.feed_watchdog();
    }

    fn set_status(&self, text: &str) {
        if *self.last_status.borrow() != text {
            self.socket.notify(&format!("STATUS={text}"));
            self.last_status.replace(text.to_owned());
        }
    }

    fn extend_startup_timeout(&self) {
        if self.last_timeout_extension.get().elapsed() >= TIMEOUT_EXTENSION_INTERVAL {
            self.last_timeout_extension.set(Instant::now());
            self.socket.extend_startup_timeout();
        }
    }

    fn feed_watchdog(&self) {
        if let Some((every, last)) = &self.watchdog_period_and_last_ping
            && last.get().elapsed() >= *every
        {
            last.set(Instant::now());
            self.socket.notify("WATCHDOG=1");
        }
    }

    /// Reports that the broker has started to shut down.
    pub(in crate::io) fn report_stopping(&self) {
        self.socket.notify("STOPPING=1\nSTATUS=stopping");
    }
}

fn watchdog_timeout_from_env() -> Option<Duration> {
    let is_ours =
        env::var("WATCHDOG_PID").map_or(Ok(true), |pid| pid.parse().map(|pid: u32| pid == process::id()));
    let micros = env::var("WATCHDOG_USEC").ok()?.parse().ok()?;
    (is_ours == Ok(true)).then_some(Duration::from_micros(micros))
}

pub(in crate::io) fn status_text(status: &BrokerStatus, readiness: BrokerReadiness) -> String {
    match (readiness, status.leader) {
        (BrokerReadiness::Ready, Some(leader)) if leader == status.id => {
            "leader, accepting writes".to_owned()
        }
        (BrokerReadiness::Ready, leader) => {
            format!("following broker {}", leader.map_or_else(|| "?".to_owned(), |leader| leader.to_string()))
        }
        (BrokerReadiness::NoLeader, _) => "waiting for a quorum of the brokers".to_owned(),
        (BrokerReadiness::CatchingUp, _) => "catching up with the log".to_owned(),
        (BrokerReadiness::DiskStalled, _) => "waiting for its stalled disk".to_owned(),
        (BrokerReadiness::Quarantined, _) => {
            "quarantined, because it has commits that the cluster has lost".to_owned()
        }
        (BrokerReadiness::Preparing, _) => "preallocating the first log segments".to_owned(),
        (BrokerReadiness::Full(exhausted), _) => {
            format!("rejecting writes: {}", exhausted.exhaustion_message())
        }
    }
}
