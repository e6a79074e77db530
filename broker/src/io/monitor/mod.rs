//! The monitor: a thread that tells others how this broker is, and looks at its disk and its memory.
//!
//! ```text
//!   driver ──► Seen, ten times a second ──► board ──► /metrics  /livez  /readyz     (http.rs, metrics.rs)
//!   driver ◄── room on the disk and memory, every ten seconds ── the system
//! ```
//!
//! The broker's own thread never waits for anything here. It puts what it says of itself on a board, and comes again
//! later if somebody is just reading there. So a monitor that asks often, or a caller who is slow, costs the clients of
//! the broker nothing. It also means that `/livez` answers when the broker's own thread does not.
//!
//! The thread begins before the log is read, which can take long. It goes on while the broker repairs itself.

pub(super) mod spread;
pub(super) mod passes;
pub(super) mod commits;
pub(super) mod board;
pub(super) mod http;
pub(super) mod metrics;

use std::{
    fs,
    future::ready,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Instant, SystemTime},
};

use rustix::{fs::statvfs, param::page_size};
use sequor_protocol::Room;
use tokio::{
    sync::{oneshot, watch},
    time::interval,
};

use self::{
    board::{Board, Seen},
    http::Answer,
};
use super::{
    ServeError,
    host::new_runtime,
    limits::{APPLIED_WITHIN, LAST_ORDER_POLL, LAST_ORDER_TIMEOUT, MONITORED_EVERY, ROOM_LOOKED_EVERY},
};

/// What a broker does before it serves.
pub(super) const READING: &str = "reads its log";

/// The driver's end of the monitor. When it is dropped, the thread ends.
#[derive(Debug)]
pub(super) struct Monitor {
    board: Arc<Board>,
    told: Option<Instant>,
    lag: Lag,
    /// None only while the monitor is being dropped.
    end: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Monitor {
    /// Starts the thread. It looks at the disk of the directory `data`, and answers by HTTP at the address `http`.
    ///
    /// # Errors
    ///
    /// The address is in use, or the system gives no thread.
    pub(super) fn start(data: &Path, http: Option<SocketAddr>) -> Result<Self, ServeError> {
        let system = |source| ServeError::System { what: "monitor", source };
        let listener = http.map(listen).transpose()?;
        let (seen, doing) = (Mutex::default(), Mutex::new(READING.to_owned()));
        let (room, memory) = (watch::Sender::new(None), watch::Sender::new(None));
        let board = Arc::new(Board { began: SystemTime::now(), seen, doing, room, memory });
        let (end, ended) = oneshot::channel();
        let (board_too, data, runtime) = (Arc::clone(&board), data.to_path_buf(), new_runtime()?);
        let board_to_read = Arc::clone(&board);
        let answers = move |path: String| ready(answer(&path, &board_to_read));
        let thread = thread::Builder::new().name("sequor-monitor".to_owned()).spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _dropped = ended => {}
                    () = look_at_the_machine(&board_too, data) => {}
                    never = http::serve(listener, answers) => match never {},
                }
            });
        });
        let thread = Some(thread.map_err(system)?);
        Ok(Self { board, told: None, lag: Lag::default(), end: Some(end), thread })
    }

    /// Says what the broker does while it does not serve.
    pub(super) fn say(&self, doing: &str) {
        doing.clone_into(&mut self.board.doing.lock().unwrap_or_else(PoisonError::into_inner));
        self.board.seen.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Whether it is time to say something again.
    pub(super) fn is_due(&self) -> bool {
        self.told.is_none_or(|told| told.elapsed() >= MONITORED_EVERY)
    }

    /// The room on the disk, and the bytes of memory that the process has, at the last look.
    pub(super) fn machine(&self) -> (Option<Room>, Option<u64>) {
        (*self.board.room.borrow(), *self.board.memory.borrow())
    }

    /// Puts this on the board, unless somebody is just reading there.
    pub(super) fn tell(&mut self, mut seen: Seen) {
        seen.is_behind = self.lag.is_behind(seen.at, seen.status.commit, seen.status.applied);
        self.told = Some(seen.at);
        if let Ok(mut place) = self.board.seen.try_lock() {
            *place = Some(Arc::new(seen));
        }
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        drop(self.end.take());
        let Some(thread) = self.thread.take() else { return };
        let until = Instant::now() + LAST_ORDER_TIMEOUT;
        while !thread.is_finished() && Instant::now() < until {
            thread::sleep(LAST_ORDER_POLL);
        }
        if thread.is_finished() && thread.join().is_err() {
            tracing::error!("the monitor panicked");
        }
    }
}

