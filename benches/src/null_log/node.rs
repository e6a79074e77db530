//! The null log's leader and follower: each receives bytes, stores them, and returns a byte count.

use std::{error::Error, net::SocketAddr};

use bytes::Bytes;
use quinn::{Endpoint, ReadError, ReadExactError, RecvStream, SendStream};
use sequor_transport::quic::QuicEndpointRole;
use tokio::sync::watch;

use super::{
    quic_endpoints::{self, SelfSignedCert},
    writer_thread::LogWriter,
};

/// Maximum number of chunks per read. Each is at most one datagram long.
const READ_CHUNKS_MAX: usize = 256;
/// Size in bytes of an acknowledgement, which is a count of durable bytes.
pub(crate) const COUNT_BYTES: usize = 8;

/// Runs a follower: stores what the leader sends, and reports how many bytes are durable.
///
/// # Errors
/// Fails if a connection or the disk fails.
pub(crate) async fn run_follower(
    endpoint: &Endpoint,
    writer: LogWriter,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let leader = endpoint.accept().await.ok_or("the endpoint is closed")?.await?;
    let (acks, mut data) = leader.accept_bi().await?;
    tokio::spawn(send_acks(acks, writer.watch_durable_bytes(), 0));
    while let Some(chunks) = read_available_chunks(&mut data).await? {
        chunks.into_iter().for_each(|chunk| writer.queue_chunk(chunk));
    }
    Ok(())
}

/// Runs the leader: stores what a client sends, replicates it, and reports how many bytes a quorum has stored. Serves
/// one client at a time.
///
/// # Errors
/// Fails if a connection or the disk fails.
pub(crate) async fn run_leader(
    endpoint: &Endpoint,
    writer: LogWriter,
    followers: &[SocketAddr],
    identity: &SelfSignedCert,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let mut connections = Vec::new();
    let mut streams = Vec::new();
    let mut counts = vec![writer.watch_durable_bytes()];
    for follower in followers {
        let connection =
            quic_endpoints::connect(endpoint, *follower, identity, QuicEndpointRole::Peer).await?;
        let (data, acks) = connection.open_bi().await?;
        let (count, acked) = watch::channel(0);
        tokio::spawn(receive_acks(acks, count));
        connections.push(connection);
        streams.push(data);
        counts.push(acked);
    }

    let (quorum, committed) = watch::channel(0);
    tokio::spawn(track_quorum_durable_bytes(counts, quorum));
    let mut stored = 0;
    loop {
        let client = endpoint.accept().await.ok_or("the endpoint is closed")?.await?;
        let (acks, mut data) = client.accept_bi().await?;
        let ack_task = tokio::spawn(send_acks(acks, committed.clone(), stored));
        while let Ok(Some(mut chunks)) = read_available_chunks(&mut data).await {
            stored += chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
            // Start the local write first, because it takes longest.
            chunks.iter().for_each(|chunk| writer.queue_chunk(chunk.clone()));
            for (at, stream) in streams.iter_mut().enumerate() {
                if at + 1 == followers.len() {
                    stream.write_all_chunks(&mut chunks).await?;
                } else {
                    stream.write_all_chunks(&mut chunks.clone()).await?;
                }
            }
        }
        ack_task.abort();
    }
}

/// Reads all chunks that have arrived, waiting for at least one. Returns `None` at the end of the stream.
async fn read_available_chunks(stream: &mut RecvStream) -> Result<Option<Vec<Bytes>>, ReadError> {
    let mut chunks = vec![Bytes::new(); READ_CHUNKS_MAX];
    let Some(count) = stream.read_chunks(&mut chunks).await? else { return Ok(None) };
    chunks.truncate(count);
    Ok(Some(chunks))
}

/// Acknowledges durable bytes: sends their count, minus `base`, each time the count grows.
async fn send_acks(
    mut stream: SendStream,
    mut count: watch::Receiver<u64>,
    base: u64,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    loop {
        let now = *count.borrow_and_update();
        if now > base {
            stream.write_all(&(now - base).to_le_bytes()).await?;
        }
        count.changed().await.map_err(|_| "the log writer has stopped")?;
    }
}

/// Receives a follower's counts of durable bytes.
async fn receive_acks(mut stream: RecvStream, count: watch::Sender<u64>) -> Result<(), ReadExactError> {
    let mut bytes = [0; COUNT_BYTES];
    loop {
        stream.read_exact(&mut bytes).await?;
        count.send_replace(u64::from_le_bytes(bytes));
    }
}

/// Tracks the number of bytes that a quorum has stored.
async fn track_quorum_durable_bytes(mut counts: Vec<watch::Receiver<u64>>, quorum: watch::Sender<u64>) {
    loop {
        let mut sorted: Vec<u64> = counts.iter_mut().map(|count| *count.borrow_and_update()).collect();
        sorted.sort_unstable();
        let majority = sorted[(sorted.len() - 1) / 2];
        quorum.send_if_modified(|known| std::mem::replace(known, majority) != majority);

        let [own, first, second] = &mut counts[..] else { return };
        let changed = tokio::select! {
            changed = own.changed() => changed,
            changed = first.changed() => changed,
            changed = second.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}
