//! Fuzz entry points for the parts that are private to this module. See `crate::fuzz`.

use std::{
    collections::VecDeque,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use quinn::ReadError;
use sequor_protocol::{BrokerId, Incarnation};
use sequor_wal::{Disk, sections_file::MultiSectionFile};

use super::peers::{
    peer_incarnations::IncarnationPins,
    stream_framing::{ByteSource, MessageReader, with_length_prefix},
};
use crate::core::{PEER_HELLO_BYTES_MAX, PEER_MESSAGE_BYTES_MAX, PeerHello, PeerMessage};

pub(super) struct ChunkSource(pub(super) VecDeque<Bytes>);

impl ByteSource for ChunkSource {
    async fn chunk(&mut self) -> Result<Option<Bytes>, ReadError> {
        Ok(self.0.pop_front())
    }
}

/// Runs a future that is always ready.
pub(super) fn expect_ready_future<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("an in-memory list of chunks is always ready"),
    }
}

/// The messages of a stream, and `Ok` if it ended cleanly or else the error text.
type StreamContents = (Vec<Bytes>, Result<(), String>);

/// Parses the input as a peer's stream: once as a handshake message, and once as a stream of Raft messages. The first
/// byte decides how the rest is split into chunks.
pub fn peer_stream(data: &[u8]) {
    let Some((&chunk_size, stream)) = data.split_first() else { return };
    for limit in [PEER_HELLO_BYTES_MAX, PEER_MESSAGE_BYTES_MAX] {
        let whole = expect_ready_future(read_in_chunks(stream, stream.len().max(1), limit));
        assert_eq!(
            expect_ready_future(read_in_chunks(stream, usize::from(chunk_size) + 1, limit)),
            whole,
            "the result does not depend on chunk boundaries"
        );

        let (messages, end) = whole;
        let mut rest = stream.get(1..).unwrap_or_default();
        for message in messages {
            let bytes;
            (bytes, rest) = rest.split_at(4 + message.len());
            assert_eq!(with_length_prefix(vec![message.clone()]).concat(), bytes);
            check_hello_round_trip(&message);
            let _either = PeerMessage::decode(message);
        }
        assert_eq!(end.is_ok(), rest.is_empty());
    }
}

async fn read_in_chunks(stream: &[u8], chunk_size: usize, limit: usize) -> StreamContents {
    let chunks = stream.chunks(chunk_size).map(Bytes::copy_from_slice).collect();
    let mut reader = MessageReader::new(ChunkSource(chunks), limit);
    let mut messages = Vec::new();
    let end = async {
        reader.first_byte().await?;
        while let Some(message) = reader.next().await? {
            messages.push(message);
        }
        Ok(())
    };
    let end: Result<(), super::peers::stream_framing::PeerStreamError> = end.await;
    (messages, end.map_err(|error| error.to_string()))
}

fn check_hello_round_trip(bytes: &[u8]) {
    if let Ok(hello) = PeerHello::decode(bytes) {
        let again = hello.encode();
        assert!(again.len() <= bytes.len(), "the canonical encoding is the shortest");
        assert_eq!(PeerHello::decode(&again), Ok(hello));
    }
}

/// Fuzzes the parser of the file with the members' addresses, which must not panic.
pub(crate) fn fuzz_address_book(disk: &dyn Disk) {
    super::peers::address_book::AddressBook::load(disk);
}

/// Fuzzes the parser of the file with the peers' pinned incarnations.
pub(crate) fn fuzz_incarnation_pins(disk: Arc<dyn Disk>) {
    let mut pins = match IncarnationPins::load(Arc::clone(&disk)) {
        Ok(pins) => pins,
        Err(error) => return assert!(!error.to_string().is_empty()),
    };
    let sections =
        MultiSectionFile::load(&*disk, "pins").expect("it was just read").unwrap_or_default().sections;

    for section in &sections {
        let content = section.content();
        let (peer, incarnation) = content.split_at(8);
        let peer = BrokerId(u64::from_le_bytes(peer.try_into().expect("eight bytes")));
        let known = Incarnation(incarnation.try_into().expect("a pin has 24 bytes"));
        pins.check_or_pin(peer, known).expect("a peer with its pinned incarnation is accepted");
        pins.check_or_pin(peer, Incarnation(known.0.map(|byte| !byte)))
            .expect_err("a peer with another incarnation is rejected");
    }

    if sections.len() < 1000 {
        let peer = BrokerId(u64::MAX);
        let known = Incarnation([5; 16]);
        if pins.check_or_pin(peer, known).is_ok() {
            let mut again = IncarnationPins::load(disk).expect("it was just written");
            again.check_or_pin(peer, known).expect("a pin is durable before it takes effect");
        }
    }
}
