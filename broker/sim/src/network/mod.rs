//! The simulated network. It delays, drops, duplicates and reorders messages, and cuts links.
//!
//! Brokers exchange *datagrams*: each message is delayed or dropped independently, so messages can be reordered. That
//! is harsher than the streams of a real cluster, and Raft must tolerate it. Clients use *connections*: messages arrive
//! in order until the connection breaks, and then all messages in flight are lost.
//!
//! If the bandwidth is limited, the messages between brokers queue on their sender's uplink (`uplink.rs`).

pub(super) mod connection;
pub(super) mod uplink;

use std::collections::{BTreeMap, BTreeSet};

use rand_chacha::ChaCha8Rng;
use sequor_broker::core::time::MonotonicTime;

use self::uplink::{Uplink, UplinkCapacity};
use super::random::{chance_per_mille, random_in_range};

/// Range of the bandwidth of a narrow uplink: 4 to 10 Mbit/s.
const NARROW_BYTES_PER_SECOND: (u64, u64) = (500_000, 1_250_000);

/// The latency and fault rates of the network. Probabilities are per mille, times in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NetworkConditions {
    pub(crate) delay_range_us: (u64, u64),
    pub(crate) loss_per_mille: u64,
    pub(crate) duplicate_per_mille: u64,
    /// Probability that a message takes ten times as long.
    pub(crate) delay_spike_per_mille: u64,
    /// The capacity of each broker's uplink to its peers, or `None` if it is unlimited.
    pub(crate) uplink: Option<UplinkCapacity>,
}

impl NetworkConditions {
    /// A network that only delays messages.
    pub(super) const HEALTHY: Self = Self {
        delay_range_us: (50, 500),
        loss_per_mille: 0,
        duplicate_per_mille: 0,
        delay_spike_per_mille: 0,
        uplink: None,
    };

    /// Returns a random slow network without packet loss.
    pub(super) fn random_slow(random: &mut ChaCha8Rng) -> Self {
        Self { delay_range_us: (50, random_in_range(random, (1_000, 20_000))), ..Self::HEALTHY }
    }

    /// Returns a network with a random mix of faults.
    pub(super) fn random_faulty(random: &mut ChaCha8Rng) -> Self {
        let mut sometimes =
            |max: u64| if chance_per_mille(random, 500) { random_in_range(random, (1, max)) } else { 0 };
        Self {
            loss_per_mille: sometimes(100),
            duplicate_per_mille: sometimes(100),
            delay_spike_per_mille: sometimes(50),
            delay_range_us: (50, 500 + sometimes(20_000)),
            uplink: None,
        }
    }

    /// Returns a random network with little bandwidth, which keeps the order of each stream and loses nothing.
    pub(super) fn random_low_bandwidth(random: &mut ChaCha8Rng) -> Self {
        let bytes_per_second = random_in_range(random, NARROW_BYTES_PER_SECOND);
        let uplink = UplinkCapacity {
            bytes_per_second,
            stream_queue_bytes_max: usize::MAX,
            reorder_per_mille: 0,
            retransmit_per_mille: 2,
        };
        Self { uplink: Some(uplink), ..Self::random_slow(random) }
    }

    /// Returns these conditions with little bandwidth, short queues and reordering.
    pub(super) fn with_congestion(self, random: &mut ChaCha8Rng) -> Self {
        let uplink = UplinkCapacity {
            bytes_per_second: random_in_range(random, NARROW_BYTES_PER_SECOND),
            stream_queue_bytes_max: random_in_range(random, (64 << 10, 2 << 20)) as usize,
            reorder_per_mille: random_in_range(random, (0, 100)),
            retransmit_per_mille: random_in_range(random, (0, 10)),
        };
        Self { uplink: Some(uplink), ..self }
    }
}

/// One end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Endpoint {
    /// A broker, by its id.
    Broker(u64),
    /// A simulated client, by its index.
    Client(usize),
}

