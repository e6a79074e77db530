//! Whom this broker has turned away, and why: for `sequor check` and the metrics.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use sequor_protocol::{BrokerId, ClientsTurnedAway, Obstacle, PeerTurnedAway};

/// How long monitors hear of a client after its last try.
const CLIENT_TOLD_FOR: Duration = Duration::from_secs(60);
/// The same for a peer. It tries twice a second for as long as it runs.
const PEER_TOLD_FOR: Duration = Duration::from_secs(10);
/// How much of a reason is kept. Bytes.
const REASON_BYTES_MAX: usize = 600;

/// See the file's header.
#[derive(Debug, Default)]
pub(in crate::io) struct Door {
    /// Tries of clients since the start.
    totals: BTreeMap<Obstacle, u64>,
    clients: BTreeMap<Obstacle, (Instant, ClientsTurnedAway)>,
    peers: BTreeMap<BrokerId, (Instant, PeerTurnedAway)>,
}

impl Door {
    /// Notes a client. `who` says what is known of it.
    pub(in crate::io) fn turn_away(&mut self, by: Obstacle, who: String, now: Instant) {
        *self.totals.entry(by).or_default() += 1;
        let before = self.clients.get(&by).filter(|(at, _)| now < *at + CLIENT_TOLD_FOR);
        let times = before.map_or(0, |(_, before)| before.times) + 1;
        self.clients.insert(by, (now, ClientsTurnedAway { by, times, last: short(who) }));
    }

    /// Notes a broker whose certificate or hello this one does not take.
    pub(in crate::io) fn turn_peer_away(&mut self, peer: BrokerId, why: String, now: Instant) {
        self.peers.insert(peer, (now, PeerTurnedAway { peer, why: short(why) }));
    }

    /// Notes that all is well with a broker.
    pub(in crate::io) fn let_in(&mut self, peer: BrokerId) {
        self.peers.remove(&peer);
    }

    /// Tries of clients since the start, for each obstacle.
    pub(in crate::io) fn totals(&self) -> [(Obstacle, u64); 3] {
        [Obstacle::NoPlace, Obstacle::Limit, Obstacle::Certificate]
            .map(|by| (by, self.totals.get(&by).copied().unwrap_or(0)))
    }

    /// The clients that were turned away lately.
    pub(in crate::io) fn clients(&self, now: Instant) -> Vec<ClientsTurnedAway> {
        let lately = self.clients.values().filter(|(at, _)| now < *at + CLIENT_TOLD_FOR);
        lately.map(|(_, clients)| clients.clone()).collect()
    }

    /// The brokers that are turned away.
    pub(in crate::io) fn peers(&self, now: Instant) -> Vec<PeerTurnedAway> {
        let lately = self.peers.values().filter(|(at, _)| now < *at + PEER_TOLD_FOR);
        lately.map(|(_, peer)| peer.clone()).collect()
    }
}

fn short(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(REASON_BYTES_MAX));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monitors_hear_of_clients_until_a_minute_after_the_last_one() {
        let (mut door, start) = (Door::default(), Instant::now());
        let mut times_after_one_at = |seconds| {
            let now = start + Duration::from_secs(seconds);
            door.turn_away(Obstacle::NoPlace, "10.0.0.7".to_owned(), now);
            assert_eq!(door.clients(now + CLIENT_TOLD_FOR), []);
            door.clients(now)[0].times
        };
        assert_eq!([0, 50, 100, 200].map(&mut times_after_one_at), [1, 2, 3, 1]);
        assert_eq!(door.totals()[0], (Obstacle::NoPlace, 4));
    }
}
