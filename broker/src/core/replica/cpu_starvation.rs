//! Sustained CPU starvation, and how a leader handles it.
//!
//! The adaptive election timeout keeps a starved leader in place (`election_timeout.rs`). That is right if all brokers
//! are starved, but otherwise one bad machine delays every write. So a starved leader transfers leadership to a voter
//! whose scheduling delay has been much shorter for the whole time.
//!
//! The leader's own work may be the cause, and would then starve its successor too. A broker that has given up
//! leadership therefore does not do so again for [`TRANSFER_INTERVAL_US`].

use std::collections::BTreeMap;

use sequor_protocol::{BrokerId, SpacePressure};
use sequor_state::cluster::members::ClusterMembership;
use sequor_wal::Term;

use super::{Replica, election_timeout::DELAY_US_MAX};
use crate::core::time::MonotonicTime;

/// Shortest delay of a tick that counts, in microseconds. Shorter ones are normal on a busy machine.
const DELAY_US_MIN: u64 = 40_000;
/// Length of a window, in microseconds.
const WINDOW_US: u64 = 2_000_000;
/// A window counts as starved if the delays take at least its length divided by this.
const DELAYED_SHARE_DIVISOR: u64 = 3;
/// Number of consecutive starved windows after which a broker counts as starved.
const STARVED_WINDOWS_MIN: u64 = 3;
/// A successor's scheduling delay is at most the leader's divided by this.
const SUCCESSOR_DELAY_DIVISOR: u64 = 4;
/// Time after which a leader repeats a transfer that has failed, in microseconds.
const TRANSFER_RETRY_US: u64 = 10_000_000;
/// Minimum time between the transfers of one broker in different terms, in microseconds.
const TRANSFER_INTERVAL_US: u64 = 600_000_000;

/// Detects that this broker has been waiting for a CPU for much of the last seconds.
#[derive(Debug, Default)]
pub(super) struct CpuStarvation {
    window_start: MonotonicTime,
    /// The sum of the delays in the current window, in microseconds.
    total_delay_us: u64,
    delay_count: u64,
    starved_window_count: u64,
    /// The mean delay in the last complete window, in microseconds.
    mean_delay_us: u64,
    /// The longest scheduling delay that each peer has reported in each recent window, newest first, in microseconds.
    peer_scheduling_delays_us: BTreeMap<BrokerId, [u64; STARVED_WINDOWS_MIN as usize + 1]>,
    last_leadership_transfer: Option<(Term, MonotonicTime)>,
}

impl CpuStarvation {
    /// Records a tick that fired `late_us` microseconds late.
    pub(super) fn record_tick_delay(&mut self, now: MonotonicTime, late_us: u64) {
        if (DELAY_US_MIN..=DELAY_US_MAX).contains(&late_us) {
            self.total_delay_us += late_us;
            self.delay_count += 1;
        }
        let elapsed_us = now.micros_since(self.window_start);
        if elapsed_us < WINDOW_US {
            return;
        }

        let is_starved = self.total_delay_us >= elapsed_us / DELAYED_SHARE_DIVISOR;
        self.starved_window_count = if is_starved { self.starved_window_count + 1 } else { 0 };
        self.mean_delay_us =
            std::mem::take(&mut self.total_delay_us) / std::mem::take(&mut self.delay_count).max(1);
        self.window_start = now;

        for delays_us in self.peer_scheduling_delays_us.values_mut() {
            delays_us.rotate_right(1);
            delays_us[0] = 0;
        }
    }

    /// Records the scheduling delay that a peer reports for itself, in microseconds.
    pub(super) fn record_peer_delay(&mut self, peer: BrokerId, delay_us: u64) {
        let [longest_us, ..] = self.peer_scheduling_delays_us.entry(peer).or_default();
        *longest_us = delay_us.max(*longest_us);
    }

    fn is_peer_much_less_delayed(&self, peer: BrokerId) -> bool {
        let is_short = |delay_us: &u64| *delay_us <= self.mean_delay_us / SUCCESSOR_DELAY_DIVISOR;
        self.peer_scheduling_delays_us.get(&peer).is_some_and(|delays_us| delays_us.iter().all(is_short))
    }

    fn may_transfer_leadership(&self, now: MonotonicTime, term: Term) -> bool {
        self.last_leadership_transfer.is_none_or(|(last_term, at)| {
            now.micros_since(at) >= if last_term == term { TRANSFER_RETRY_US } else { TRANSFER_INTERVAL_US }
        })
    }
}

impl Replica {
    /// Returns the mean delay of this broker's late ticks in milliseconds, if it is starved of CPU.
    pub(in crate::core) fn starvation_delay_ms(&self) -> Option<u64> {
        (self.starvation.starved_window_count >= STARVED_WINDOWS_MIN)
            .then_some(self.starvation.mean_delay_us / 1000)
    }

    /// Transfers leadership if this broker is starved of CPU, and an otherwise healthy voter is not.
    pub(in crate::core) fn hand_off_if_cpu_starved(
        &mut self,
        now: MonotonicTime,
        members: &ClusterMembership,
    ) {
        if self.starvation_delay_ms().is_none()
            || !self.is_leader()
            || self.is_changing_members()
            || !self.starvation.may_transfer_leadership(now, self.term())
        {
            return;
        }

        let successor = members.voters().find(|peer| {
            self.starvation.is_peer_much_less_delayed(*peer)
                && self.replication_lag(now, *peer).is_some()
                && self.node.match_index(peer.0) >= self.commit_index()
                && self.peer_disks.pressure(*peer) < SpacePressure::Backpressure
                && !self.peer_disk_stall_times.contains_key(peer)
        });
        if let Some(successor) = successor {
            self.starvation.last_leadership_transfer = Some((self.term(), now));
            self.node.transfer_leadership(successor.0);
        }
    }
}
