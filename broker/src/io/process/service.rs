//! What a broker tells its service manager: systemd, or any other program that sets `NOTIFY_SOCKET`.
//!
//! | line | when |
//! |---|---|
//! | `READY=1` | the broker can take part in writes ([`Readiness`]), or is new and waited [`ALONE_AFTER`] for others |
//! | `STATUS=…` | whenever it changes: what the broker does, or what it waits for |
//! | `EXTEND_TIMEOUT_USEC=…` | repeatedly until ready: a long log or a full disk is no reason to kill it |
//! | `WATCHDOG=1` | twice in each watchdog interval, if one is set: the driver's loop still runs |
//! | `STOPPING=1` | the broker was told to stop |
//!
//! A new broker does not wait for the others without end. Some tools start machine after machine, and wait
//! until each one is ready. With such a tool, the first start of a cluster would never finish.
//!
//! A broker that already has a log is not ready without the others. Otherwise a tool that restarts machine
//! after machine would go on too early, and take the majority away. A broker whose log cannot grow is not
//! ready either, because the programs started after it would have their writes refused. But it keeps running,
//! and serves reads.
//!
//! Each message is a single datagram, and the broker does not wait for it.

use std::{
    cell::{Cell, OnceCell, RefCell},
    env,
    ffi::OsStr,
    io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::{
            ffi::OsStrExt as _,
            net::{SocketAddr, UnixDatagram},
        },
    },
    process,
    time::{Duration, Instant},
};

use sequor_protocol::Status;

use crate::core::Readiness;

/// A new broker that finds no leader for this long is reported as ready all the same.
const ALONE_AFTER: Duration = Duration::from_secs(20);
/// How much more time for the start each request asks for, and the pause between two requests.
const EXTENSION: Duration = Duration::from_secs(60);
pub(in crate::io) const EXTEND_EVERY: Duration = Duration::from_secs(10);

/// The connection to the service manager.
#[derive(Debug)]
pub(in crate::io) struct Line(Option<(UnixDatagram, SocketAddr)>);

impl Line {
    /// Connects to the service manager that the environment names. Does nothing if there is none, or if it
    /// cannot be reached.
    pub(in crate::io) fn from_environment() -> Self {
        let Some(name) = env::var_os("NOTIFY_SOCKET") else { return Self(None) };
        let opened = open(&name);
        if let Err(error) = &opened {
            tracing::warn!(socket = %name.display(), %error, "the service manager cannot be told of this broker");
        }
        Self(opened.ok())
    }

    pub(in crate::io) fn tell(&self, lines: &str) {
        if let Some((socket, address)) = &self.0
            && let Err(error) = socket.send_to_addr(lines.as_bytes(), address)
        {
            tracing::debug!(lines, %error, "the service manager was not told");
        }
    }

    /// Asks for more time to start.
    pub(in crate::io) fn extend(&self) {
        self.tell(&format!("EXTEND_TIMEOUT_USEC={}", EXTENSION.as_micros()));
    }
}

/// Opens a socket to this name. A name that begins with `@` is not a file, but an abstract socket.
fn open(name: &OsStr) -> io::Result<(UnixDatagram, SocketAddr)> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    // The broker must not wait for a service manager that does not read.
    socket.set_nonblocking(true)?;
    Ok((socket, address))
}

/// The messages about a broker that serves.
#[derive(Debug)]
pub(in crate::io) struct Service {
    line: Line,
    /// When the broker began to serve.
    started: OnceCell<Instant>,
    is_ready: Cell<bool>,
    extended: Cell<Instant>,
    said: RefCell<String>,
    /// The watchdog interval, and the time of the last message to the watchdog.
    watchdog: Option<(Duration, Cell<Instant>)>,
}

impl Service {
    pub(in crate::io) fn new(line: Line) -> Self {
        let now = Instant::now();
        let watchdog = watchdog().map(|interval| (interval / 2, Cell::new(now)));
        let said = RefCell::default();
        let started = OnceCell::new();
        Self { line, started, is_ready: Cell::new(false), extended: Cell::new(now), said, watchdog }
    }

    /// Reads the broker's status, and sends the messages that are due.
    pub(in crate::io) fn observe(&self, status: &Status, readiness: Readiness) {
        if self.line.0.is_none() {
            return;
        }
        self.say(&describe(status, readiness));
        if !self.is_ready.get() {
            let is_new = readiness == Readiness::NoLeader && status.last_index == 0;
            let is_alone = is_new && self.started.get_or_init(Instant::now).elapsed() >= ALONE_AFTER;
            if readiness == Readiness::Ready || is_alone {
                self.is_ready.set(true);
                self.line.tell("READY=1");
            } else {
                self.extend();
            }
        }
        self.feed_watchdog();
    }

    /// Sends the messages that are due while the broker repairs itself.
    pub(in crate::io) fn repairs(&self, doing: &str) {
        self.say(doing);
        if !self.is_ready.get() {
            self.extend();
        }
        self.feed_watchdog();
    }

    fn say(&self, text: &str) {
        if *self.said.borrow() != text {
            self.line.tell(&format!("STATUS={text}"));
            self.said.replace(text.to_owned());
        }
    }

    fn extend(&self) {
        if self.extended.get().elapsed() >= EXTEND_EVERY {
            self.extended.set(Instant::now());
            self.line.extend();
        }
    }

    fn feed_watchdog(&self) {
        if let Some((every, last)) = &self.watchdog
            && last.get().elapsed() >= *every
        {
            last.set(Instant::now());
            self.line.tell("WATCHDOG=1");
        }
    }

    /// Reports that the broker was told to stop.
    pub(in crate::io) fn stopping(&self) {
        self.line.tell("STOPPING=1\nSTATUS=stopping");
    }
}

fn watchdog() -> Option<Duration> {
    let is_ours =
        env::var("WATCHDOG_PID").map_or(Ok(true), |pid| pid.parse().map(|pid: u32| pid == process::id()));
    let micros = env::var("WATCHDOG_USEC").ok()?.parse().ok()?;
    (is_ours == Ok(true)).then_some(Duration::from_micros(micros))
}

pub(in crate::io) fn describe(status: &Status, readiness: Readiness) -> String {
    match (readiness, status.leader) {
        (Readiness::Ready, Some(leader)) if leader == status.id => "leads, and takes writes".to_owned(),
        (Readiness::Ready, leader) => {
            format!("follows broker {}", leader.map_or_else(|| "?".to_owned(), |leader| leader.to_string()))
        }
        (Readiness::NoLeader, _) => "waits for a majority of the brokers".to_owned(),
        (Readiness::CatchingUp, _) => "catches up with what was written before it started".to_owned(),
        (Readiness::Hanging, _) => "waits for its disk, which does not answer".to_owned(),
        (Readiness::Preparing, _) => "makes the first files of its log".to_owned(),
        (Readiness::Full(lacking), _) => format!("takes no writes: {}", lacking.shortage()),
    }
}
