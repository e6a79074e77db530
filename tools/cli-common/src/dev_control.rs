//! The control protocol of `sequor dev`, which the buttons of the web UI use.
//!
//! `dev` listens on a Unix socket in the cluster's directory. A connection carries one JSON request and one response.

use std::{collections::BTreeMap, fs::File, io, os::fd::AsRawFd as _, path::Path, time::Duration};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    time::timeout,
};

/// Its name in the directory.
pub const NAME: &str = "dev.sock";
/// Longest message. Bytes.
const MESSAGE_BYTES_MAX: u64 = 64 << 10;
/// Longest time of a connection.
pub const ANSWERED_WITHIN: Duration = Duration::from_secs(30);

/// A button, with what was typed beside it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "press", rename_all = "lowercase")]
#[expect(missing_docs, reason = "each variant explains its fields")]
pub enum Press {
    /// Changes nothing.
    Look,
    /// Ends this broker at once, as SIGKILL does.
    Stop { broker: u64 },
    /// Has this broker stand still, as SIGSTOP does.
    Freeze { broker: u64 },
    /// Starts this broker again, or lets it go on.
    Start { broker: u64 },
    /// Appends one record with this value.
    Append { text: String },
    /// Begins to append a few records each second, or ends that.
    Write { on: bool },
    /// Puts this key.
    Put { key: String, value: String },
    /// Has two clients ask for one lock at the same time, and then write to the key that it guards.
    Contest,
    /// Releases that lock.
    Release,
}

/// What has come of a press.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pressed {
    /// A sentence for people: what was done, or why it was not.
    pub said: Result<String, String>,
    /// How things stand now.
    pub panel: Panel,
}

/// What the buttons have done so far.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Panel {
    /// The brokers that do not run.
    pub halted: BTreeMap<u64, Halt>,
    /// What became of the records. None before the first one.
    pub writer: Option<Tally>,
    /// What became of each worker of the contest, until the lock is released.
    pub contest: Option<String>,
}

/// Why a broker does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Halt {
    /// It was ended.
    Stopped,
    /// It stands still.
    Frozen,
}

/// What became of the records.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Tally {
    /// Whether it keeps writing by itself.
    pub is_writing: bool,
    /// Records that it was given, or has made. Count.
    pub sent: u64,
    /// Those that the cluster has confirmed. Count.
    pub confirmed: u64,
    /// Those that were read back, each directly after the one before it. Count.
    pub found: u64,
    /// Those that were read back twice, or after a gap. Count.
    pub misplaced: u64,
    /// The longest wait for a confirmation. Milliseconds.
    pub longest_ms: u64,
    /// Why it has ended.
    pub trouble: Option<String>,
}

/// The path of a socket has at most 107 bytes. This one is short, however deep the open directory lies.
pub fn short_path(dir: &File) -> String {
    format!("/proc/self/fd/{}/{NAME}", dir.as_raw_fd())
}

/// Presses a button of the `dev` that runs the cluster in `dir`.
///
/// # Errors
/// If no `dev` answers there within 30 s.
pub async fn press(dir: &Path, press: &Press) -> io::Result<Pressed> {
    let dir = File::open(dir)?;
    let asking = async {
        let mut stream = UnixStream::connect(short_path(&dir)).await?;
        send(&mut stream, press).await?;
        receive(&mut stream).await
    };
    timeout(ANSWERED_WITHIN, asking).await?
}

/// Writes `message` as JSON, and closes the writing half of the stream.
///
/// # Errors
/// Fails if the peer has closed the connection.
pub async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

/// Reads one JSON message of at most 64 KiB.
///
/// # Errors
/// Fails if the connection breaks, or the message is not a valid `T`.
pub async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}
