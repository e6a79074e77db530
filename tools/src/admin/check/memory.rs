//! Compares the anonymous memory of each broker with the limit of its machine or cgroup.

use sequor_cli_common::terminal::humanize::format_bytes;
use sequor_client::protocol::{LimitedResourceKind, ResourceUsage};

use super::finding::{Finding, usage_severity};

pub(super) fn is_memory(usage: &ResourceUsage) -> bool {
    usage.of == LimitedResourceKind::MemoryBytes
}

/// Reports a broker whose memory is near its limit.
pub(super) fn check_memory(id: u64, usage: &[ResourceUsage]) -> Option<Finding> {
    let ResourceUsage { of, count, limit, .. } = *usage.iter().find(|usage| is_memory(usage))?;
    let level = usage_severity(count, limit)?;
    let message = format!(
        "broker {id} uses {} of memory; its machine or cgroup allows {}",
        format_bytes(count),
        format_bytes(limit)
    );
    Some(Finding::new(level, message, of.cleanup_advice()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_is_reported_from_80_percent_of_its_memory_limit() {
        let of = LimitedResourceKind::MemoryBytes;
        let check = |count| check_memory(2, &[ResourceUsage { of, client: None, count, limit: 1000 }]);
        assert_eq!(check(799), None);
        assert!(check(800).unwrap().message.starts_with("broker 2 uses 800 "));
    }
}