/// The cut links, and the conditions on all other links.
#[derive(Debug)]
pub(super) struct SimNetwork {
    pub(super) conditions: NetworkConditions,
    cut_links: BTreeSet<(Endpoint, Endpoint)>,
    /// Maximum number of messages in flight from one broker to another, or `None` for no limit. Further messages are
    /// dropped, as by a full queue.
    in_flight_messages_max: Option<usize>,
    /// Arrival times of the messages in flight between two brokers. Tracked only if `in_flight_messages_max` is set.
    arrival_times_by_link: BTreeMap<(u64, u64), Vec<MonotonicTime>>,
    uplink_by_broker: BTreeMap<u64, Uplink>,
}

impl SimNetwork {
    pub(super) fn new(conditions: NetworkConditions, in_flight_messages_max: Option<usize>) -> Self {
        Self {
            conditions,
            cut_links: BTreeSet::new(),
            in_flight_messages_max,
            arrival_times_by_link: BTreeMap::new(),
            uplink_by_broker: BTreeMap::new(),
        }
    }

    /// Cuts the link in this direction. The other direction is a separate link.
    pub(super) fn cut_link(&mut self, from: Endpoint, to: Endpoint) {
        self.cut_links.insert((from, to));
    }

    /// Repairs all links.
    pub(super) fn heal_links(&mut self) {
        self.cut_links.clear();
    }

    pub(super) fn is_cut(&self, from: Endpoint, to: Endpoint) -> bool {
        self.cut_links.contains(&(from, to))
    }

    /// Returns whether every link works without packet loss.
    #[cfg(feature = "virtual")]
    pub(super) fn is_healthy(&self) -> bool {
        self.cut_links.is_empty() && self.conditions.loss_per_mille == 0
    }

    /// Returns the arrival times of one datagram: none if it is dropped, two if it is duplicated.
    pub(super) fn random_arrival_times(
        &mut self,
        random: &mut ChaCha8Rng,
        now: MonotonicTime,
        from: u64,
        to: u64,
    ) -> Vec<MonotonicTime> {
        let is_cut = self.is_cut(Endpoint::Broker(from), Endpoint::Broker(to));
        if is_cut || chance_per_mille(random, self.conditions.loss_per_mille) {
            return Vec::new();
        }

        let mut arrivals = vec![now + self.random_delay_us(random)];
        if chance_per_mille(random, self.conditions.duplicate_per_mille) {
            arrivals.push(now + self.random_delay_us(random));
        }
        if self.in_flight_messages_max.is_some() {
            self.arrival_times_by_link.entry((from, to)).or_default().extend_from_slice(&arrivals);
        }
        arrivals
    }

    /// Returns whether the queue from one broker to another is full.
    pub(super) fn is_queue_full(&mut self, now: MonotonicTime, from: u64, to: u64) -> bool {
        let (Some(max), Some(queue)) =
            (self.in_flight_messages_max, self.arrival_times_by_link.get_mut(&(from, to)))
        else {
            return false;
        };
        queue.retain(|at| *at > now);
        queue.len() >= max
    }

    /// Drops all messages in flight between two brokers.
    pub(super) fn drop_in_flight(&mut self, one: u64, other: u64) {
        self.arrival_times_by_link.retain(|link, _| *link != (one, other) && *link != (other, one));
        for (from, uplink) in &mut self.uplink_by_broker {
            uplink.drop_queued_messages(|to| (*from, to) == (one, other) || (*from, to) == (other, one));
        }
    }

    /// Drops the messages from and to a crashed broker that wait on an uplink.
    pub(super) fn drop_queued_messages(&mut self, broker: u64) {
        for (from, uplink) in &mut self.uplink_by_broker {
            uplink.drop_queued_messages(|to| *from == broker || to == broker);
        }
    }

    /// Returns a random delay for one message, in microseconds.
    pub(super) fn random_delay_us(&self, random: &mut ChaCha8Rng) -> u64 {
        let delay = random_in_range(random, self.conditions.delay_range_us);
        if chance_per_mille(random, self.conditions.delay_spike_per_mille) { delay * 10 } else { delay }
    }
}
