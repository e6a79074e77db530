//! The UDP proxy's routes for client traffic. They work like a NAT table.
//!
//! Unlike a broker, a client has no fixed address on the proxy. For each pair of client and broker, the proxy forwards
//! from a dedicated socket, so that responses can be routed back. An idle route is evicted. If its client sends again,
//! it gets a new socket, which QUIC treats as a NAT rebinding.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use super::batched_udp_socket::{ANY_PORT, BatchedUdpSocket};

/// Maximum number of routes. Beyond it, the least recently used route is evicted.
const ROUTES_MAX: usize = 512;
/// Idle time after which a route is evicted. It is longer than the idle timeout of a QUIC connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The route of one client to one broker.
#[derive(Debug)]
pub(super) struct ClientRoute {
    pub(super) socket: BatchedUdpSocket,
    /// Index of the proxy socket at the broker's advertised address.
    pub(super) frontend_index: usize,
    pub(super) client: SocketAddr,
    last_active: Instant,
}

/// The table of all client routes.
#[derive(Debug, Default)]
pub(super) struct ClientRoutes {
    routes: HashMap<u64, ClientRoute>,
    route_keys_by_client: HashMap<(usize, SocketAddr), u64>,
    last_route_key: u64,
}

impl ClientRoutes {
    /// Returns the key of a client's route to a broker, creating the route if needed.
    pub(super) fn get_or_create(
        &mut self,
        now: Instant,
        front: usize,
        client: SocketAddr,
    ) -> io::Result<u64> {
        if let Some(key) = self.route_keys_by_client.get(&(front, client)) {
            if let Some(route) = self.routes.get_mut(key) {
                route.last_active = now;
            }
            return Ok(*key);
        }

        if self.routes.len() >= ROUTES_MAX {
            let idle = self.routes.iter().min_by_key(|(_, route)| route.last_active).map(|(key, _)| *key);
            idle.into_iter().for_each(|key| self.evict(key));
        }
        self.last_route_key += 1;

        let route = ClientRoute {
            socket: BatchedUdpSocket::bind(ANY_PORT)?,
            frontend_index: front,
            client,
            last_active: now,
        };
        self.routes.insert(self.last_route_key, route);
        self.route_keys_by_client.insert((front, client), self.last_route_key);
        Ok(self.last_route_key)
    }

    pub(super) fn get(&self, key: u64) -> Option<&ClientRoute> {
        self.routes.get(&key)
    }

    /// Marks a route as active after the broker has sent on it.
    pub(super) fn touch(&mut self, key: u64, now: Instant) {
        if let Some(route) = self.routes.get_mut(&key) {
            route.last_active = now;
        }
    }

    /// Returns the keys of all routes, in arbitrary order.
    pub(super) fn route_keys_by_client(&self) -> impl Iterator<Item = u64> {
        self.routes.keys().copied()
    }

    /// Evicts the routes that have been idle for longer than `IDLE_TIMEOUT`.
    pub(super) fn evict_idle(&mut self, now: Instant) {
        let idle = |route: &ClientRoute| now.saturating_duration_since(route.last_active) > IDLE_TIMEOUT;
        let keys: Vec<_> = self.routes.iter().filter(|(_, route)| idle(route)).map(|(key, _)| *key).collect();
        keys.into_iter().for_each(|key| self.evict(key));
    }

    fn evict(&mut self, key: u64) {
        if let Some(route) = self.routes.remove(&key) {
            self.route_keys_by_client.remove(&(route.frontend_index, route.client));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_keeps_its_route_until_it_is_idle() {
        let now = Instant::now();
        let client: SocketAddr = "127.0.0.1:9".parse().unwrap();
        let mut routes = ClientRoutes::default();
        let key = routes.get_or_create(now, 0, client).unwrap();
        assert_ne!(routes.get_or_create(now, 1, client).unwrap(), key, "each broker gets a separate route");
        assert_eq!(routes.get_or_create(now + IDLE_TIMEOUT, 0, client).unwrap(), key);
        routes.evict_idle(now + IDLE_TIMEOUT + Duration::from_secs(1));
        assert_eq!(routes.route_keys_by_client().collect::<Vec<_>>(), [key]);
    }

    #[test]
    fn least_recently_used_route_is_evicted_when_full() {
        let now = Instant::now();
        let mut routes = ClientRoutes::default();
        let client = |at: usize| SocketAddr::from(([127, 0, 0, 1], at as u16 + 1));
        let first = routes.get_or_create(now, 0, client(0)).unwrap();
        for at in 1..=ROUTES_MAX {
            routes.get_or_create(now + Duration::from_secs(1), 0, client(at)).unwrap();
        }
        assert!(routes.get(first).is_none() && routes.route_keys_by_client().count() == ROUTES_MAX);
    }
}
