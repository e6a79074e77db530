//! Reports to the user that a command is waiting for the cluster, and why.
//!
//! The client library retries silently until the request timeout. On a terminal, a notice appears after one second. For
//! a script, whose output is read later, it appears after ten. `tail -f` always prints it after one second, because its
//! output stops while the cluster is unreachable.

use std::{
    convert::Infallible,
    future::pending,
    io::{self, IsTerminal as _},
    pin::{Pin, pin},
    time::Duration,
};

use sequor_client::{Client, ConnectionHealth, protocol::Member};
use tokio::{sync::watch, time::timeout};

use crate::{
    exit_codes::CliError,
    terminal::{sanitize::sanitize, stderr},
};

/// Delay before a waiting notice is printed on a terminal.
pub const NOTICE_DELAY: Duration = Duration::from_secs(1);
/// Delay before a waiting notice is printed for a script. Long enough that a leader change prints nothing.
const SCRIPT_NOTICE_DELAY: Duration = Duration::from_secs(10);

/// Selects when the "waiting for the cluster" notice uses the short delay instead of the longer delay for scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitNoticeDelay {
    /// Use the short delay only if stderr is a terminal.
    Interactive,
    /// Use the short delay even if stderr is not a terminal.
    Always,
}

impl WaitNoticeDelay {
    fn delay(self) -> Duration {
        let uses_short_delay = self == Self::Always || io::stderr().is_terminal();
        if uses_short_delay { NOTICE_DELAY } else { SCRIPT_NOTICE_DELAY }
    }
}

/// Prints a status line on stderr, with control characters escaped.
pub fn print_wait_notice(text: &str) {
    // Clear the line, which may contain a progress bar.
    let clear = if io::stderr().is_terminal() { "\r\u{1b}[K" } else { "" };
    stderr::write_line(&format!("{clear}{}", sanitize(text)));
}

/// Waits for the first connection, and prints a notice with `hint` if it is slow.
pub(crate) async fn wait_for_first_connection<T>(
    brokers: &[Member],
    hint: &str,
    connecting: impl Future<Output = T>,
) -> T {
    let mut connecting = pin!(connecting);
    match timeout(WaitNoticeDelay::Interactive.delay(), &mut connecting).await {
        Ok(connected) => connected,
        Err(_elapsed) => {
            print_wait_notice(&format!("waiting for a broker at {}: {hint}", format_addresses(brokers)));
            connecting.await
        }
    }
}

/// Runs `work`. Whenever the cluster has no leader or rejects writes for a while, prints the reason, and prints another
/// notice when the cluster recovers.
///
/// # Errors
/// Returns the error of `work`.
pub async fn with_outage_notices<T>(
    client: &Client,
    mode: WaitNoticeDelay,
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    with_outage_notices_pinned(client, mode, pin!(work)).await
}

/// The type-erased part of `with_outage_notices`, which is compiled once per result type instead of once per future.
async fn with_outage_notices_pinned<T>(
    client: &Client,
    mode: WaitNoticeDelay,
    work: Pin<&mut dyn Future<Output = Result<T, CliError>>>,
) -> Result<T, CliError> {
    let watching = report_outages(client, mode);
    let done = tokio::select! {
        biased;
        done = work => done,
        never = watching => match never {},
    };
    let brokers =
        if done.is_err() { client.cluster().brokers().await.unwrap_or_default() } else { Vec::new() };
    done.map_err(|failure| {
        failure.with_cluster_state(|| no_leader_error_note(&client.health().borrow(), &brokers))
    })
}

/// Returns a note that no leader is reachable, if that is the case, to add to an error.
fn no_leader_error_note(health: &ConnectionHealth, brokers: &[Member]) -> Option<String> {
    health.leader.is_none().then(|| no_leader_message(brokers))
}

async fn report_outages(client: &Client, mode: WaitNoticeDelay) -> Infallible {
    let mut health = client.health();
    let mut had_leader = health.borrow().leader.is_some();
    loop {
        wait_for_health(&mut health, |health| !health.is_healthy()).await;
        if timeout(mode.delay(), wait_for_health(&mut health, ConnectionHealth::is_healthy)).await.is_err() {
            let brokers = client.cluster().brokers().await.unwrap_or_default();
            let description = describe_outage(&health.borrow(), &brokers, had_leader);
            print_wait_notice(&description);
            wait_for_health(&mut health, ConnectionHealth::is_healthy).await;
            print_wait_notice("the cluster is reachable again");
        }
        had_leader = true;
    }
}

async fn wait_for_health(
    health: &mut watch::Receiver<ConnectionHealth>,
    condition: impl FnMut(&ConnectionHealth) -> bool,
) {
    if health.wait_for(condition).await.is_err() {
        // The client is closed, so its health will not change again.
        pending::<()>().await;
    }
}

fn describe_outage(health: &ConnectionHealth, brokers: &[Member], had_leader: bool) -> String {
    if let Some(rejection) = &health.transient_rejection {
        return format!("waiting for the cluster: {rejection}");
    }
    let state = if had_leader { "lost the cluster, retrying" } else { "waiting for the cluster" };
    let cause = health.most_serious_link_error().map_or_else(String::new, |error| format!(" ({error})"));
    format!("{state}: {}{cause}", no_leader_message(brokers))
}

fn no_leader_message(brokers: &[Member]) -> String {
    format!("no leader is reachable at {}", format_addresses(brokers))
}

fn format_addresses(brokers: &[Member]) -> String {
    brokers.iter().map(|broker| &*broker.address).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{BrokerId, Rejection, SegmentResourceKind};

    use super::*;

    #[test]
    fn outage_notice_names_the_brokers_and_the_reason() {
        let broker = |id: u64| Member { id: BrokerId(id), address: format!("127.0.0.1:740{id}") };
        let brokers = [broker(0), broker(1)];
        let mut health = ConnectionHealth::default();
        assert_eq!(
            describe_outage(&health, &brokers, true),
            "lost the cluster, retrying: no leader is reachable at 127.0.0.1:7400, 127.0.0.1:7401"
        );

        health.leader = Some(BrokerId(1));
        health.transient_rejection =
            Some(Rejection::ResourceExhausted { resource: SegmentResourceKind::Disk, segment_bytes: 7 });
        assert!(describe_outage(&health, &brokers, true).contains("its disk is full"));
    }
}
