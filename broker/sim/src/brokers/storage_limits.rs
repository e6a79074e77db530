//! Chooses the segments, the window and the volume of each simulated broker.

use rand_chacha::ChaCha8Rng;
use sequor_broker::core::WindowLimits;

use super::machine::MachineConfig;
use crate::{
    faults::FaultProfile,
    random::{chance_per_mille, pick, random_in_range},
};

/// The size limits of a window. Brokers measure its age in steps of ten minutes, which is longer than a run.
const WINDOW_BYTES: [Option<u64>; 4] = [None, Some(0), Some(64 << 10), Some(256 << 10)];
/// The typical size of the volumes in a run of [`FaultProfile::Space`]. Each one is up to a quarter larger.
const VOLUME_BYTES: (u64, u64) = (208 << 10, 368 << 10);

/// Returns the settings of `count` brokers.
pub(crate) fn random_machine_configs(
    random: &mut ChaCha8Rng,
    profile: FaultProfile,
    count: u64,
) -> Vec<MachineConfig> {
    let shared = match profile {
        FaultProfile::Narrow | FaultProfile::Congested | FaultProfile::Busy | FaultProfile::Limits => {
            MachineConfig::LARGE
        }
        FaultProfile::Transactions | FaultProfile::Space => {
            MachineConfig { segment_bytes: 32 << 10, ..MachineConfig::SMALL }
        }
        FaultProfile::Quiet | FaultProfile::Swarm | FaultProfile::Loss | FaultProfile::Members => {
            MachineConfig::SMALL
        }
    };
    let has_small_windows = match profile {
        FaultProfile::Space => true,
        FaultProfile::Swarm | FaultProfile::Members | FaultProfile::Transactions => {
            chance_per_mille(random, 500)
        }
        _ => false,
    };
    if !has_small_windows {
        return vec![shared; count as usize];
    }

    let volume_bytes = (profile == FaultProfile::Space).then(|| random_in_range(random, VOLUME_BYTES));
    let config = |_| MachineConfig {
        window: WindowLimits { bytes: *pick(random, &WINDOW_BYTES), ..WindowLimits::DEFAULT },
        volume_bytes: volume_bytes.map(|bytes| random_in_range(random, (bytes, bytes + bytes / 4))),
        ..shared
    };
    (0..count).map(config).collect()
}
