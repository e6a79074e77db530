//! An emulated one-way network link, which decides whether, when and how often a datagram is delivered.
//!
//! Each link has its own random stream, so its behaviour does not depend on the traffic of other links. Datagrams are
//! delivered in order unless they are deliberately reordered. Like a router's queue, a link holds a bounded number of
//! bytes and drops the excess.

use std::time::Instant;

use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use sequor_client::protocol::BrokerId;

use super::LinkConditions;

/// Maximum number of bytes in flight on one link. It matches what one connection may have unacknowledged, so that delay
/// alone causes no loss.
const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;
/// The denominator of the loss, duplication and reordering rates.
const PER_MILLE: u32 = 1000;

/// An endpoint of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkEnd {
    /// All clients.
    Clients,
    /// One broker.
    Broker(BrokerId),
}

/// The source and the destination of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LinkEndpoints {
    pub(super) from: LinkEnd,
    pub(super) to: LinkEnd,
}

impl LinkEndpoints {
    /// Returns a number that is unique to this route, which selects its random stream.
    fn rng_stream_id(self) -> u64 {
        let end = |end| match end {
            LinkEnd::Clients => 0,
            LinkEnd::Broker(id) => id.0,
        };
        end(self.from) << 32 | end(self.to)
    }
}

/// When a datagram is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DeliverySchedule {
    pub(super) due_at: Instant,
    /// When a duplicate is delivered, if there is one.
    pub(super) duplicate_due_at: Option<Instant>,
    /// Whether later datagrams may overtake this one.
    pub(super) is_reordered: bool,
}

/// Why a datagram is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DropReason {
    /// The link is cut, or the datagram was lost at random.
    Lost,
    /// The link's queue is full.
    Overflowed,
}

/// The state of an emulated one-way link: its random number stream, and the datagrams in flight.
#[derive(Debug)]
pub(super) struct LinkDirectionState {
    rng: ChaCha8Rng,
    /// The delivery time of the last datagram that was not reordered.
    last_in_order_due_at: Option<Instant>,
    /// Number of bytes in flight.
    bytes_in_flight: usize,
}

