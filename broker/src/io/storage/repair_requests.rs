//! The repair protocol: the requests of a broker that is repairing itself, and their responses.
//!
//! The requester opens a stream on a peer connection (`peers/stream_framing.rs`):
//!
//! ```text
//!  request     | RepairRequest (postcard) |, then the end of the stream
//!  response    any number of frames; none if the peer does not have the data
//!
//!  request for   frames of the response
//!  entries       | term u64 | kind u8 | data … |  for each entry, in order
//!  checkpoint    | header (postcard) |, then the file in chunks
//!  term          | term and membership (postcard) |
//!  progress      none: the request reports the progress of a snapshot transfer
//! ```
//!
//! Entries and checkpoints are served from files, by running and by repairing brokers alike. So brokers whose logs are
//! corrupt in different places can repair each other. A term request is answered only by a running broker, or by a
//! broker that has lost only its vote. The server keeps its reader between consecutive requests for entries, so a long
//! transfer reads the log once.

use std::{io, rc::Rc, sync::Arc};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quinn::{Connection, RecvStream, SendStream};
use sequor_protocol::BrokerId;
use sequor_wal::{Disk, Entry, EntryId, EntryKind, Index, LogEnd, MissingEntryRange, SequentialReader, Term};
use serde::{Deserialize, Serialize};
use tokio::{task::spawn_blocking, time::timeout};

use crate::{
    core::{PEER_MESSAGE_BYTES_MAX, RaftStateReport, SnapshotReport, applied_state::snapshot::Snapshot},
    io::{
        error_chain::format_error_chain,
        limits::{REPAIR_RESPONSE_BYTES, REPAIR_RESPONSE_TIMEOUT, REPAIR_STATE_BYTES_MAX},
        peers::{
            handshake::LocalPeer,
            stream_framing::{MessageReader, with_length_prefix},
        },
    },
};

/// Maximum size of a request, in bytes.
const REQUEST_BYTES_MAX: usize = 256;
const ENTRY_HEADER_BYTES: usize = 9;
/// Size of one chunk of a checkpoint or of the log, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum RepairRequest {
    Entries { after: (Index, Term, u32), until: Index },
    Checkpoint { log_end: Option<(Index, Term)>, missing: Option<Index> },
    RecoveryState,
    Progress(SnapshotReport),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct CheckpointHeader {
    index: Index,
    /// The position of the entry just before the first log entry that the checkpoint needs.
    before: (Index, Term, u32),
}

fn entry_id_to_tuple(position: EntryId) -> (Index, Term, u32) {
    (position.index, position.term, position.chained_crc)
}

fn entry_id_from_tuple((index, term, chained_crc): (Index, Term, u32)) -> EntryId {
    EntryId { index, term, chained_crc }
}

fn invalid_data_error<E>(_: E) -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// Fetches missing log entries from a peer, starting at the beginning of `gap`. Returns none if the peer has no intact
/// copy of the first one.
pub(in crate::io) async fn fetch_entries(
    connection: &Connection,
    gap: MissingEntryRange,
) -> io::Result<Vec<Entry>> {
    let request =
        RepairRequest::Entries { after: entry_id_to_tuple(gap.prev_entry), until: gap.last_entry.index };
    let frames =
        send_request(connection, request, REPAIR_RESPONSE_BYTES + CHUNK_BYTES + PEER_MESSAGE_BYTES_MAX)
            .await?;

    let entry = |(index, mut frame): (Index, Bytes)| {
        if frame.len() < ENTRY_HEADER_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let term = frame.get_u64_le();
        let kind = frame.get_u8();
        let kind =
            if kind == EntryKind::ConfChange as u8 { EntryKind::ConfChange } else { EntryKind::Normal };
        Ok(Entry { index, term, kind, data: frame })
    };
    (gap.prev_entry.index + 1..).zip(frames).map(entry).collect()
}

/// Fetches the peer's newest checkpoint, if it has a readable one. The peer writes a new one for the next request if
/// necessary to supersede `log_end`. `missing` is an entry that no peer has supplied: see
/// [`Snapshot::load_newest_without_entry`].
pub(in crate::io) async fn fetch_checkpoint(
    connection: &Connection,
    log_end: Option<LogEnd>,
    missing: Option<Index>,
) -> io::Result<Option<Snapshot>> {
    let request = RepairRequest::Checkpoint { log_end: log_end.map(|end| (end.index, end.term)), missing };
    let mut frames = send_request(connection, request, REPAIR_STATE_BYTES_MAX).await?.into_iter();
    let Some(head) = frames.next() else { return Ok(None) };
    let CheckpointHeader { index, before } = postcard::from_bytes(&head).map_err(invalid_data_error)?;
    // Each frame is freed as soon as it is copied.
    let mut content = Vec::with_capacity(frames.as_slice().iter().map(Bytes::len).sum());
    frames.for_each(|frame| content.extend_from_slice(&frame));
    Ok(Some(Snapshot {
        last_index: index,
        prev_entry: entry_id_from_tuple(before),
        checkpoint_data: content.into(),
    }))
}

/// Fetches the peer's term, and the members that it knows.
pub(in crate::io) async fn fetch_raft_state(connection: &Connection) -> io::Result<Option<RaftStateReport>> {
    let frames = send_request(connection, RepairRequest::RecoveryState, PEER_MESSAGE_BYTES_MAX).await?;
    frames.first().map(|frame| postcard::from_bytes(frame).map_err(invalid_data_error)).transpose()
}

/// Reports the progress of this broker's snapshot transfer.
pub(in crate::io) async fn report_snapshot_progress(
    connection: &Connection,
    report: SnapshotReport,
) -> io::Result<()> {
    send_request(connection, RepairRequest::Progress(report), 0).await.map(drop)
}

