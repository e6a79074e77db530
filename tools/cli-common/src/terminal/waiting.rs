//! Tells the user which cluster a command waits for, and why.
//!
//! The client library retries silently until the deadline. A person at a terminal gets a message after one second. A
//! script, whose output is read later, gets it after ten. `tail -f` always prints it after one second, because its
//! output stops while the cluster is lost.

use std::{
    convert::Infallible,
    future::pending,
    io::{self, IsTerminal as _},
    pin::{Pin, pin},
    time::Duration,
};

use tokio::{sync::watch, time::timeout};

use sequor_client::{Client, Health, protocol::Member};

use crate::{
    exit::Failure,
    terminal::{stderr, visible::visible},
};

/// Longest silence towards somebody who looks on.
pub const SILENCE: Duration = Duration::from_secs(1);
/// The same towards a script: a change of leader is nothing to tell it.
const SILENCE_TO_SCRIPTS: Duration = Duration::from_secs(10);

/// Who is told soon why a command waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    /// Only a person at a terminal.
    Person,
    /// Whoever gets stderr.
    Everybody,
}

impl Told {
    fn silence(self) -> Duration {
        let is_soon = self == Self::Everybody || io::stderr().is_terminal();
        if is_soon { SILENCE } else { SILENCE_TO_SCRIPTS }
    }
}

/// Says something on stderr, beside the output of a command.
pub fn say(text: &str) {
    // A bar may stand in the line.
    let clear = if io::stderr().is_terminal() { "\r\u{1b}[K" } else { "" };
    stderr::line(&format!("{clear}{}", visible(text)));
}

/// Waits for the first connection. `hint` says what may be wrong.
pub(crate) async fn for_a_broker<T>(
    brokers: &[Member],
    hint: &str,
    connecting: impl Future<Output = T>,
) -> T {
    let mut connecting = pin!(connecting);
    match timeout(Told::Person.silence(), &mut connecting).await {
        Ok(connected) => connected,
        Err(_silence) => {
            say(&format!("waiting for a broker at {}: {hint}", addresses(brokers)));
            connecting.await
        }
    }
}

/// Does something with the cluster. Whenever nobody leads for a second, or the leader takes no writes, it is told why,
/// and then that the cluster is back.
///
/// # Errors
/// Those of the work.
pub async fn during<T>(
    client: &Client,
    told: Told,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    during_pinned(client, told, pin!(work)).await
}

/// Compiled for each type of result, and not for each piece of work.
async fn during_pinned<T>(
    client: &Client,
    told: Told,
    work: Pin<&mut dyn Future<Output = Result<T, Failure>>>,
) -> Result<T, Failure> {
    let watching = watch(client, told);
    let done = tokio::select! {
        biased;
        done = work => done,
        never = watching => match never {},
    };
    let brokers = if done.is_err() { client.brokers().await.unwrap_or_default() } else { Vec::new() };
    done.map_err(|failure| failure.with_state(|| state(&client.health().borrow(), &brokers)))
}

/// Why nobody does what the cluster is asked, if that is so and its refusal does not say it.
fn state(health: &Health, brokers: &[Member]) -> Option<String> {
    health.leader.is_none().then(|| nobody_leads(brokers))
}

async fn watch(client: &Client, told: Told) -> Infallible {
    let mut health = client.health();
    let mut had_leader = health.borrow().leader.is_some();
    loop {
        until(&mut health, |health| !health.is_good()).await;
        if timeout(told.silence(), until(&mut health, Health::is_good)).await.is_err() {
            let brokers = client.brokers().await.unwrap_or_default();
            let why = why(&health.borrow(), &brokers, had_leader);
            say(&why);
            until(&mut health, Health::is_good).await;
            say("the cluster is back");
        }
        had_leader = true;
    }
}

async fn until(health: &mut watch::Receiver<Health>, condition: impl FnMut(&Health) -> bool) {
    if health.wait_for(condition).await.is_err() {
        // The client is closed: nothing will change any more.
        pending::<()>().await;
    }
}

fn why(health: &Health, brokers: &[Member], had_leader: bool) -> String {
    if let Some(refusal) = &health.refusal {
        return format!("waiting for the cluster: {refusal}");
    }
    let state = if had_leader { "lost the cluster, trying again" } else { "waiting for the cluster" };
    let cause = health.trouble().map_or_else(String::new, |trouble| format!(" ({trouble})"));
    format!("{state}: {}{cause}", nobody_leads(brokers))
}

fn nobody_leads(brokers: &[Member]) -> String {
    format!("no broker that leads can be reached at {}", addresses(brokers))
}

fn addresses(brokers: &[Member]) -> String {
    brokers.iter().map(|broker| &*broker.address).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{BrokerId, Refusal, Resource};

    use super::*;

    #[test]
    fn it_is_said_who_is_waited_for_and_why() {
        let broker = |id: u64| Member { id: BrokerId(id), address: format!("127.0.0.1:740{id}") };
        let brokers = [broker(0), broker(1)];
        let mut health = Health::default();
        assert_eq!(
            why(&health, &brokers, true),
            "lost the cluster, trying again: no broker that leads can be reached at 127.0.0.1:7400, 127.0.0.1:7401"
        );
        health.leader = Some(BrokerId(1));
        health.refusal = Some(Refusal::Full { lacking: Resource::Disk, segment_bytes: 7 });
        assert!(why(&health, &brokers, true).contains("its disk is full"));
    }
}
