//! A simulated machine with a lease holder that claims jobs, runs their commands, and records the outcomes. When the
//! lease holder exits, a new one starts.

use std::{collections::BTreeMap, time::Duration};

use rand_chacha::ChaCha8Rng;

use super::{CheckResult, cluster::ClusterModel, process_tree::ProcessTree};
use crate::{
    TimeSinceBoot,
    supervisor::{
        CommandOutcome, ConcurrencySlotId, Supervisor, SupervisorAction, SupervisorConfig, SupervisorEvent,
        SupervisorWarning,
    },
};

/// The timeout of a command.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct SimLeaseHolder {
    pub(super) supervisor: Supervisor,
    pub(super) lease_id: u64,
    renew_at: TimeSinceBoot,
    next_tick: Option<TimeSinceBoot>,
    /// The job in each slot, and whether its command has ended.
    pub(super) jobs_by_slot: BTreeMap<ConcurrencySlotId, (usize, bool)>,
    has_warned_slots_full: bool,
}

#[derive(Default)]
pub(super) struct SimMachine {
    pub(super) holder: Option<SimLeaseHolder>,
    pub(super) process_trees: Vec<ProcessTree>,
    /// Until this time the holder is frozen, while its watchdogs and commands keep running.
    pub(super) holder_frozen_until: TimeSinceBoot,
    /// Until this time the whole machine is suspended.
    pub(super) suspended_until: TimeSinceBoot,
    pub(super) partitioned_until: TimeSinceBoot,
    /// Until this time the holder's log output is not drained, so in the worst case logging blocks.
    pub(super) logging_blocked_until: TimeSinceBoot,
    /// Whether the holder's ACL rule was removed. It can still renew and release its lease.
    pub(super) is_access_revoked: bool,
}

/// Returns the time until which a lease that is renewed at `now` is guaranteed valid, as the client library computes
/// it.
fn lease_valid_until(now: TimeSinceBoot, ttl: Duration) -> TimeSinceBoot {
    now + ttl - ttl / 50
}

impl SimMachine {
    /// Returns whether the holder is running and can reach the cluster.
    pub(super) fn is_connected(&self, now: TimeSinceBoot, cluster: &ClusterModel) -> bool {
        now >= self
            .holder_frozen_until
            .max(self.suspended_until)
            .max(self.partitioned_until)
            .max(cluster.down_until)
    }

    /// Returns whether the machine could start a job now.
    pub(super) fn can_start_job(
        &self,
        now: TimeSinceBoot,
        cluster: &ClusterModel,
        config: SupervisorConfig,
    ) -> bool {
        let has_capacity = |it: &SimLeaseHolder| {
            it.supervisor.stop_reason().is_none() && it.jobs_by_slot.len() < config.max_concurrent_commands
        };
        self.is_connected(now, cluster)
            && !self.is_access_revoked
            && self.holder.as_ref().is_none_or(has_capacity)
    }

    /// Passes an event to the holder's supervisor.
    pub(super) fn handle(&mut self, now: TimeSinceBoot, event: SupervisorEvent) {
        if let Some(holder) = &mut self.holder {
            holder.supervisor.handle(now, event);
            holder.next_tick = Some(now);
        }
    }

    pub(super) fn terminate_lease_holder(&mut self) {
        self.holder = None;
        self.process_trees.iter_mut().for_each(ProcessTree::orphan_watchdog);
    }

    pub(super) fn step(
        &mut self,
        now: TimeSinceBoot,
        cluster: &mut ClusterModel,
        config: SupervisorConfig,
        random: &mut ChaCha8Rng,
    ) -> CheckResult {
        if now < self.suspended_until {
            return Ok(());
        }

        if now >= self.holder_frozen_until {
            if self.is_connected(now, cluster) {
                self.sync_with_cluster(now, cluster, config);
            }
            self.reap_watchdogs(now);
            self.drive_supervisor(now, cluster, config)?;
        }

        self.process_trees.iter_mut().try_for_each(|tree| tree.step(now, random))?;
        self.process_trees.retain(|tree| !tree.is_reaped || tree.is_running() || tree.has_watchdog());
        Ok(())
    }

    /// Acquires or renews the lease, and records outcomes.
    fn sync_with_cluster(
        &mut self,
        now: TimeSinceBoot,
        cluster: &mut ClusterModel,
        config: SupervisorConfig,
    ) {
        let ttl = cluster.lease_ttl;
        let Some(holder) = &mut self.holder else {
            self.holder = (!self.is_access_revoked).then(|| SimLeaseHolder {
                supervisor: Supervisor::new(config, ttl, lease_valid_until(now, ttl)),
                lease_id: cluster.grant_lease(),
                renew_at: now + ttl / 3,
                next_tick: Some(now),
                jobs_by_slot: BTreeMap::new(),
                has_warned_slots_full: false,
            });
            return;
        };

        let mut events = Vec::new();
        if now >= holder.renew_at {
            holder.renew_at = now + ttl / 3;
            events.push(if cluster.renew(holder.lease_id) {
                SupervisorEvent::Renewed(lease_valid_until(now, ttl))
            } else {
                SupervisorEvent::Lost
            });
        }

        if self.is_access_revoked {
            events.push(SupervisorEvent::Rejected);
        } else {
            for (slot, (job, _)) in holder.jobs_by_slot.extract_if(.., |_, (_, has_ended)| *has_ended) {
                cluster.unlock_job(job, holder.lease_id);
                events.push(SupervisorEvent::Release(slot));
            }
        }
        events.into_iter().for_each(|event| self.handle(now, event));
    }

