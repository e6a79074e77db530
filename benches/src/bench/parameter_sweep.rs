//! The parameters of a sweep: parsers for their flags, and the combinations that are measured.

use std::ops::RangeInclusive;

use sequor_cli::local_cluster::network_latency::NetworkLatency;

/// Returns a parser for an integer within `bounds`.
pub(super) fn bounded_integer_parser(
    bounds: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| match text.parse() {
        Ok(number) if bounds.contains(&number) => Ok(number),
        _ => Err(format!("must be an integer from {} to {}", bounds.start(), bounds.end())),
    }
}

/// A cluster to measure: the number of brokers, and the latency of the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClusterSetup {
    pub(super) broker_count: u64,
    pub(super) latency: NetworkLatency,
}

/// The parameters of one append load: batch size, record size, and concurrency or rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SweepPoint {
    /// Number of records per request.
    pub(super) records_per_batch: u64,
    /// Size of a record in bytes.
    pub(super) record_bytes: u64,
    pub(super) load_mode: LoadMode,
}

/// Determines when the next request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoadMode {
    /// Closed loop: keeps this many requests in flight.
    InFlight(u64),
    /// Open loop: sends this many records per second on a fixed schedule.
    Rate(u64),
}

/// All combinations of the benchmark parameters. Cluster setups are the outer loop, so that each cluster is started
/// once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ParameterSweep {
    pub(super) cluster_setups: Vec<ClusterSetup>,
    pub(super) points: Vec<SweepPoint>,
}

impl ParameterSweep {
    pub(super) fn new(
        (broker_count, latencies): (&[u64], &[NetworkLatency]),
        (sizes, batches): (&[u64], &[u64]),
        modes: &[LoadMode],
    ) -> Self {
        let setup = |broker_count: u64| {
            latencies.iter().map(move |latency| ClusterSetup { broker_count, latency: *latency })
        };
        let cluster_setups = broker_count.iter().flat_map(|broker_count| setup(*broker_count)).collect();

        let mut points = Vec::new();
        for size in sizes {
            for load_mode in modes {
                let point = |batch: &u64| SweepPoint {
                    records_per_batch: *batch,
                    record_bytes: *size,
                    load_mode: *load_mode,
                };
                points.extend(batches.iter().map(point));
            }
        }
        Self { cluster_setups, points }
    }

    /// Returns the number of measurements.
    pub(super) fn measurement_count(&self) -> usize {
        self.cluster_setups.len() * self.points.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_is_every_combination() {
        let modes = [LoadMode::InFlight(1), LoadMode::Rate(1000)];
        let sweep =
            ParameterSweep::new((&[1, 3], &[NetworkLatency::default()]), (&[256], &[1, 10, 100]), &modes);
        assert_eq!((sweep.cluster_setups.len(), sweep.points.len(), sweep.measurement_count()), (2, 6, 12));
        assert_eq!(
            sweep.points[3],
            SweepPoint { records_per_batch: 1, record_bytes: 256, load_mode: LoadMode::Rate(1000) }
        );
    }
}
