//! The check of `sequor check` for shared limits, and for the quotas and shares of clients.

use std::cmp::Reverse;

use sequor_cli_common::terminal::shell_quoting::quote_word;
use sequor_client::protocol::{LimitedResourceKind, ResourceUsage};

use super::{
    finding::{Finding, usage_severity},
    memory,
};

/// Number of clients that a finding about the whole cluster names.
const NAMED_HOLDERS_MAX: usize = 3;

/// Reports each resource that is close to its limit, and which clients hold it.
pub(super) fn check_resources(all: &[ResourceUsage]) -> impl Iterator<Item = Finding> {
    all.iter().filter(|usage| !memory::is_memory(usage)).filter_map(|usage| {
        let ResourceUsage { of, ref client, count, limit } = *usage;
        let level = usage_severity(count, limit)?;
        let advice = of.cleanup_advice();
        Some(match client {
            Some(client) => Finding::new(
                level,
                format!("the client {client} has {count} {of}; its limit is {limit}"),
                format!("{advice}{}", release_advice(of, client)),
            ),
            None => Finding::new(
                level,
                format!("the cluster has {count} {of}{}; the limit is {limit}", describe_holders(of, all)),
                advice,
            ),
        })
    })
}

fn release_advice(of: LimitedResourceKind, client: &str) -> String {
    use LimitedResourceKind::{Fences, Leases, Locks, Names, ProducerFences, Transactions, Writers};
    if !matches!(of, Leases | Locks | Writers | Names | Fences | ProducerFences | Transactions) {
        return String::new();
    }
    let client = quote_word(client);
    format!(
        ". To remove the client, run `sequor access revoke {client} --all` and `sequor access release {client}`"
    )
}

/// Names the clients that hold the most of a resource, in parentheses.
fn describe_holders(of: LimitedResourceKind, all: &[ResourceUsage]) -> String {
    let of_resource = all.iter().filter(|usage| usage.of == of);
    let mut holders: Vec<_> =
        of_resource.filter_map(|it| Some((Reverse(it.count), it.client.as_ref()?))).collect();
    holders.sort();
    holders.truncate(NAMED_HOLDERS_MAX);

    let holders: Vec<_> =
        holders.iter().map(|(Reverse(count), client)| format!("{client}: {count}")).collect();
    if holders.is_empty() { String::new() } else { format!(" ({})", holders.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::{super::finding::Severity, *};

    fn leases(client: Option<&str>, count: u64, limit: u64) -> ResourceUsage {
        ResourceUsage { of: LimitedResourceKind::Leases, client: client.map(str::to_owned), count, limit }
    }

    #[test]
    fn usage_warns_at_80_percent_and_is_critical_at_the_limit() {
        let level = |count| check_resources(&[leases(None, count, 100)]).next().map(|finding| finding.level);
        assert_eq!([79, 80, 100].map(level), [None, Some(Severity::Warning), Some(Severity::Critical)]);
    }

    #[test]
    fn findings_name_the_clients_that_hold_a_resource() {
        let usage = [leases(None, 85, 100), leases(Some("shop"), 5, 17), leases(Some("billing"), 80, 83)];
        assert_eq!(
            Vec::from_iter(check_resources(&usage).map(|finding| finding.message)),
            [
                "the cluster has 85 leases (billing: 80, shop: 5); the limit is 100",
                "the client billing has 80 leases; its limit is 83"
            ]
        );
    }
}
