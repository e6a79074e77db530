//! The connections of programs outside of the simulated world.
//!
//! They work like those of the world's own clients. The difference: the world does not know the program, and
//! puts everything that arrives into its [`Port`]. A broker can also be *muted*. Then everything it sends to
//! programs gets stuck, as if all packets were lost and sent again.

use std::fmt::Debug;

use bytes::Bytes;
use sequor_protocol::frame::Frame;
use sequor_protocol::{RequestId, Response, ServerHello};

use super::{Connection, End, ToBroker, ToClient, decode, flatten, unreadable};
use crate::core::time::Time;
use crate::sim::checks::judge::Violation;
use crate::sim::world::World;

/// After this much silence, a real connection is given up, with everything that is stuck in it. Microseconds.
const PATIENCE_US: u64 = 5_000_000;

/// Receives the answers for a program. The port is dropped when the connection is over.
pub(crate) trait Port: Debug + Send {
    /// The broker has accepted the connection.
    fn greet(&mut self, hello: Box<ServerHello>);
    /// The broker answers a request.
    fn take(&mut self, id: RequestId, response: Response);
}

/// The stuck messages of a muted broker.
#[derive(Debug)]
pub(super) struct Stuck {
    since: Time,
    messages: Vec<(u64, ToClient)>,
}

impl Connection {
    fn is_of_program(&self) -> bool {
        matches!(self.end, End::Program(_)) && !self.forgotten
    }
}

impl World {
    /// Sends a request of a program.
    pub(in crate::sim) fn program_sends(&mut self, connection: u64, frame: Frame) {
        let bytes: Bytes = flatten(frame);
        self.trace.update(&bytes);
        self.send_to_broker(connection, ToBroker::Frame(bytes));
    }

    /// Delivers a message to a program.
    pub(super) fn arrive_at_program(&mut self, connection: u64, what: ToClient) -> Result<(), Violation> {
        let Some(open) = self.connections.open.get_mut(&connection) else { return Ok(()) };
        if matches!(what, ToClient::Closed) {
            self.connections.open.remove(&connection);
            return Ok(());
        }
        if let Some(stuck) = self.connections.stuck.get_mut(&open.broker) {
            stuck.messages.push((connection, what));
            return Ok(());
        }
        let End::Program(port) = &mut open.end else { return Ok(()) };
        match what {
            ToClient::Hello(hello) => port.greet(hello),
            ToClient::Frame(bytes) => {
                self.trace.update(&bytes);
                let (id, response) = decode(bytes)?.response().map_err(|error| unreadable(&error))?;
                port.take(id, response);
            }
            ToClient::Closed => {}
        }
        Ok(())
    }

    /// Notes that a program has taken a delivery, and has room for another one.
    pub(in crate::sim) fn program_took(&mut self, connection: u64, id: RequestId) {
        self.taken(connection, id);
    }

    /// Ends a connection of a program. The broker learns of it when the message arrives.
    pub(in crate::sim) fn program_closes(&mut self, connection: u64) {
        let is_open = self.connections.open.get(&connection).is_some_and(Connection::is_of_program);
        if is_open {
            self.forget_connection(connection);
        }
    }

    /// Breaks all connections of programs, which notice it at once.
    pub(in crate::sim) fn break_connections_of_programs(&mut self) {
        let of_programs = self.connections.open.iter().filter(|(_, open)| open.is_of_program());
        let broken: Vec<u64> = of_programs.map(|(id, _)| *id).collect();
        for connection in broken {
            self.connections.open.remove(&connection);
        }
    }

    /// Mutes a broker: everything that it sends to programs gets stuck.
    pub(in crate::sim) fn mute(&mut self, broker: u64) {
        let since = self.now;
        self.connections.stuck.entry(broker).or_insert(Stuck { since, messages: Vec::new() });
    }

    /// Unmutes a broker. Its stuck messages go on their way, unless the connection was given up.
    pub(in crate::sim) fn unmute(&mut self, broker: u64) {
        let Some(Stuck { since, messages }) = self.connections.stuck.remove(&broker) else { return };
        if self.now.since(since) > PATIENCE_US {
            return self.break_connections_of_broker(broker);
        }
        for (connection, what) in messages {
            self.send_to_client(connection, what);
        }
    }

    /// Drops the stuck messages of a broker.
    pub(super) fn forget_stuck(&mut self, broker: u64) {
        if let Some(stuck) = self.connections.stuck.get_mut(&broker) {
            stuck.messages.clear();
        }
    }

    /// Whether any broker is muted.
    pub(in crate::sim) fn is_muted(&self) -> bool {
        !self.connections.stuck.is_empty()
    }
}
