//! A property test of requests at the documented limits. It shares its generator and invariants with the fuzz target
//! `broker_limits`: see `broker/sim/src/fuzz`. `PROPTEST_CASES` sets the number of cases.

use proptest::prelude::*;
use sequor_sim::FaultProfile;

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 200, ..ProptestConfig::default() })]
    #[test]
    fn no_request_at_the_limits_violates_an_invariant(decisions in prop::collection::vec(any::<u8>(), 100..500)) {
        sequor_sim::fuzz::limits(&decisions);
    }
}

#[test]
fn a_simulated_cluster_survives_requests_at_the_limits_and_injected_panics() {
    for seed in 0..2 {
        sequor_sim::run(seed, FaultProfile::Limits).unwrap();
    }
}
