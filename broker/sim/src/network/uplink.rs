//! The uplink of a broker: limited bandwidth that its connections to all peers share.
//!
//! As with QUIC, each connection has an urgent and a bulk stream. The uplink transmits one burst of packets at a time.
//! Urgent streams go first, and streams of the same kind take turns. A message arrives once its last byte is
//! transmitted and has crossed the network. It may overtake the messages of other streams, but normally not those of
//! its own. A lost burst stalls its stream until it is retransmitted, but both ends still see the other bursts.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
};

use bytes::Bytes;
use raft::eraftpb::MessageType;
use sequor_broker::core::{PeerMessage, PeerStreamKind, time::MonotonicTime};
use sequor_protocol::BrokerId;
use sequor_wal::{Index, Term};

use super::Endpoint;
use crate::{
    brokers::cluster::machine_index,
    random::chance_per_mille,
    world::{SimEvent, SimWorld},
};

/// Maximum number of bytes that a stream transmits in one turn.
const BURST_BYTES: usize = 4 << 10;
/// The time to detect the loss of a burst and to retransmit it, on a link with a long queue. In microseconds.
const RETRANSMISSION_US: u64 = 400_000;
/// The interval at which the real driver samples the activity of a connection, in microseconds.
const ACTIVITY_INTERVAL_US: u64 = 20_000;

/// The capacity of each broker's uplink.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UplinkCapacity {
    /// The bandwidth; at least 1.
    pub(crate) bytes_per_second: u64,
    /// A stream drops further messages while this many bytes wait in it.
    pub(crate) stream_queue_bytes_max: usize,
    /// Probability that a message may overtake earlier ones of its stream, as if they were on an older connection.
    pub(crate) reorder_per_mille: u64,
    /// Probability that a burst of an urgent stream must be retransmitted.
    pub(crate) retransmit_per_mille: u64,
}

/// A message that is not fully transmitted.
#[derive(Debug)]
struct QueuedMessage {
    bytes: Bytes,
    unsent_bytes: usize,
    /// For an append with entries: the sender's term, and the indexes of the entries.
    append_term_and_indexes: Option<(Term, RangeInclusive<Index>)>,
}

#[derive(Debug, Default)]
struct PeerStream {
    queue: VecDeque<QueuedMessage>,
    /// The number of the burst that this stream transmitted last.
    last_burst_number: u64,
    last_arrival: MonotonicTime,
}

/// The streams from one broker, by kind and receiver.
#[derive(Debug, Default)]
pub(crate) struct Uplink {
    streams_by_kind_and_peer: BTreeMap<(PeerStreamKind, u64), PeerStream>,
    burst_count: u64,
    /// Whether a [`SimEvent::Transmit`] is scheduled.
    is_transmit_scheduled: bool,
}

impl Uplink {
    /// Drops the queued messages for the receivers that match `is_lost`.
    pub(super) fn drop_queued_messages(&mut self, is_lost: impl Fn(u64) -> bool) {
        self.streams_by_kind_and_peer.retain(|(_, to), _| !is_lost(*to));
    }
}

/// Returns the sender's term and the indexes of the entries, if this is an append with entries.
fn append_term_and_indexes_of(message: &PeerMessage) -> Option<(Term, RangeInclusive<Index>)> {
    let raft = Some(&message.raft).filter(|raft| raft.get_msg_type() == MessageType::MsgAppend)?;
    Some((raft.term, raft.entries.first()?.index..=raft.entries.last()?.index))
}

impl SimWorld {
    /// Queues a message, which is encoded as `bytes`, on the uplink of its sender.
    pub(crate) fn enqueue_on_uplink(
        &mut self,
        capacity: UplinkCapacity,
        (from, to): (u64, u64),
        message: &PeerMessage,
        bytes: Bytes,
    ) {
        // There is no connection to a broker that is down.
        if self.core(to).is_none() {
            return;
        }

        let uplink = self.network.uplink_by_broker.entry(from).or_default();
        let queue =
            &mut uplink.streams_by_kind_and_peer.entry((message.stream_kind(), to)).or_default().queue;
        if queue.iter().map(|queued| queued.unsent_bytes).sum::<usize>() >= capacity.stream_queue_bytes_max {
            return self.coverage.record("uplink queue full");
        }

        let append_term_and_indexes = append_term_and_indexes_of(message);
        if let (Some(checker), Some(append_term_and_indexes)) =
            (&mut self.flow_control_checker, &append_term_and_indexes)
        {
            checker.check_against_queued_appends(
                (from, to),
                append_term_and_indexes,
                queue.iter().filter_map(|queued| queued.append_term_and_indexes.as_ref()),
            );
        }
        queue.push_back(QueuedMessage { unsent_bytes: bytes.len(), bytes, append_term_and_indexes });
        if !uplink.is_transmit_scheduled {
            self.transmit_burst(from);
        }
    }