impl LinkDirectionState {
    pub(super) fn new(seed: u64, route: LinkEndpoints) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(route.rng_stream_id());
        Self { rng, last_in_order_due_at: None, bytes_in_flight: 0 }
    }

    /// Decides the delivery of a datagram of `bytes` bytes that enters the link.
    pub(super) fn schedule_delivery(
        &mut self,
        now: Instant,
        bytes: usize,
        conditions: &LinkConditions,
    ) -> Result<DeliverySchedule, DropReason> {
        // Always draw all random numbers, so that the fate of one datagram does not shift the random stream for the
        // next.
        let draws: [u32; 3] = std::array::from_fn(|_| self.rng.random_range(0..PER_MILLE));
        let jitter_draw = self.rng.next_u32();
        if conditions.cut || draws[0] < conditions.lost {
            return Err(DropReason::Lost);
        }
        if self.bytes_in_flight + bytes > IN_FLIGHT_BYTES_MAX {
            return Err(DropReason::Overflowed);
        }

        let jitter = conditions.jitter.mul_f64(f64::from(jitter_draw) / f64::from(u32::MAX));
        let in_order = (now + conditions.delay + jitter).max(self.last_in_order_due_at.unwrap_or(now));
        let is_reordered = draws[2] < conditions.reordered;
        let due_at = if is_reordered {
            in_order + conditions.reorder_delay
        } else {
            *self.last_in_order_due_at.insert(in_order)
        };
        let duplicate_due_at = (draws[1] < conditions.duplicated).then(|| due_at + conditions.reorder_delay);
        Ok(DeliverySchedule { due_at, duplicate_due_at, is_reordered })
    }

    /// Accounts for a datagram that was queued.
    pub(super) fn on_queued(&mut self, bytes: usize) {
        self.bytes_in_flight += bytes;
    }

    /// Accounts for a queued datagram that was delivered.
    pub(super) fn on_delivered(&mut self, bytes: usize) {
        self.bytes_in_flight -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn seeded_link(seed: u64, from: u64) -> LinkDirectionState {
        LinkDirectionState::new(
            seed,
            LinkEndpoints { from: LinkEnd::Broker(BrokerId(from)), to: LinkEnd::Clients },
        )
    }

    /// Sends 100 datagrams, one per millisecond, and returns the result for each.
    fn send_hundred_datagrams(
        link: &mut LinkDirectionState,
        now: Instant,
        conditions: &LinkConditions,
    ) -> Vec<Result<DeliverySchedule, DropReason>> {
        (0..100).map(|at| link.schedule_delivery(now + MS * at, 100, conditions)).collect()
    }

    #[test]
    fn default_link_delivers_immediately() {
        let now = Instant::now();
        let delivery = seeded_link(1, 1).schedule_delivery(now, 100, &LinkConditions::default());
        assert_eq!(
            delivery,
            Ok(DeliverySchedule { due_at: now, duplicate_due_at: None, is_reordered: false })
        );
    }

    #[test]
    fn faults_depend_only_on_the_seed_and_the_route() {
        let now = Instant::now();
        let bad = LinkConditions {
            lost: 200,
            duplicated: 200,
            reordered: 200,
            reorder_delay: MS * 5,
            jitter: MS * 9,
            ..LinkConditions::default()
        };
        let first = send_hundred_datagrams(&mut seeded_link(7, 1), now, &bad);
        assert_eq!(first, send_hundred_datagrams(&mut seeded_link(7, 1), now, &bad));
        assert_ne!(first, send_hundred_datagrams(&mut seeded_link(8, 1), now, &bad));
        assert_ne!(first, send_hundred_datagrams(&mut seeded_link(7, 2), now, &bad));

        let lost = first.iter().filter(|result| **result == Err(DropReason::Lost)).count();
        let doubled = first.iter().flatten().filter(|delivery| delivery.duplicate_due_at.is_some()).count();
        let reordered = first.iter().flatten().filter(|delivery| delivery.is_reordered).count();
        assert!(
            [lost, doubled, reordered].iter().all(|count| (5..50).contains(count)),
            "{lost} {doubled} {reordered}"
        );
    }

    #[test]
    fn jitter_preserves_order_and_minimum_delay() {
        let now = Instant::now();
        let slow = LinkConditions { delay: MS * 20, jitter: MS * 10, ..LinkConditions::default() };
        let dues: Vec<_> = send_hundred_datagrams(&mut seeded_link(3, 1), now, &slow)
            .into_iter()
            .map(|result| result.unwrap().due_at)
            .collect();
        assert!(dues.is_sorted());
        assert!((0..).zip(&dues).all(|(at, due)| (MS * 20..MS * 31).contains(&(*due - (now + MS * at)))));
    }

    #[test]
    fn reordered_datagram_is_overtaken() {
        let now = Instant::now();
        let mut link = seeded_link(3, 1);
        let all = LinkConditions { reordered: 1000, reorder_delay: MS * 10, ..LinkConditions::default() };
        let late = link.schedule_delivery(now, 1, &all).unwrap();
        let next = link.schedule_delivery(now + MS, 1, &LinkConditions::default()).unwrap();
        assert!(late.is_reordered && late.due_at > next.due_at);
    }

    #[test]
    fn cut_or_full_link_drops_datagrams() {
        let now = Instant::now();
        let mut link = seeded_link(1, 1);
        assert_eq!(link.schedule_delivery(now, 1, &LinkConditions::CUT), Err(DropReason::Lost));
        link.on_queued(IN_FLIGHT_BYTES_MAX);
        assert_eq!(link.schedule_delivery(now, 1, &LinkConditions::default()), Err(DropReason::Overflowed));
        link.on_delivered(1);
        assert!(link.schedule_delivery(now, 1, &LinkConditions::default()).is_ok());
    }
}
