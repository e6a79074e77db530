//! The outages that a client must survive, for simulation tests.

use std::time::Duration;

use sequor_sim::{SimulatedCluster, SimulatedProcess, simulate};
use tokio::time::sleep;

/// Outages that exceed the idle timeout of a connection, the TTL of a session, and the request timeout.
const DURATIONS: [Duration; 3] = [Duration::from_secs(12), Duration::from_secs(40), Duration::from_secs(200)];

/// A way in which a process loses contact with its cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outage {
    Frozen,
    CutOff,
    BrokersFrozen,
    BrokersStopped,
}

impl Outage {
    const ALL: [Self; 4] = [Self::Frozen, Self::CutOff, Self::BrokersFrozen, Self::BrokersStopped];

    pub(crate) async fn inject_for(
        self,
        duration: Duration,
        cluster: &SimulatedCluster,
        process: &SimulatedProcess,
    ) {
        let brokers = cluster.brokers().into_iter();
        match self {
            Self::Frozen => process.freeze(),
            Self::CutOff => process.cut_off(),
            Self::BrokersFrozen => brokers.clone().for_each(|id| cluster.pause(id).unwrap()),
            Self::BrokersStopped => brokers.clone().for_each(|id| cluster.kill(id).unwrap()),
        }

        sleep(duration).await;
        match self {
            Self::Frozen => process.thaw(),
            Self::CutOff => process.reconnect(),
            Self::BrokersFrozen => brokers.for_each(|id| cluster.resume(id).unwrap()),
            Self::BrokersStopped => brokers.for_each(|id| cluster.restart(id).unwrap()),
        }
    }
}

pub(crate) fn for_each_outage<P: Future<Output = ()>>(
    test: impl Fn(SimulatedCluster, Outage, Duration) -> P,
) {
    for (seed, outage) in (0..).zip(Outage::ALL) {
        DURATIONS
            .into_iter()
            .for_each(|duration| simulate(seed, 1, |cluster| test(cluster, outage, duration)));
    }
}