    /// Notifies the supervisor of watchdogs that have exited.
    fn reap_watchdogs(&mut self, now: TimeSinceBoot) {
        let mut events = Vec::new();
        for tree in self.process_trees.iter_mut().filter(|tree| !tree.has_watchdog() && !tree.is_reaped) {
            if tree.exit_message.is_none() {
                tree.kill_orphans();
            }
            tree.is_reaped = true;
            events.push(SupervisorEvent::WatchdogExited(tree.slot, tree.exit_message));
        }
        events.into_iter().for_each(|event| self.handle(now, event));
    }

    /// Claims a free job, if any, and executes the supervisor's actions.
    fn drive_supervisor(
        &mut self,
        now: TimeSinceBoot,
        cluster: &mut ClusterModel,
        config: SupervisorConfig,
    ) -> CheckResult {
        let may_claim = self.is_connected(now, cluster) && !self.is_access_revoked;
        let Some(holder) = &mut self.holder else { return Ok(()) };
        let mut is_before_next_tick = holder.next_tick.is_none_or(|at| now < at);
        let mut is_full = false;
        if let Some(job) = cluster.next_unlocked_job(holder.lease_id).filter(|_| may_claim) {
            is_before_next_tick = false;
            match holder.supervisor.acquire_slot(now) {
                Some(slot) => {
                    cluster.lock_job(job, holder.lease_id);
                    holder.jobs_by_slot.insert(slot, (job, false));
                    let until = holder
                        .supervisor
                        .start_command(now, slot, Some(COMMAND_TIMEOUT))
                        .expect("the slot was just acquired");
                    self.process_trees.push(ProcessTree::new(
                        (holder.lease_id, slot, job),
                        cluster.lease_ttl,
                        until,
                    ));
                }
                None => {
                    is_full = holder.supervisor.stop_reason().is_none()
                        && holder.jobs_by_slot.len() >= config.max_concurrent_commands;
                }
            }
        }

        holder.supervisor.tick(now);
        holder.next_tick = holder.supervisor.next_tick();
        while let Some(action) = self.holder.as_mut().and_then(|holder| holder.supervisor.poll_action()) {
            if is_before_next_tick {
                return Err(format!("MISSED TICK: a supervisor emitted {action:?} at {now:?}"));
            }
            self.execute(action, now, cluster)?;
        }

        match &self.holder {
            Some(holder) if is_full && !holder.has_warned_slots_full => {
                Err(format!("MISSING WARNING at {now:?}"))
            }
            _ => Ok(()),
        }
    }

    fn execute(
        &mut self,
        action: SupervisorAction,
        now: TimeSinceBoot,
        cluster: &mut ClusterModel,
    ) -> CheckResult {
        let is_connected = self.is_connected(now, cluster);
        let is_watched = self.has_working_watchdogs(now);
        let holder = self.holder.as_mut().expect("the holder emitted the action");
        let lease = holder.lease_id;
        let is_at = |slot| move |tree: &&mut ProcessTree| (tree.lease_id, tree.slot) == (lease, slot);

        match action {
            SupervisorAction::Send(slot, message) => {
                self.process_trees.iter_mut().filter(is_at(slot)).for_each(|tree| tree.send(message));
            }
            SupervisorAction::Kill(slot) => {
                self.process_trees.iter_mut().filter(is_at(slot)).for_each(|tree| {
                    tree.kill_watchdog();
                    tree.kill_orphans();
                });
            }
            SupervisorAction::Ended(slot, ending) => {
                holder.jobs_by_slot.entry(slot).and_modify(|(_, has_ended)| *has_ended = true);
                if ending == CommandOutcome::Code(0)
                    && self.process_trees.iter_mut().filter(is_at(slot)).any(|tree| tree.is_exit_code_invalid)
                {
                    return Err(format!("FALSE SUCCESS at {now:?}"));
                }
                if ending == CommandOutcome::Lost && cluster.is_fault_free {
                    return Err(format!("FALSE ALARM at {now:?}"));
                }
            }
            SupervisorAction::Warn(warning) => {
                holder.has_warned_slots_full |= matches!(warning, SupervisorWarning::Full(_));
                if is_watched {
                    self.holder_frozen_until = self.holder_frozen_until.max(self.logging_blocked_until);
                }
            }
            SupervisorAction::ReleaseLease if is_connected => cluster.revoke(lease),
            SupervisorAction::ReleaseLease => {}
            SupervisorAction::Exit => {
                // The process exits shortly after it has released its lease.
                self.holder_frozen_until = now + Duration::from_millis(100);
                self.terminate_lease_holder();
            }
        }
        Ok(())
    }

    /// Returns whether the watchdogs would terminate all commands even without the lease holder.
    pub(super) fn has_working_watchdogs(&self, now: TimeSinceBoot) -> bool {
        self.process_trees.iter().all(|tree| tree.has_working_watchdog(now))
    }
}
