//! The event loop of the simulated clients: schedules their actions, and delivers their messages.

use rand_chacha::rand_core::Rng;
use sequor_broker::core::time::MonotonicTime;
use sequor_client::core::IoAction;
use sequor_protocol::{BrokerId, RequestId, Response, ServerHello};

use super::{NEVER, SimClient};
use crate::{
    checks::invariants::InvariantViolation,
    consistency_check,
    network::connection::{ClientEnd, MessageToBroker, encode},
    world::{SimEvent, SimWorld},
};

impl SimWorld {
    /// Runs a client until it is idle.
    pub(crate) fn run_client_until_idle(&mut self, number: usize) -> Result<(), InvariantViolation> {
        let now = self.now;
        let client = &mut self.clients[number];
        if client.is_frozen(now) {
            let until = client.frozen_until;
            self.schedule_at(until, SimEvent::Wake { client: number });
            return Ok(());
        }

        client.wake_at = client.wake_at.filter(|at| *at > now);
        client.core.handle_timeout(client.local_time(now));
        let mut next = client.run_due_actions(now, &mut self.recorder)?;
        loop {
            let client = &mut self.clients[number];
            if let Some(event) = client.core.poll_event() {
                self.coverage.record_client_event(&event);
                client.handle_event(now, event, &mut self.recorder)?;
                next = next.min(client.run_due_actions(now, &mut self.recorder)?);
            } else if let Some(transmit) = client.core.poll_transmit() {
                self.execute_client_io(number, transmit);
            } else {
                break;
            }
        }

        let client = &mut self.clients[number];
        let next = next.min(client.next_timeout(now)).max(now + 1);
        if next != NEVER && client.wake_at.is_none_or(|at| next < at) {
            client.wake_at = Some(next);
            self.schedule_at(next, SimEvent::Wake { client: number });
        }
        Ok(())
    }

    fn execute_client_io(&mut self, number: usize, transmit: IoAction) {
        let generation = self.clients[number].generation;
        match transmit {
            IoAction::Connect { broker, .. } => {
                let connection = self.connect(ClientEnd::Client { number, generation }, broker.0);
                let before = self.clients[number].connection_id_by_broker.insert(broker, connection);
                before.into_iter().for_each(|before| self.close_connection(before));
            }
            IoAction::Disconnect { broker } => {
                let connection = self.clients[number].connection_id_by_broker.remove(&broker);
                connection.into_iter().for_each(|connection| self.close_connection(connection));
            }
            IoAction::Request { broker, id, context, request } => {
                if let Some(&connection) = self.clients[number].connection_id_by_broker.get(&broker) {
                    self.send_to_broker(connection, MessageToBroker::Frame(encode(id, &context, &request)));
                }
            }
            IoAction::Subscribe { broker, id, context, request } => {
                if let Some(&connection) = self.clients[number].connection_id_by_broker.get(&broker) {
                    self.send_to_broker(connection, MessageToBroker::Frame(encode(id, &context, &request)));
                }
            }
            IoAction::Unsubscribe { broker, id } => {
                if let Some(&connection) = self.clients[number].connection_id_by_broker.get(&broker) {
                    self.send_to_broker(connection, MessageToBroker::Unsubscribe(id));
                }
            }
        }
    }

    /// Returns the time until which a client is frozen, or `None` if it is not frozen.
    pub(crate) fn client_frozen_until(&self, number: usize) -> Option<MonotonicTime> {
        Some(&self.clients[number])
            .filter(|client| client.is_frozen(self.now))
            .map(|client| client.frozen_until)
    }

    /// Returns the client that should get a message, or `None` if it has restarted since the message was sent.
    fn client_if_same_generation(&mut self, number: usize, generation: u64) -> Option<&mut SimClient> {
        Some(&mut self.clients[number]).filter(|client| client.generation == generation)
    }

    pub(crate) fn handle_client_connected(&mut self, number: usize, generation: u64, hello: &ServerHello) {
        let now = self.now;
        if let Some(client) = self.client_if_same_generation(number, generation) {
            client.core.handle_connected(client.local_time(now), hello.broker, hello);
        }
    }

    pub(crate) fn handle_client_response(
        &mut self,
        number: usize,
        generation: u64,
        broker: u64,
        id: RequestId,
        response: Response,
    ) {
        let now = self.now;
        if let Some(client) = self.client_if_same_generation(number, generation) {
            client.core.handle_response(client.local_time(now), BrokerId(broker), id, response);
        }
    }

    pub(crate) fn handle_client_disconnected(&mut self, number: usize, generation: u64, broker: u64) {
        let now = self.now;
        if let Some(client) = self.client_if_same_generation(number, generation) {
            client.connection_id_by_broker.remove(&BrokerId(broker));
            client.core.handle_disconnected(client.local_time(now), BrokerId(broker));
        }
    }

    /// Starts a client, which subscribes to the log.
    pub(crate) fn start_client(&mut self, number: usize) -> Result<(), InvariantViolation> {
        let reader = self.clients[number].reader_id;
        self.schedule_at(self.now, SimEvent::Wake { client: number });
        self.recorder.record(&consistency_check::HistoryEvent::Subscribed { reader, from: 0 })
    }

    /// Restarts a client, which loses its state.
    pub(crate) fn restart_client(&mut self, number: usize) -> Result<(), InvariantViolation> {
        self.close_client_connections(number);
        let now = self.now;
        self.clients[number].restart(now, &mut self.recorder)?;
        self.schedule_at(now, SimEvent::Wake { client: number });
        Ok(())
    }

    /// Makes the client retire its producer.
    pub(crate) fn retire_producer(&mut self, number: usize) {
        let now = self.now;
        if !self.clients[number].is_frozen(now) {
            self.clients[number].retire_producer(now);
            self.schedule_at(now, SimEvent::Wake { client: number });
        }
    }

    /// Freezes the client. No other client takes over its producer.
    pub(crate) fn pause_client(&mut self, number: usize, for_us: u64) {
        let now = self.now;
        self.clients[number].freeze(now, now + for_us);
    }

    /// Makes the client's clocks jump.
    pub(crate) fn jump_client_clock(&mut self, number: usize, by_us: u64) {
        self.clients[number].clock.jump(&mut self.random, by_us);
        self.schedule_at(self.now, SimEvent::Wake { client: number });
    }

    /// Freezes the client, and starts a successor that takes over its producer.
    pub(crate) fn make_zombie_producer(
        &mut self,
        number: usize,
        for_us: u64,
    ) -> Result<(), InvariantViolation> {
        let now = self.now;
        if !self.clients[number].try_freeze_for_takeover(now, now + for_us) {
            return Ok(());
        }
        let reader = self.clients.len() as u64 + 1;
        let successor =
            SimClient::take_over_producer_of(&self.clients[number], reader, self.random.next_u64());
        self.clients.push(successor);
        self.start_client(self.clients.len() - 1)
    }
}
