//! Distinguishes a slow leader from a dead one, without resending any request.
//!
//! A broker responds to every request unless the connection ends. A late response therefore means that the request is
//! queued on a slow link, that the broker is busy, or that the broker is dead. A second copy on the same connection
//! helps in none of these cases. The client sends a *probe* instead: a `GetStatus` request, which overtakes queued
//! batches on the control stream, and to which a broker responds immediately.
//!
//! | requests wait for the target, which has sent nothing for | the client |
//! |---|---|
//! | half of the response timeout | probes the target |
//! | the whole response timeout | switches to another broker, and returns if the probe's response comes from a leader |
//!
//! A request that may still get a response from one broker is sent to another only if that one is confirmed as the
//! leader (`request_attempts.rs`). So the client also probes an unconfirmed target while such requests wait.

use super::{
    IoAction, MonotonicInstant,
    client_core::ClientCore,
    in_flight_requests::{RequestOwner, SentRequest},
    ready_queues::RequestLane,
    routing::Route,
};
use crate::protocol::{BrokerId, GetStatusRequest, RaftRole, Response};

/// Runs while requests wait for the target. Any message from the target stops it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponseTimer {
    route: Route,
    /// Whether the first half of the response timeout has elapsed.
    is_probing: bool,
    /// The end of the current half.
    expires_at: MonotonicInstant,
}

impl ClientCore {
    /// Starts the response timer if requests wait for the target, and sends a probe if one is needed.
    pub(super) fn send_probe_if_needed(&mut self, now: MonotonicInstant, route: Route) {
        let broker = route.broker;
        self.response_timer.take_if(|timer| timer.route.routing_generation != route.routing_generation);
        let needs_confirmation =
            !route.is_broker_confirmed && self.in_flight.awaits_leader_response(|at| at != broker);
        if self.response_timer.is_none()
            && (needs_confirmation || self.in_flight.awaits_leader_response(|at| at == broker))
        {
            self.start_response_timer(now, route, false);
        }

        let needs_probe = needs_confirmation || self.response_timer.is_some_and(|timer| timer.is_probing);
        if needs_probe && !self.in_flight.is_lane_full(broker, RequestLane::Probes) {
            let id = self.register_attempt(now, route, RequestLane::Probes, RequestOwner::Probe);
            let context = self.request_metadata(now, MonotonicInstant::NEVER);
            let request = GetStatusRequest.into();
            self.pending_io_actions.push_back(IoAction::Request { broker, id, context, request });
        }
    }

    fn start_response_timer(&mut self, now: MonotonicInstant, route: Route, is_probing: bool) {
        let expires_at = now.after(self.response_timeout(route.broker) / 2);
        self.response_timer = Some(ResponseTimer { route, is_probing, expires_at });
    }

    /// Stops the response timer if it waits for this broker.
    pub(super) fn stop_response_timer(&mut self, broker: BrokerId) {
        self.response_timer.take_if(|timer| timer.route.broker == broker);
    }

    /// Handles the end of either half of the response timeout.
    pub(super) fn expire_response_timer(&mut self, now: MonotonicInstant) {
        match self.response_timer.take_if(|timer| timer.expires_at <= now) {
            Some(ResponseTimer { route, is_probing: false, .. }) => {
                self.start_response_timer(now, route, true);
            }
            Some(ResponseTimer { route, .. }) => {
                self.router.on_response_timeout(now, route.routing_generation);
            }
            None => {}
        }
    }

    /// Returns when the response timer expires.
    pub(super) fn response_timer_expiry(&self) -> MonotonicInstant {
        self.response_timer.map_or(MonotonicInstant::NEVER, |timer| timer.expires_at)
    }

    /// Updates the router from the response to a probe.
    pub(super) fn on_probe_response(
        &mut self,
        now: MonotonicInstant,
        probe: SentRequest,
        response: &Response,
    ) {
        match response {
            Response::GetStatus(report) => {
                let status = &report.status;
                if status.role != RaftRole::Leader
                    || !self.router.confirm_leader_from_probe(now, probe.broker, status.term)
                {
                    self.router.redirect(now, probe.routing_generation, status.leader);
                }
            }
            // A rejection, such as for a quota, shows only that the broker is alive. The router's backoff delays the
            // next probe for an unconfirmed target.
            _ if self.router.has_confirmed_leader() => {}
            _ => self.router.redirect(now, probe.routing_generation, None),
        }
    }
}
