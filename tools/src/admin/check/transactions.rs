//! The check of `sequor check` for staged transactions that are old, or too many.

use std::time::Duration;

use sequor_cli_common::{
    exit_codes::CliError,
    reports::transactions::describe_owner,
    terminal::humanize::{format_bytes, format_coarse_ms},
};
use sequor_client::{Client, TransactionInfo, protocol::limits::STAGED_TRANSACTIONS_MAX};

use super::finding::{Finding, Severity, usage_severity};

/// Reports the transactions that have been open for `age_max`, and a number of transactions near the limit.
pub(super) async fn check_transactions(client: &Client, age_max: Duration) -> Result<Vec<Finding>, CliError> {
    let all = client.transactions().list().await?;
    Ok(age_finding(&all, age_max).into_iter().chain(count_finding(all.len())).collect())
}

/// Names only the oldest transaction, because one stalled program can have thousands.
fn age_finding(all: &[TransactionInfo], age_max: Duration) -> Option<Finding> {
    let mut old = all.iter().filter(|it| it.failure.is_none() && Duration::from_millis(it.age_ms) >= age_max);
    let oldest = old.next()?;
    let others = match old.count() {
        0 => String::new(),
        count => format!(", and is the oldest of {} old transactions", count + 1),
    };
    Some(Finding::new(
        Severity::Warning,
        format!(
            "transaction {} (owner: {}) has been open for {} with {}{others}",
            oldest.id,
            describe_owner(oldest),
            format_coarse_ms(oldest.age_ms),
            format_bytes(oldest.bytes)
        ),
        format!(
            "check that its owner is running, because it expires in {}. `sequor transaction abort {}` discards its \
             records now",
            format_coarse_ms(oldest.timeout_ms.saturating_sub(oldest.age_ms)),
            oldest.id
        ),
    ))
}

fn count_finding(count: usize) -> Option<Finding> {
    Some(Finding::new(
        usage_severity(count as u64, STAGED_TRANSACTIONS_MAX as u64)?,
        format!("the cluster has {count} of at most {STAGED_TRANSACTIONS_MAX} staged transactions"),
        "`sequor transaction list` shows their owners, which must commit or abort them",
    ))
}
