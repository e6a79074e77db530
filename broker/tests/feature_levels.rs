//! Mixed-version clusters: nothing is written in a newer format until an operator raises the feature level.

use std::error::Error as _;

use sequor_client::protocol::{
    BrokerId, FeatureLevelError, ProtocolFeature, RaiseFeatureLevelRequest, Rejection, Request, Response,
};
use sequor_state::{
    cluster::initial_state::{ClusterWideSettings, InitialClusterConfig},
    entry_effects::FEATURE_LEVEL,
};

use crate::manual_cluster::*;

/// Advances time, so that heartbeats exchange the supported feature levels.
fn exchange_heartbeats(cluster: &mut ManualCluster) {
    for _ in 0..10 {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        cluster.core(1).handle_tick(now);
        cluster.run_until_idle();
    }
}

fn feature_levels(cluster: &mut ManualCluster) -> [u16; 3] {
    [1, 2, 3].map(|id| cluster.core(id).state().feature_level())
}

fn raise(level: u16) -> Request {
    RaiseFeatureLevelRequest { level }.into()
}

fn blocked_by_third_broker(reason: FeatureLevelError) -> Response {
    Response::Rejected(Rejection::FeatureLevelBlocked { member: BrokerId(3), reason })
}

/// Starts a cluster at feature level `feature_level`, whose brokers support the levels in `supported`.
fn start(feature_level: u16, supported: [u16; 3]) -> (ManualCluster, InitialClusterConfig) {
    let settings = ClusterWideSettings { feature_level, ..ClusterWideSettings::default() };
    let genesis = InitialClusterConfig::new(genesis().members().to_vec(), settings).unwrap();
    let mut cluster = ManualCluster::start_with_levels(&genesis, supported);
    cluster.elect_first_broker();
    exchange_heartbeats(&mut cluster);
    (cluster, genesis)
}

#[test]
fn new_features_are_rejected_until_the_level_is_raised() {
    // Only one level exists, so every operation is new to a cluster below it.
    let (mut cluster, genesis) = start(FEATURE_LEVEL - 1, [FEATURE_LEVEL, FEATURE_LEVEL, FEATURE_LEVEL - 1]);
    let rejected = Response::Rejected(Rejection::Unsupported { what: ProtocolFeature::Level(FEATURE_LEVEL) });
    assert_eq!(cluster.call_immediate(open_request("a")), rejected);
    assert_eq!(feature_levels(&mut cluster), [FEATURE_LEVEL - 1; 3]);
    let outdated = blocked_by_third_broker(FeatureLevelError::Outdated(FEATURE_LEVEL - 1));
    assert_eq!(cluster.call_immediate(raise(FEATURE_LEVEL)), outdated);

    cluster.cores[2] = restart(&cluster.disks[2], 3, &genesis);
    exchange_heartbeats(&mut cluster);
    assert_eq!(cluster.call(raise(FEATURE_LEVEL)), Response::RaiseFeatureLevel(FEATURE_LEVEL));
    exchange_heartbeats(&mut cluster);
    assert_eq!(feature_levels(&mut cluster), [FEATURE_LEVEL; 3]);
    assert!(matches!(cluster.call(open_request("a")), Response::OpenProducer(_)));
}

#[test]
fn broker_can_be_downgraded_until_the_level_is_raised() {
    let newer = FEATURE_LEVEL + 1;
    let (mut cluster, genesis) = start(FEATURE_LEVEL, [newer; 3]);
    let producer = cluster.open_producer("a");
    offset_of(&cluster.call(append_request(producer, 0, "by the new version")));

    cluster.cores[1] = restart(&cluster.disks[1], 2, &genesis);
    offset_of(&cluster.call(append_request(producer, 1, "by a broker that went back")));
    exchange_heartbeats(&mut cluster);
    assert_eq!([1, 2, 3].map(|id| cluster.core(id).state().end_offset().0), [2; 3]);
    assert_eq!(feature_levels(&mut cluster), [FEATURE_LEVEL; 3]);

    for id in [2, 3] {
        cluster.cores[id - 1] = restart_with_level(&cluster.disks[id - 1], id as u64, &genesis, newer);
    }
    exchange_heartbeats(&mut cluster);
    assert_eq!(cluster.call(raise(newer)), Response::RaiseFeatureLevel(newer));
    assert_eq!(cluster.call(raise(FEATURE_LEVEL)), Response::RaiseFeatureLevel(newer), "it never decreases");
    offset_of(&cluster.call(append_request(producer, 2, "at the new level")));
    exchange_heartbeats(&mut cluster);
    assert_eq!(feature_levels(&mut cluster), [newer; 3]);
    let mut late = restart(&cluster.disks[2], 3, &genesis);
    late.run_iteration(cluster.now, 0);
    let halt = late.halt_reason().expect("the downgraded broker cannot decode its log");
    let cause = halt.source().expect("the entry").to_string();
    assert!(cause.contains("+next or later"), "{cause}");
}
