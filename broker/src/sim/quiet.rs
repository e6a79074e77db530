//! Skips quiet periods, in which only heartbeats happen.
//!
//! A period is quiet if one broker leads, all brokers that are awake follow it, all have written and applied the
//! same log, and no client wants anything. Then every second is like the one before, until something new
//! arrives. So the simulator may *skip* to a later time. The clocks of all machines go on, and all ticks and
//! heartbeats are delayed by the skipped time.
//!
//! All machines and the network seem to be suspended together. The brokers are told, so that they do not take late
//! ticks for a machine that is overloaded. So an idle day costs nothing.
//! Everything that depends on time still works: the time in the log follows the clocks, and a skip ends when
//! the leader has something to write for a session.

use super::brokers::machine::Machine;
use super::world::{Event, World};
use crate::core::Core;
use crate::core::time::Time;

/// Longest skip. It only keeps sums of times far below their limits. Microseconds.
const SPELL_US_MAX: u64 = 1_000_000_000_000_000;
/// Shortest skip. A shorter one is not worth the work. Microseconds.
const SPELL_US_MIN: u64 = 50_000;

/// Whether this kind of event happens all the time, and means nothing on its own.
fn is_regular(event: &Event) -> bool {
    matches!(event, Event::Tick { .. } | Event::Spares { .. } | Event::Datagram { .. })
}

impl World {
    /// For how many microseconds only heartbeats will happen. `None` if something else may happen at any
    /// time.
    pub(super) fn quiet_us(&self) -> Option<u64> {
        if !self.network.is_sound() || self.is_muted() || !self.agree() {
            return None;
        }
        let leader = self.awake().find(|machine| machine.core.as_ref().is_some_and(Core::leads))?;
        let until_own_entry = leader.core.as_ref()?.until_own_entry(leader.clock.read(self.now));
        let mut others = self.events.iter().filter(|(_, event)| !is_regular(event));
        let until_other = others.next().map(|((at, _), _)| at.since(self.now));
        let spell = [until_own_entry, until_other].into_iter().flatten().fold(SPELL_US_MAX, u64::min);
        (spell >= SPELL_US_MIN).then_some(spell)
    }

    /// The machines whose brokers run and are not paused.
    fn awake(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| machine.is_awake())
    }

    /// Whether one broker leads, a majority is awake, and all of these follow the leader and have the same log.
    fn agree(&self) -> bool {
        let running: Vec<&Core> = self.awake().filter_map(|machine| machine.core.as_ref()).collect();
        let Some(leader) = running.iter().find(|core| core.leads()) else { return false };
        let (own, last) = (leader.status(), leader.log().last());
        let follows = |core: &&Core| {
            core.leader() == own.leader
                && core.status().term == own.term
                && core.status().commit == own.commit
                && core.log().last() == last
                && core.is_idle()
        };
        running.len() * 2 > self.machines.len()
            && running.iter().all(follows)
            && !self.awake().any(Machine::is_writing)
    }

    /// Skips the time until `now`, in a quiet period.
    pub(super) fn skip(&mut self, now: Time) {
        let by_us = now.since(self.now);
        let later = |((at, tie), event)| match is_regular(&event) {
            true => ((at + by_us, tie), event),
            false => ((at, tie), event),
        };
        self.events = std::mem::take(&mut self.events).into_iter().map(later).collect();
        let awake = self.machines.iter_mut().filter(|machine| machine.is_awake());
        let cores = awake.filter_map(|machine| machine.core.as_mut());
        cores.for_each(|core| core.handle_suspension(by_us));
        self.now = self.now.max(now);
    }
}