/// Whether what was committed a while ago is applied.
///
/// It notes one committed entry at a time, and the next one when that is applied. So it can be late by the time that it
/// allows, and never calls a broker behind that is not.
#[derive(Debug, Default)]
struct Lag {
    noted: Option<(u64, Instant)>,
}

impl Lag {
    fn is_behind(&mut self, now: Instant, commit: u64, applied: u64) -> bool {
        let (index, since) = *self.noted.get_or_insert((commit, now));
        if index <= applied {
            self.noted = Some((commit, now));
            return false;
        }
        now.duration_since(since) >= APPLIED_WITHIN
    }
}

fn listen(address: SocketAddr) -> Result<TcpListener, ServeError> {
    let listener = TcpListener::bind(address).and_then(|listener| {
        listener.set_nonblocking(true)?;
        tracing::info!(address = %listener.local_addr()?, "answers /metrics, /livez and /readyz by HTTP");
        Ok(listener)
    });
    listener.map_err(|source| ServeError::Http { address, source })
}

/// What a monitor gets.
///
/// | path | answer |
/// |---|---|
/// | `/metrics` | 200, and the metrics as text for Prometheus. They hold no key and no record |
/// | `/livez` | 200, or 503 if the broker's own thread is stuck: it has to be started again |
/// | `/readyz` | 200 if the broker takes part, or 503 and what it waits for |
fn answer(path: &str, board: &Board) -> Answer {
    let or_503 = |said: Result<String, String>| match said {
        Ok(said) => Answer::new(hyper::StatusCode::OK, said),
        Err(said) => Answer::unavailable(said),
    };
    match path {
        "/metrics" => Answer::metrics(metrics::text(board)),
        "/livez" => or_503(board.fault().map_or(Ok("alive".to_owned()), Err)),
        "/readyz" => or_503(board.readiness()),
        _ => Answer::not_found("/metrics, /livez and /readyz"),
    }
}

async fn look_at_the_machine(board: &Board, data: PathBuf) {
    let mut ticks = interval(ROOM_LOOKED_EVERY);
    loop {
        ticks.tick().await;
        let room = statvfs(&data).ok();
        let room = room
            .map(|disk| Room { free: disk.f_bavail * disk.f_frsize, size: disk.f_blocks * disk.f_frsize });
        board.room.send_replace(room);
        board.memory.send_replace(own_memory());
    }
}

/// The memory of this process without the pages of files, such as the log. Bytes.
fn own_memory() -> Option<u64> {
    let text = fs::read_to_string("/proc/self/statm").ok()?;
    let pages = |field| text.split(' ').nth(field)?.parse::<u64>().ok();
    Some(pages(1)?.checked_sub(pages(2)?)? * page_size() as u64)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn behind_is_who_has_not_applied_in_a_second_what_was_committed() {
        let (mut lag, start) = (Lag::default(), Instant::now());
        let mut at = |ms, commit, applied| lag.is_behind(start + Duration::from_millis(ms), commit, applied);
        assert!(!at(0, 10, 5) && !at(900, 90, 8), "it has a second");
        assert!(at(1_000, 95, 9), "entry 10 is not applied yet");
        assert!(!at(1_100, 99, 10), "now it is");
        assert!(!at(2_000, 200, 98) && at(2_100, 200, 98), "the second begins anew with entry 99");
        assert!(!at(2_200, 200, 200) && !at(60_000, 200, 200), "nothing is left");
    }
}