async fn send_request(
    connection: &Connection,
    request: RepairRequest,
    bytes_max: usize,
) -> io::Result<Vec<Bytes>> {
    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    let (mut send, recv) =
        timeout(REPAIR_RESPONSE_TIMEOUT, connection.open_bi()).await.map_err(timed_out)??;
    let request = postcard::to_stdvec(&request).map_err(invalid_data_error)?;
    send.write_all(&request).await?;
    send.finish().map_err(io::Error::other)?;

    let mut frames = Vec::new();
    let mut bytes = 0;
    let mut messages = MessageReader::new(recv, PEER_MESSAGE_BYTES_MAX);
    loop {
        let next = timeout(REPAIR_RESPONSE_TIMEOUT, messages.next()).await.map_err(timed_out)?;
        let Some(frame) = next.map_err(io::Error::other)? else { return Ok(frames) };
        bytes += frame.len();
        if bytes > bytes_max {
            return Err(io::ErrorKind::InvalidData.into());
        }
        frames.push(frame);
    }
}

/// Serves the repair requests on an incoming peer connection, one at a time.
pub(in crate::io) async fn serve(
    broker: Rc<dyn LocalPeer>,
    disk: Arc<dyn Disk>,
    peer: BrokerId,
    connection: Connection,
) {
    let mut reader = None;
    while let Ok((send, recv)) = connection.accept_bi().await {
        if let Err(error) = serve_request(&*broker, Arc::clone(&disk), peer, &mut reader, send, recv).await {
            tracing::debug!(error = format_error_chain(&error), "cannot serve a repair request");
        }
    }
}

async fn serve_request(
    broker: &dyn LocalPeer,
    disk: Arc<dyn Disk>,
    peer: BrokerId,
    reader: &mut Option<SequentialReader>,
    mut send: SendStream,
    mut recv: RecvStream,
) -> io::Result<()> {
    let request = recv.read_to_end(REQUEST_BYTES_MAX).await.map_err(io::Error::other)?;
    match postcard::from_bytes(&request).map_err(invalid_data_error)? {
        _ if broker.is_quarantined() => {}
        RepairRequest::Entries { after, until } => {
            let after = entry_id_from_tuple(after);
            let previous = reader.take().filter(|reader| reader.prev_entry() == after);
            let listed = Arc::clone(&disk);
            let current = match previous {
                Some(previous) => previous,
                None => spawn_blocking(move || SequentialReader::new(&*listed, after)).await??,
            };
            *reader = send_entries(&disk, current, until, &mut send).await?;
        }
        RepairRequest::Progress(report) => broker.handle_snapshot_report(peer, report),
        RepairRequest::Checkpoint { log_end, missing } => {
            *reader = None;
            broker.handle_snapshot_request(
                peer,
                log_end.map(|(index, term)| LogEnd { index, term, commit_index: 0 }),
            );

            let load = move || Snapshot::load_newest_without_entry(&*disk, missing.unwrap_or(0));
            if let Some(snapshot) = spawn_blocking(load).await?? {
                let head = CheckpointHeader {
                    index: snapshot.last_index,
                    before: entry_id_to_tuple(snapshot.prev_entry),
                };
                let mut rest = snapshot.checkpoint_data;
                let head = postcard::to_stdvec(&head).map_err(invalid_data_error)?.into();
                send.write_all_chunks(&mut with_length_prefix(vec![head])).await?;
                while !rest.is_empty() {
                    let chunk = rest.split_to(rest.len().min(CHUNK_BYTES));
                    // The file is mapped, and the event loop must not wait for a page fault.
                    let chunk = spawn_blocking(move || Bytes::copy_from_slice(&chunk)).await?;
                    send.write_all_chunks(&mut with_length_prefix(vec![chunk])).await?;
                }
            }
        }
        RepairRequest::RecoveryState => {
            if let Some(raft_state) = broker.raft_state_report() {
                let raft_state = postcard::to_stdvec(&raft_state).map_err(invalid_data_error)?.into();
                send.write_all_chunks(&mut with_length_prefix(vec![raft_state])).await?;
            }
        }
    }
    send.finish().map_err(io::Error::other)
}

/// Sends one response of entries up to the index `until`. QUIC transmits each chunk while the next one is read. Returns
/// the reader if more entries follow.
async fn send_entries(
    disk: &Arc<dyn Disk>,
    mut reader: SequentialReader,
    until: Index,
    send: &mut SendStream,
) -> io::Result<Option<SequentialReader>> {
    let mut sent_bytes = 0;
    while sent_bytes < REPAIR_RESPONSE_BYTES {
        let disk = Arc::clone(disk);
        let entries;
        (entries, reader) =
            spawn_blocking(move || (reader.read_next_entries(&*disk, until, CHUNK_BYTES), reader)).await?;
        if entries.is_empty() {
            return Ok(None);
        }

        // One buffer for the whole chunk, because QUIC searches its unacknowledged buffers for each packet.
        let mut chunk = BytesMut::with_capacity(entries.iter().map(Entry::encoded_bytes).sum());
        for entry in entries {
            chunk.put_u32_le(
                u32::try_from(ENTRY_HEADER_BYTES + entry.data.len()).map_err(invalid_data_error)?,
            );
            chunk.put_u64_le(entry.term);
            chunk.put_u8(entry.kind as u8);
            chunk.put_slice(&entry.data);
        }

        sent_bytes += chunk.len();
        send.write_chunk(chunk.freeze()).await?;
    }
    Ok(Some(reader))
}
