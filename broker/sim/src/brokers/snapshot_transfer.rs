//! Simulates how a broker fetches a snapshot, as on a real machine (`io/storage/snapshot_fetch.rs`).
//!
//! Any fault can hit either broker between two chunks. The receiver then resumes the transfer with any member.

use std::{error::Error, io, sync::Arc};

use sequor_broker::core::{
    SnapshotReport,
    applied_state::snapshot::{Snapshot, SnapshotInstallStep, SnapshotReceiver, acknowledged_log_end},
};
use sequor_protocol::BrokerId;
use sequor_wal::{BrokerIdentity, Disk, Index, SyncError, read_gap_entries, snapshot_install};

use super::{
    cluster::machine_index,
    machine::{SimMachine, identity, initial_incarnation},
};
use crate::{
    checks::invariants::{InvariantViolation, violation_error},
    network::Endpoint,
    random::{chance_per_mille, pick, random_in_range},
    world::{SimEvent, SimWorld},
};

/// Size of a chunk of the log, in bytes.
const CHUNK_BYTES: usize = 16 << 10;
/// Time to transfer one chunk, in microseconds.
const CHUNK_US: (u64, u64) = (200, 5_000);
/// Probability of a crash at each chunk, per thousand.
const CRASHES_PER_MILLE: u64 = 30;
/// Time until a broker retries a transfer or a repair, in microseconds.
const RETRY_US: u64 = 200_000;

impl SimMachine {
    pub(super) fn identity(&self) -> BrokerIdentity {
        identity(self.id, Some(initial_incarnation(self.id)))
    }

    pub(super) fn shared_disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk().clone())
    }
}

impl SimWorld {
    /// Returns the other members that respond to a broker's requests for entries and checkpoints.
    pub(super) fn reachable_peers(&self, broker: u64) -> Vec<u64> {
        let is_cut = |from, to| self.network.is_cut(Endpoint::Broker(from), Endpoint::Broker(to));
        let is_reachable = |peer: u64| {
            self.machines[machine_index(peer)].is_running_unpaused()
                && !is_cut(broker, peer)
                && !is_cut(peer, broker)
        };
        self.broker_ids()
            .filter(|peer| *peer != broker && self.is_member(*peer) && is_reachable(*peer))
            .collect()
    }

    /// Restarts a broker after a backoff, so that it retries its transfer or repair. A removed broker gives up.
    pub(super) fn restart_after_backoff(&mut self, broker: u64) {
        if self.is_member(broker) {
            self.cancel_events(
                |event| matches!(event, SimEvent::Start { broker: other } if *other == broker),
            );
            self.schedule_after(RETRY_US, SimEvent::Start { broker });
        }
    }

    /// Continues the transfer of a broker that has restarted without a log.
    pub(super) fn resume_snapshot_transfer(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        let peers = self.reachable_peers(broker);
        if peers.is_empty() {
            self.restart_after_backoff(broker);
            return Ok(());
        }

        let source = *pick(&mut self.random, &peers);
        let machine = self.machine(broker);
        let step = SnapshotReceiver::resume(
            &machine.shared_disk(),
            &machine.identity(),
            machine.config.wal_settings(),
        );
        let step = match step {
            Ok(SnapshotInstallStep::Unusable(_)) => self.install_snapshot(broker, source),
            step => {
                self.coverage.record("resumed a snapshot transfer");
                step
            }
        };
        self.continue_snapshot_transfer(broker, source, step)
    }

    /// Receives the checkpoint or the next chunk of the log. If the source does not respond, the broker restarts.
    pub(crate) fn receive_snapshot_chunk(
        &mut self,
        broker: u64,
        source: u64,
        boot: u64,
    ) -> Result<(), InvariantViolation> {
        let machine = self.machine(broker);
        if machine.core.is_some() || machine.boot_count != boot || machine.is_halted {
            return Ok(());
        }

        let receiver = machine.snapshot_receiver.take();
        let peers = self.reachable_peers(broker);
        if !peers.contains(&source) {
            self.coverage.record("source unreachable during a snapshot transfer");
            return self.start_broker(broker);
        }

        if chance_per_mille(&mut self.random, CRASHES_PER_MILLE) {
            self.coverage.record("crashed during a snapshot transfer");
            self.machine(broker).disk().simulate_power_failure(boot);
            return self.start_broker(broker);
        }
        let Some(receiver) = receiver else {
            let step = self.install_snapshot(broker, source);
            return self.continue_snapshot_transfer(broker, source, step);
        };

        let gap = receiver.missing_entries();
        let next_index = gap.prev_entry.index + 1;
        let report = SnapshotReport {
            source_broker: Some(BrokerId(source)),
            next_index,
            progress: receiver.progress(),
        };
        for peer in peers {
            let now = self.local_time(peer);
            self.core(peer).expect("the peer is awake").handle_snapshot_report(now, BrokerId(broker), report);
        }

        let step = match read_gap_entries(self.machine(source).disk(), gap, CHUNK_BYTES) {
            Ok(entries) if !entries.is_empty() => receiver.append(entries),
            _ => self.install_snapshot(broker, source),
        };
        self.continue_snapshot_transfer(broker, source, step)
    }

