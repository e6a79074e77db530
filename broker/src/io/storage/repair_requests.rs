//! Questions of a broker that repairs itself, and their answers.
//!
//! Whoever asks opens a stream on a connection between brokers (`peer_stream.rs`):
//!
//! ```text
//!  stream    | RepairRequest (postcard) |                      and its end
//!  answer    frames, as many as there are
//!
//!  question     frames of the answer                                          if there is no answer
//!  Entries      | term u64 | kind u8 | data … |  for each entry, in order      no frame
//!  State        | StateHead (postcard) |, then the file in pieces              no frame
//!  Standing     | Standing (postcard) |                                        no frame
//! ```
//!
//! A running broker answers the first two out of its files, and so does one that repairs itself: brokers that are
//! damaged in different places heal each other. A running broker has a standing, and so has one that lost nothing but
//! its vote.

use std::{io, rc::Rc, sync::Arc};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quinn::{Connection, RecvStream, SendStream};
use sequor_wal::{Disk, Entry, Gap, Index, Kind, Position, Term, copies};
use serde::{Deserialize, Serialize};
use tokio::{task::spawn_blocking, time::timeout};

use crate::io::{causes::with_causes, limits::{REPAIR_ANSWER_BYTES, REPAIR_ANSWER_TIMEOUT, REPAIR_STATE_BYTES_MAX}, peers::{peer_hello::Greeter, peer_stream::{Messages, framed}}};
use crate::core::{PEER_MESSAGE_BYTES_MAX, Standing, applied::snapshot::Snapshot};

/// Longest question. Bytes.
const QUESTION_BYTES_MAX: usize = 256;
const ENTRY_HEAD_BYTES: usize = 9;
/// Size of a piece of a state. Bytes.
const PIECE_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum RepairRequest {
    Entries { after: (Index, Term, u32), until: Index },
    State,
    Standing,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct StateHead {
    index: Index,
    /// The entry before the first one that the state needs.
    before: (Index, Term, u32),
}

fn numbers(position: Position) -> (Index, Term, u32) {
    (position.index, position.term, position.chain)
}

fn position((index, term, chain): (Index, Term, u32)) -> Position {
    Position { index, term, chain }
}

fn invalid<E>(_: E) -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// Entries of this gap, from the first one on. None if the other broker has no good copy of the first one.
pub(in crate::io) async fn entries(connection: &Connection, gap: Gap) -> io::Result<Vec<Entry>> {
    let question = RepairRequest::Entries { after: numbers(gap.after), until: gap.until.index };
    let frames = ask(connection, question, REPAIR_ANSWER_BYTES + PEER_MESSAGE_BYTES_MAX).await?;
    let entry = |(index, mut frame): (Index, Bytes)| {
        if frame.len() < ENTRY_HEAD_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let (term, kind) = (frame.get_u64_le(), frame.get_u8());
        let kind = if kind == Kind::ConfChange as u8 { Kind::ConfChange } else { Kind::Normal };
        Ok(Entry { index, term, kind, data: frame })
    };
    (gap.after.index + 1..).zip(frames).map(entry).collect()
}

/// The newest state of the other broker, if it can read one.
pub(in crate::io) async fn state(connection: &Connection) -> io::Result<Option<Snapshot>> {
    let mut frames = ask(connection, RepairRequest::State, REPAIR_STATE_BYTES_MAX).await?.into_iter();
    let Some(head) = frames.next() else { return Ok(None) };
    let StateHead { index, before } = postcard::from_bytes(&head).map_err(invalid)?;
    let content: Vec<Bytes> = frames.collect();
    Ok(Some(Snapshot { index, before: position(before), content: content.concat().into() }))
}

/// The term of the other broker, and the members that it knows.
pub(in crate::io) async fn standing(connection: &Connection) -> io::Result<Option<Standing>> {
    let frames = ask(connection, RepairRequest::Standing, PEER_MESSAGE_BYTES_MAX).await?;
    frames.first().map(|frame| postcard::from_bytes(frame).map_err(invalid)).transpose()
}

async fn ask(connection: &Connection, question: RepairRequest, bytes_max: usize) -> io::Result<Vec<Bytes>> {
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    let (mut send, recv) = timeout(REPAIR_ANSWER_TIMEOUT, connection.open_bi()).await.map_err(late)??;
    let question = postcard::to_stdvec(&question).map_err(invalid)?;
    send.write_all(&question).await?;
    send.finish().map_err(io::Error::other)?;
    let (mut frames, mut bytes) = (Vec::new(), 0);
    let mut messages = Messages::new(recv, PEER_MESSAGE_BYTES_MAX);
    loop {
        let next = timeout(REPAIR_ANSWER_TIMEOUT, messages.next()).await.map_err(late)?;
        let Some(frame) = next.map_err(io::Error::other)? else { return Ok(frames) };
        bytes += frame.len();
        if bytes > bytes_max {
            return Err(io::ErrorKind::InvalidData.into());
        }
        frames.push(frame);
    }
}

/// Answers the questions on a connection that another broker opened, one after the other.
pub(in crate::io) async fn answer(broker: Rc<dyn Greeter>, disk: Arc<dyn Disk>, connection: Connection) {
    while let Ok((send, recv)) = connection.accept_bi().await {
        if let Err(error) = answer_one(&*broker, Arc::clone(&disk), send, recv).await {
            tracing::debug!(error = with_causes(&error), "a broker that repairs itself got no answer");
        }
    }
}

async fn answer_one(
    broker: &dyn Greeter,
    disk: Arc<dyn Disk>,
    mut send: SendStream,
    mut recv: RecvStream,
) -> io::Result<()> {
    let question = recv.read_to_end(QUESTION_BYTES_MAX).await.map_err(io::Error::other)?;
    match postcard::from_bytes(&question).map_err(invalid)? {
        RepairRequest::Entries { after, until } => {
            let after = position(after);
            // Only the index tells where to stop.
            let gap = Gap { after, until: Position { index: until, ..after } };
            for entry in spawn_blocking(move || copies(&*disk, gap, REPAIR_ANSWER_BYTES)).await?? {
                let mut head = BytesMut::with_capacity(ENTRY_HEAD_BYTES);
                head.put_u64_le(entry.term);
                head.put_u8(entry.kind as u8);
                send.write_all_chunks(&mut framed(vec![head.freeze(), entry.data])).await?;
            }
        }
        RepairRequest::State => {
            if let Some(image) = spawn_blocking(move || Snapshot::newest(&*disk)).await?? {
                let head = StateHead { index: image.index, before: numbers(image.before) };
                let mut rest = image.content;
                let head = postcard::to_stdvec(&head).map_err(invalid)?.into();
                send.write_all_chunks(&mut framed(vec![head])).await?;
                while !rest.is_empty() {
                    let piece = rest.split_to(rest.len().min(PIECE_BYTES));
                    send.write_all_chunks(&mut framed(vec![piece])).await?;
                }
            }
        }
        RepairRequest::Standing => {
            if let Some(standing) = broker.standing() {
                let standing = postcard::to_stdvec(&standing).map_err(invalid)?.into();
                send.write_all_chunks(&mut framed(vec![standing])).await?;
            }
        }
    }
    send.finish().map_err(io::Error::other)
}
