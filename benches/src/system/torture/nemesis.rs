//! The nemesis, which injects one random fault at a time.
//!
//! The nemesis heals each fault before it injects the next, and the cluster must then recover, which exposes liveness
//! bugs. A quarter of the rounds have no fault. Process faults are often combined with a degraded network.

use std::{
    collections::BTreeMap,
    process::Stdio,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;
use sequor_cli::local_cluster::{
    cluster::POLL_INTERVAL,
    network_emulator::{LinkConditions, LinkEnd},
};
use sequor_cli_common::exit_codes::{CliError, CliExitCode, wrap_action_error};
use sequor_client::protocol::BrokerId;
use tokio::{process::Command, time::sleep};

use super::{cluster::ChaosCluster, fault_kinds::Fault};

/// Range of the duration of a fault-free round, in milliseconds. The following ranges are the durations of faults.
const QUIET_MS: std::ops::Range<u64> = 100..1_500;
const DOWNTIME_MS: std::ops::Range<u64> = 0..400;
const PAUSE_MS: std::ops::Range<u64> = 50..3_000;
const NETWORK_MS: std::ops::Range<u64> = 300..3_000;
const FULL_MS: std::ops::Range<u64> = 0..3_000;
/// How long the disk-full fault waits without any acknowledgement before it gives up. A broker notices a full disk only
/// once it has filled its segment, which takes long on a slow machine.
const FULL_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of records that the writers may write between two checks for a full disk.
const FULL_GRANT: u64 = 1_000;
/// Timeout for a broker to exit after fsync failures are injected. It includes the wait for the broker's next fsync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);
/// The text that the broker must log after a failed fsync.
const SYNC_ERROR_TEXT: &str = "Input/output error";

/// Injects faults, and keeps statistics about them.
#[derive(Debug, Default)]
pub(super) struct Nemesis {
    pub(super) injection_counts: BTreeMap<Fault, u64>,
    /// The longest time from healing a fault until all brokers had recovered.
    pub(super) slowest_recovery: Duration,
}

impl Nemesis {
    /// Injects one fault, heals it, and waits for the cluster to recover.
    ///
    /// # Errors
    /// Fails if the cluster does not recover, or if a broker does not react to the fault as it must.
    pub(super) async fn inject_and_heal(
        &mut self,
        chaos: &mut ChaosCluster,
        fault: Fault,
        bad_network: bool,
    ) -> Result<(), CliError> {
        if bad_network {
            let bad = random_degraded_conditions(chaos);
            chaos.proxy.set_all_link_conditions(bad);
            chaos.record_fault(format!("the network is degraded: {bad:?}"));
        }

        match fault {
            Fault::Leader => {
                let leader = chaos.wait_for_leader().await?;
                kill_and_restart(chaos, &[leader]).await?;
            }
            Fault::Broker => {
                let broker = chaos.random_broker();
                kill_and_restart(chaos, &[broker]).await?;
            }
            Fault::Cluster => {
                let all = chaos.shuffled_brokers();
                kill_and_restart(chaos, &all).await?;
            }
            Fault::Pause => pause_broker(chaos).await?,
            Fault::Restart => {
                let broker = chaos.random_broker();
                chaos.record_fault(format!("SIGTERM to broker {broker}"));
                chaos.stop_broker(broker).await?;
                chaos.cluster.start_broker(broker)?;
            }
            Fault::Partition => partition_network(chaos).await?,
            Fault::OneWay => cut_links_one_way(chaos).await?,
            Fault::Network => {
                let bad = random_degraded_conditions(chaos);
                let time = chaos.random_duration(NETWORK_MS);
                chaos.proxy.set_all_link_conditions(bad);
                chaos.record_fault(format!("the network is degraded for {time:?}: {bad:?}"));
                sleep(time).await;
            }
            Fault::Full => {
                if !fill_disks(chaos).await? {
                    chaos.record_fault("too little was written for a broker to notice the full disk");
                    return chaos.heal_and_await_recovery().await;
                }
            }
            Fault::Sync => fail_fsync(chaos).await?,
        }

        *self.injection_counts.entry(fault).or_default() += 1;
        chaos.record_fault(format!("{fault} is over"));
        let healed = Instant::now();
        chaos.heal_and_await_recovery().await?;
        self.slowest_recovery = self.slowest_recovery.max(healed.elapsed());
        Ok(())
    }

    /// Runs a round without any fault.
    pub(super) async fn run_fault_free_round(&self, chaos: &mut ChaosCluster) -> Result<(), CliError> {
        let time = chaos.random_duration(QUIET_MS);
        sleep(time).await;
        // Without a fault, writes must make progress.
        chaos.wait_for_acked_records(1, 1).await
    }
}

/// Kills brokers simultaneously, and restarts them one at a time.
async fn kill_and_restart(chaos: &mut ChaosCluster, brokers: &[BrokerId]) -> Result<(), CliError> {
    chaos.record_fault(format!("SIGKILL to {}", format_broker_list(brokers)));
    chaos.cluster.kill_brokers(brokers)?;
    for broker in brokers {
        let time = chaos.random_duration(DOWNTIME_MS);
        sleep(time).await;
        chaos.cluster.start_broker(*broker)?;
    }
    Ok(())
}

async fn pause_broker(chaos: &mut ChaosCluster) -> Result<(), CliError> {
    let broker =
        if chaos.rng.random_ratio(1, 2) { chaos.wait_for_leader().await? } else { chaos.random_broker() };
    let time = chaos.random_duration(PAUSE_MS);
    chaos.record_fault(format!("SIGSTOP to broker {broker} for {time:?}"));
    chaos.cluster.signal(broker, Signal::STOP)?;
    sleep(time).await;
    chaos.cluster.signal(broker, Signal::CONT)?;
    Ok(())
}

/// Partitions at least one broker, but not all, from the rest.
async fn partition_network(chaos: &mut ChaosCluster) -> Result<(), CliError> {
    let mut brokers = chaos.shuffled_brokers();
    if chaos.rng.random_ratio(1, 2) {
        // Isolating the leader is the most important case.
        let leader = chaos.wait_for_leader().await?;
        brokers = vec![leader];
    } else {
        let max = brokers.len() - 1;
        brokers.truncate(chaos.rng.random_range(1..=max));
    }

    let with_clients = chaos.rng.random_ratio(1, 3);
    let time = chaos.random_duration(NETWORK_MS);
    let cut_from = if with_clients { "the other brokers and the clients" } else { "the other brokers" };
    chaos.record_fault(format!("{} partitioned from {cut_from} for {time:?}", format_broker_list(&brokers)));

    let others: Vec<_> =
        chaos.brokers().into_iter().filter(|id| !brokers.contains(id)).map(LinkEnd::Broker).collect();
    let others: Vec<_> = others.into_iter().chain(with_clients.then_some(LinkEnd::Clients)).collect();
    for broker in brokers.into_iter().map(LinkEnd::Broker) {
        for other in &others {
            chaos.proxy.set_link_conditions(broker, *other, LinkConditions::CUT);
            chaos.proxy.set_link_conditions(*other, broker, LinkConditions::CUT);
        }
    }

    sleep(time).await;
    Ok(())
}

/// Cuts some links of one broker in one direction.
async fn cut_links_one_way(chaos: &mut ChaosCluster) -> Result<(), CliError> {
    let broker =
        if chaos.rng.random_ratio(1, 2) { chaos.wait_for_leader().await? } else { chaos.random_broker() };
    let outbound = chaos.rng.random_ratio(1, 2);
    let time = chaos.random_duration(NETWORK_MS);
    let others =
        chaos.brokers().into_iter().filter(|id| *id != broker).map(LinkEnd::Broker).chain([LinkEnd::Clients]);
    let unreachable = random_subset(&mut chaos.rng, others.collect());
    let direction = if outbound { "reaches" } else { "receives from" };
    chaos.record_fault(format!("broker {broker} {direction} none of {unreachable:?} for {time:?}"));

    for other in unreachable {
        let (from, to) =
            if outbound { (LinkEnd::Broker(broker), other) } else { (other, LinkEnd::Broker(broker)) };
        chaos.proxy.set_link_conditions(from, to, LinkConditions::CUT);
    }

    sleep(time).await;
    Ok(())
}

/// Returns a uniformly random non-empty subset. `all` must have 1 to 32 elements.
fn random_subset(rng: &mut ChaCha8Rng, all: Vec<LinkEnd>) -> Vec<LinkEnd> {
    let chosen = rng.random_range(1..1u64 << all.len());
    all.into_iter().enumerate().filter(|(at, _)| chosen >> at & 1 == 1).map(|(_, one)| one).collect()
}

/// Returns random network conditions under which a cluster must still make progress.
fn random_degraded_conditions(chaos: &mut ChaosCluster) -> LinkConditions {
    let rng = &mut chaos.rng;
    LinkConditions {
        delay: Duration::from_micros(rng.random_range(0..20_000)),
        jitter: Duration::from_micros(rng.random_range(0..20_000)),
        lost: rng.random_range(0..100),
        duplicated: rng.random_range(0..50),
        reordered: rng.random_range(0..100),
        reorder_delay: Duration::from_micros(rng.random_range(100..20_000)),
        cut: false,
    }
}

/// Fills the disk of the leader, or of all brokers, and keeps it full until a while after a broker reports a full disk.
/// Returns whether any broker reported one.
async fn fill_disks(chaos: &mut ChaosCluster) -> Result<bool, CliError> {
    let leader = chaos.wait_for_leader().await?;
    let brokers = if chaos.rng.random_ratio(1, 2) { chaos.brokers() } else { vec![leader] };
    let time = chaos.random_duration(FULL_MS);
    let Some(disks) = &chaos.disks else { return Ok(false) };
    chaos.record_fault(format!("the disks of {} are full", format_broker_list(&brokers)));
    disks.fill_to_capacity(&brokers)?;

    let acknowledged = |chaos: &ChaosCluster| chaos.workload.acked_records.load(Ordering::Relaxed);
    let mut noticed = false;
    let mut written = acknowledged(chaos);
    let mut since = Instant::now();
    while !noticed && since.elapsed() < FULL_TIMEOUT {
        if acknowledged(chaos) > written {
            written = acknowledged(chaos);
            since = Instant::now();
        }
        chaos.cluster.check_brokers_running()?;
        chaos.workload.limiter.add_budget(FULL_GRANT);
        noticed = chaos.has_full_disk(&brokers).await;
        sleep(POLL_INTERVAL).await;
    }

    if noticed {
        chaos.record_fault(format!("a broker reported a full disk; it stays full for another {time:?}"));
        sleep(time).await;
    }
    if let Some(disks) = &chaos.disks {
        disks.remove_filler_files()?;
    }
    Ok(noticed)
}

/// Makes the next fsync of a broker fail. The broker must exit at once, and log the reason.
async fn fail_fsync(chaos: &mut ChaosCluster) -> Result<(), CliError> {
    let id = chaos.random_broker();
    let Some(process) = chaos.cluster.pid(id) else { return Ok(()) };
    chaos.record_fault(format!("a sync of broker {id} fails"));

    let mut strace = Command::new("strace")
        .args(["-f", "-qq", "-e", "trace=fdatasync", "-e", "inject=fdatasync:error=EIO", "-p"])
        .arg(process.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .map_err(wrap_action_error("run strace"))?;

    let ended = chaos.cluster.wait_for_exit(id, SYNC_TIMEOUT).await?;
    if ended.is_none()
        && let Ok(Some(status)) = strace.try_wait()
    {
        return Err(CliExitCode::Error.with_message(format!(
            "strace exited ({status}) before it could fail a sync of broker {id}: check that it has ptrace permission"
        )));
    }

    // strace exits with its tracee. If the broker is still running, stop injecting failures.
    let _ended = strace.kill().await;
    let last = chaos.cluster.last_log_lines(id);
    let misbehaved = |behaviour: &str| {
        let text = format!("a sync of broker {id} failed, and {behaviour}; its log ends with:\n{last}");
        Err(CliExitCode::Error.with_message(text))
    };
    match ended {
        None => return misbehaved("the broker kept running"),
        Some(status) if status.success() => return misbehaved("the broker exited with code 0"),
        Some(_) if !last.contains(SYNC_ERROR_TEXT) => return misbehaved("the broker did not log the error"),
        Some(_) => {}
    }

    chaos.cluster.start_broker(id)?;
    Ok(())
}

fn format_broker_list(brokers: &[BrokerId]) -> String {
    let ids: Vec<_> = brokers.iter().map(ToString::to_string).collect();
    let noun = if ids.len() == 1 { "broker" } else { "brokers" };
    format!("{noun} {}", ids.join(", "))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn random_subset_is_never_empty() {
        let all = || vec![LinkEnd::Broker(BrokerId(2)), LinkEnd::Broker(BrokerId(3)), LinkEnd::Clients];
        let mut rng = ChaCha8Rng::seed_from_u64(0);
        let mut lengths = [0; 4];
        for _ in 0..1000 {
            lengths[random_subset(&mut rng, all()).len()] += 1;
        }
        assert_eq!(lengths[0], 0);
        assert!(lengths[1..].iter().all(|times| *times > 50), "{lengths:?}");
        assert_eq!(random_subset(&mut rng, vec![LinkEnd::Clients]), [LinkEnd::Clients]);
    }
}