    /// Requests the newest snapshot of `source`. `missing` is an entry that no peer has supplied, or 0.
    pub(super) fn request_snapshot(
        &mut self,
        broker: u64,
        source: u64,
        missing: Index,
    ) -> Result<Option<Snapshot>, SyncError> {
        let machine = self.machine(broker);
        let end = acknowledged_log_end(machine.disk(), &machine.identity())?;
        let now = self.local_time(source);
        self.core(source).expect("the source is awake").handle_snapshot_request(now, BrokerId(broker), end);
        let snapshot =
            Snapshot::load_newest_without_entry(self.machine(source).disk(), missing).ok().flatten();
        if let Some(snapshot) = &snapshot {
            let lost = snapshot.find_lost_commit(self.machine(broker).disk())?;
            assert_eq!(lost, None, "a snapshot would quarantine broker {broker}");
        }
        Ok(snapshot)
    }

    fn install_snapshot(&mut self, broker: u64, source: u64) -> Result<SnapshotInstallStep, SyncError> {
        let Some(snapshot) = self.request_snapshot(broker, source, 0)? else {
            return Ok(SnapshotInstallStep::Unusable("the source has no checkpoint".into()));
        };
        let machine = self.machine(broker);
        snapshot.install(&machine.shared_disk(), &machine.identity(), machine.config.wal_settings())
    }

    /// Schedules the next chunk, or starts the broker after the last one.
    pub(super) fn continue_snapshot_transfer(
        &mut self,
        broker: u64,
        source: u64,
        step: Result<SnapshotInstallStep, SyncError>,
    ) -> Result<(), InvariantViolation> {
        let machine = self.machine(broker);
        // A new start number cancels the chunks of an earlier attempt.
        machine.boot_count += 1;

        let boot = machine.boot_count;
        match step {
            Ok(SnapshotInstallStep::Receive(receiver)) => {
                machine.snapshot_receiver = Some(receiver);
                let micros = random_in_range(&mut self.random, CHUNK_US);
                self.schedule_after(micros, SimEvent::SnapshotChunk { broker, source, boot });
            }
            Ok(SnapshotInstallStep::Done) => {
                let is_received = snapshot_install::is_install_pending(machine.disk()).unwrap_or(false);
                self.start_broker(broker)?;
                if is_received {
                    self.coverage.record("received a snapshot");
                    let staging = self.core(broker).map(|core| core.state().staging());
                    if staging.is_some_and(|it| it.open_transactions().any(|open| open.record_count > 0)) {
                        self.coverage.record("received a snapshot with staged batches");
                    }
                }
            }
            Err(error) if !is_disk_full(&error) => return self.crash_on_disk_error(broker),
            Ok(_) | Err(_) => self.restart_after_backoff(broker),
        }
        Ok(())
    }

    /// Checks that a broker that starts from a snapshot has regained every entry that it may have helped to commit.
    pub(super) fn check_no_loss_after_snapshot(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        let machine = self.machine(broker);
        let last = machine.core.as_ref().map(|core| core.log().last_entry_id());
        match machine.log_end_before_snapshot.take().zip(last) {
            Some((old, new)) if new.index < old.index && new.term <= old.term => violation_error(format!(
                "broker {broker} had synced {old:?}, but starts from a snapshot up to {new:?}"
            )),
            _ => Ok(()),
        }
    }
}

/// Returns whether a full disk has caused this error.
pub(super) fn is_disk_full(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    causes.any(|cause| {
        cause.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == io::ErrorKind::StorageFull)
    })
}
