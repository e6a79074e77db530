//! Collects information about the benchmark host, which is needed to interpret the results.

use std::{path::Path, thread, time::SystemTime};

use rustix::system::uname;
use serde::Serialize;

use crate::platform;

/// The hardware, operating system and build that a benchmark ran on.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct HostInfo {
    /// The version of sequor.
    pub sequor: &'static str,
    /// Whether this is a release build.
    pub optimised: bool,
    /// The name, release and architecture of the kernel.
    pub system: String,
    /// The model of the CPU.
    pub processor: String,
    /// Number of CPUs that this process may use.
    pub processors: usize,
    /// Total memory in bytes.
    pub memory_bytes: u64,
    /// The file system that holds the logs. `None` for an existing cluster.
    pub filesystem: Option<String>,
    /// The one-minute load average. Other load on the host makes all results worse.
    pub load_average: f64,
}

impl HostInfo {
    /// Collects the information about this host. `dir` is the directory for the logs, which need not exist yet.
    pub fn read(dir: Option<&Path>) -> Self {
        let system = uname();
        let words = [system.sysname(), system.release(), system.machine()].map(|word| word.to_string_lossy());
        Self {
            sequor: env!("CARGO_PKG_VERSION"),
            optimised: !cfg!(debug_assertions),
            system: words.join(" "),
            processor: platform::processor_model().unwrap_or_else(|| "unknown".to_owned()),
            processors: thread::available_parallelism().map_or(1, Into::into),
            memory_bytes: platform::total_memory_bytes().unwrap_or(0),
            filesystem: dir.and_then(platform::describe_filesystem),
            load_average: platform::load_average().unwrap_or(0.0),
        }
    }

    /// Returns a label and a formatted value for each fact, and for the current time.
    pub fn labelled_values(&self) -> Vec<(&'static str, String)> {
        let build = if self.optimised { "release" } else { "debug" };
        vec![
            ("sequor", format!("{}, {build} build", self.sequor)),
            ("date", humantime::format_rfc3339_seconds(SystemTime::now()).to_string()),
            ("system", self.system.clone()),
            ("processor", format!("{}, {} CPUs", self.processor, self.processors)),
            ("memory", format!("{:.1} GB", self.memory_bytes as f64 / 1e9)),
            ("file system of the logs", self.filesystem.clone().unwrap_or_else(|| "unknown".to_owned())),
            ("load average before", format!("{:.2}", self.load_average)),
        ]
    }

    /// Returns warnings about conditions that make the results unreliable.
    pub fn reliability_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.optimised {
            warnings.push("this is a debug build: benchmarks need `--release`".to_owned());
        }

        if self.filesystem.as_deref() == Some("tmpfs") {
            warnings.push(
                "the logs are on tmpfs, where fsync costs nothing: choose a directory on a disk (TMPDIR)"
                    .to_owned(),
            );
        }

        if self.load_average > self.processors as f64 / 2.0 {
            warnings.push(format!(
                "the machine was already busy: load average {:.1} on {} processors",
                self.load_average, self.processors
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_described_and_bad_conditions_produce_warnings() {
        let machine = HostInfo::read(None);
        assert!(machine.processors > 0 && !machine.system.is_empty(), "{machine:?}");
        let bad = HostInfo {
            optimised: false,
            filesystem: Some("tmpfs".into()),
            load_average: 99.0,
            processors: 2,
            ..machine
        };
        assert_eq!(bad.reliability_warnings().len(), 3, "{:?}", bad.reliability_warnings());
        let good = HostInfo { optimised: true, filesystem: Some("ext4".into()), load_average: 0.1, ..bad };
        assert!(good.reliability_warnings().is_empty());
    }
}
