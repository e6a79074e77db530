//! The parts of the core that the leader borrows for one event-loop iteration.

use sequor_protocol::{BrokerCounters, Member, limits::ENTRY_BYTES_MAX};

use super::{CheckpointSize, pending_responses::PendingResponses, request_queue::RequestQueue};
use crate::core::{
    CoreSettings, HaltReason, OperationStartCallback,
    applied_state::{
        indexed_state_machine::{AppliedState, AppliedView},
        log_pins::LogPins,
        outgoing_snapshots::OutgoingSnapshots,
        retention::RetentionScheduler,
        topic_trimmer::TopicTrimmer,
    },
    client_principals::ClientRegistry,
    panic_counts::{CaughtPanics, InjectedPanics},
    reads::ReadService,
    replica::Replica,
    response_queue::ResponseQueue,
    state_comparison::StateComparison,
    time::MonotonicTime,
    work_budget::WorkBudget,
};

/// The state that the leader uses but does not own, because followers need it too or because it outlives a term.
/// The applied state is read-only: the leader can change it only by proposing an entry.
pub(in crate::core) struct LeaderContext<'a> {
    pub now: MonotonicTime,
    pub operation_start_callback: Option<&'a dyn OperationStartCallback>,
    pub settings: &'a CoreSettings,
    pub state: &'a AppliedState,
    pub state_comparison: &'a StateComparison,
    pub clients: &'a ClientRegistry,
    pub log_pins: &'a LogPins,
    pub checkpoint_size: Option<&'a CheckpointSize>,
    pub outgoing_snapshots: &'a OutgoingSnapshots,
    pub pending_addresses: &'a [Member],
    pub work_budget: &'a WorkBudget,
    pub injected_panics: &'a InjectedPanics,
    pub replica: &'a mut Replica,
    pub request_queue: &'a mut RequestQueue,
    pub pending_responses: &'a mut PendingResponses,
    pub responses: &'a mut ResponseQueue,
    pub read_service: &'a mut ReadService,
    pub retention: &'a mut RetentionScheduler,
    pub topic_trimmer: &'a mut TopicTrimmer,
    pub counters: &'a mut BrokerCounters,
    pub panics: &'a mut CaughtPanics,
    pub halt: &'a mut Option<HaltReason>,
}

impl LeaderContext<'_> {
    pub(super) fn applied_view(&self) -> AppliedView<'_> {
        AppliedView { state: self.state, replica: self.replica, budget: self.work_budget }
    }

    /// Returns the current log time in milliseconds.
    pub(super) fn log_time_ms(&self) -> u64 {
        self.replica.log_time_ms(self.now)
    }

    /// Returns the size in bytes up to which an entry accepts further operations. Any single operation fits with normal
    /// settings, but tests may use smaller segments.
    pub(super) fn entry_bytes_max(&self) -> usize {
        ENTRY_BYTES_MAX.min(self.replica.log().settings().entry_data_bytes_max())
    }

    /// Halts the broker. The first reason is kept.
    pub(super) fn halt(&mut self, reason: HaltReason) {
        self.halt.get_or_insert(reason);
    }
}