    /// Transmits the next burst of a broker's uplink, if a message waits.
    pub(crate) fn transmit_burst(&mut self, from: u64) {
        let capacity = self.network.conditions.uplink;
        let uplink = self.network.uplink_by_broker.entry(from).or_default();
        let waiting =
            uplink.streams_by_kind_and_peer.iter_mut().filter(|(_, stream)| !stream.queue.is_empty());
        let next = waiting.min_by_key(|((kind, _), stream)| (*kind, stream.last_burst_number));
        uplink.is_transmit_scheduled = next.is_some();
        let Some((&(kind, to), stream)) = next else { return };

        uplink.burst_count += 1;
        stream.last_burst_number = uplink.burst_count;
        let burst_bytes = stream.queue[0].unsent_bytes.min(BURST_BYTES);
        stream.queue[0].unsent_bytes -= burst_bytes;
        let sent = stream.queue.pop_front_if(|queued| queued.unsent_bytes == 0);
        let mut last_arrival = stream.last_arrival;

        // If the limit was lifted, the rest of the queue drains at once.
        let sent_at = self.now
            + capacity.map_or(0, |capacity| burst_bytes as u64 * 1_000_000 / capacity.bytes_per_second);
        self.schedule_at(sent_at, SimEvent::Transmit { broker: from });
        let retransmit_per_mille = capacity.map_or(0, |capacity| capacity.retransmit_per_mille);
        if kind == PeerStreamKind::Urgent && chance_per_mille(&mut self.random, retransmit_per_mille) {
            self.coverage.record("peer stream stalled");
            last_arrival = last_arrival.max(sent_at + RETRANSMISSION_US);
        }

        let arrival = sent_at + self.network.random_delay_us(&mut self.random);
        let delivers_no_message = sent.is_none() || last_arrival > arrival + ACTIVITY_INTERVAL_US;
        if delivers_no_message && !self.network.is_cut(Endpoint::Broker(from), Endpoint::Broker(to)) {
            self.schedule_at(arrival, SimEvent::Burst { from, to });
        }

        let Some(QueuedMessage { bytes, .. }) = sent else { return };
        for mut at in self.network.random_arrival_times(&mut self.random, sent_at, from, to) {
            if !chance_per_mille(&mut self.random, capacity.map_or(0, |capacity| capacity.reorder_per_mille))
            {
                at = at.max(last_arrival + 1);
                last_arrival = at;
            } else if at < last_arrival {
                self.coverage.record("peer message reordered");
            }
            self.schedule_at(at, SimEvent::Datagram { from, to, bytes: bytes.clone() });
        }

        let streams = &mut self.network.uplink_by_broker.entry(from).or_default().streams_by_kind_and_peer;
        streams.entry((kind, to)).or_default().last_arrival = last_arrival;
    }

    /// Reports the arrival of a burst to its receiver, and the acknowledgement to its sender if that is the leader.
    pub(crate) fn handle_burst_arrival(&mut self, from: u64, to: u64) {
        let is_acknowledged = self.core(to).is_some()
            && !self.network.is_cut(Endpoint::Broker(to), Endpoint::Broker(from))
            && self.core(from).is_some_and(|core| core.leader() == Some(BrokerId(from)));
        for (broker, peer) in [(to, from)].into_iter().chain(is_acknowledged.then_some((from, to))) {
            let now = self.local_time(broker);
            if let Some(core) = &mut self.machines[machine_index(broker)].core {
                core.handle_peer_activity(
                    now,
                    BrokerId(peer),
                    MonotonicTime(now.0.saturating_sub(ACTIVITY_INTERVAL_US)),
                );
            }
        }
    }
}
