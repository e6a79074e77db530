//! The connections of external clients: user programs that run against the simulated cluster.
//!
//! External connections work like those of the simulator's own clients, except that every message is delivered to the
//! program's [`ResponseSink`]. A broker can also be *muted*: its messages to external clients are then held back, as if
//! all packets were lost and retransmitted.

use std::fmt::Debug;

use bytes::Bytes;
use sequor_broker::core::time::MonotonicTime;
use sequor_protocol::{RequestId, Response, ServerHello, frame::Frame};

use super::{
    ClientEnd, Connection, MessageToBroker, MessageToClient, decode_frame, frame_to_bytes,
    unreadable_frame_violation,
};
use crate::{checks::invariants::InvariantViolation, world::SimWorld};

/// Idle timeout of a real connection, in microseconds. The connection then closes, and its undelivered messages are
/// lost.
const IDLE_TIMEOUT_US: u64 = 5_000_000;

/// Receives the responses for an external client. It is dropped when the connection closes.
pub(crate) trait ResponseSink: Debug + Send {
    /// Called when the broker has accepted the connection.
    fn on_hello(&mut self, hello: Box<ServerHello>);
    /// Called for each response of the broker.
    fn on_response(&mut self, id: RequestId, response: Response);
}

/// The undelivered messages of a muted broker.
#[derive(Debug)]
pub(super) struct HeldMessages {
    held_since: MonotonicTime,
    messages: Vec<(u64, MessageToClient)>,
}

impl Connection {
    fn is_external(&self) -> bool {
        matches!(self.client_end, ClientEnd::Program(_)) && !self.closed_by_client
    }
}

impl SimWorld {
    /// Sends a request of an external client.
    pub(crate) fn send_external_request(&mut self, connection: u64, frame: Frame) {
        let bytes: Bytes = frame_to_bytes(frame);
        self.trace_hasher.update(&bytes);
        self.send_to_broker(connection, MessageToBroker::Frame(bytes));
    }

    /// Delivers a message to an external client.
    pub(super) fn deliver_to_external_client(
        &mut self,
        connection: u64,
        message: MessageToClient,
    ) -> Result<(), InvariantViolation> {
        let Some(open) = self.connections.open_by_id.get_mut(&connection) else { return Ok(()) };
        if matches!(message, MessageToClient::Closed) {
            self.connections.open_by_id.remove(&connection);
            return Ok(());
        }
        if let Some(held) = self.connections.held_messages_by_broker.get_mut(&open.broker) {
            held.messages.push((connection, message));
            return Ok(());
        }
        let ClientEnd::Program(sink) = &mut open.client_end else { return Ok(()) };

        match message {
            MessageToClient::Hello(hello) => sink.on_hello(hello),
            MessageToClient::Frame(bytes) => {
                self.trace_hasher.update(&bytes);
                let (id, response) = decode_frame(bytes)?
                    .into_response()
                    .map_err(|error| unreadable_frame_violation(&error))?;
                sink.on_response(id, response);
            }
            MessageToClient::Closed => {}
        }
        Ok(())
    }

    /// Records that an external client has consumed a delivery, and has capacity for another.
    pub(crate) fn ack_external_delivery(&mut self, connection: u64, id: RequestId) {
        self.acknowledge_delivery(connection, id);
    }

    /// Closes a connection of an external client. The broker is notified after the network delay.
    pub(crate) fn close_external_connection(&mut self, connection: u64) {
        let is_open = self.connections.open_by_id.get(&connection).is_some_and(Connection::is_external);
        if is_open {
            self.close_connection(connection);
        }
    }

    /// Breaks all connections of external clients, which notice it immediately.
    pub(crate) fn break_external_connections(&mut self) {
        let of_programs = self.connections.open_by_id.iter().filter(|(_, open)| open.is_external());
        let broken: Vec<u64> = of_programs.map(|(id, _)| *id).collect();
        for connection in broken {
            self.connections.open_by_id.remove(&connection);
        }
    }

    /// Mutes a broker: holds back all of its messages to external clients.
    pub(crate) fn hold_client_responses(&mut self, broker: u64) {
        let since = self.now;
        self.connections
            .held_messages_by_broker
            .entry(broker)
            .or_insert(HeldMessages { held_since: since, messages: Vec::new() });
    }

    /// Unmutes a broker. Sends its held messages, unless the connections have timed out.
    pub(crate) fn release_client_responses(&mut self, broker: u64) {
        let Some(HeldMessages { held_since: since, messages }) =
            self.connections.held_messages_by_broker.remove(&broker)
        else {
            return;
        };
        if self.now.micros_since(since) > IDLE_TIMEOUT_US {
            return self.break_connections_of_broker(broker);
        }

        for (connection, message) in messages {
            self.send_to_client(connection, message);
        }
    }

    /// Drops the held messages of a muted broker.
    pub(super) fn drop_held_messages(&mut self, broker: u64) {
        if let Some(held) = self.connections.held_messages_by_broker.get_mut(&broker) {
            held.messages.clear();
        }
    }

    /// Returns whether any broker is muted.
    pub(crate) fn are_client_responses_held(&self) -> bool {
        !self.connections.held_messages_by_broker.is_empty()
    }
}
