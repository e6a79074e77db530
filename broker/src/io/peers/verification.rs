//! Decides which process counts as a peer: the one that responds at the peer's registered address.
//!
//! A copy of a machine has the certificate and the incarnation of the original, so only the boot ID in the hello
//! distinguishes the two. The source address of a connection proves nothing, because NAT may change it. This broker
//! therefore reads an incoming connection only after an outgoing connection has returned the same boot ID:
//!
//! | at the registered address | the incoming connection |
//! |---|---|
//! | the same process has responded, at any time, and no other since | is served |
//! | another process responds to an attempt that started after the connection arrived | is rejected |
//! | nothing responds in time | is rejected |
//!
//! The wait delays no response, because responses need that outgoing connection anyway.
//!
//! A process that was killed just after it had connected is rejected too. So a process is reported as a duplicate only
//! from its second rejection on, which proves that it is still running.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use sequor_protocol::DuplicateProcess;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::io::limits::{DUPLICATE_REPORT_WINDOW, REJECTED_PROCESS_RETENTION, REJECTED_PROCESSES_MAX};

/// The process that has responded to an outgoing connection.
#[derive(Clone, Debug)]
pub(in crate::io) struct VerifiedProcess {
    pub(in crate::io) boot_id: u64,
    /// The registered address that was dialed.
    pub(super) address: String,
    /// When the connection attempt started.
    pub(super) dialed_at: Instant,
}

/// An incoming connection that waits for its verification.
#[derive(Clone, Copy, Debug)]
struct VerificationRequest {
    boot_id: u64,
    arrived_at: Instant,
    deadline: Instant,
}

impl VerificationRequest {
    fn is_decided_by(self, verified: Option<&VerifiedProcess>) -> bool {
        verified.is_some_and(|process| process.boot_id == self.boot_id || process.dialed_at > self.arrived_at)
    }
}

/// The result of verifying an incoming connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::io) enum Verification {
    /// Its process responds at the registered address.
    Verified,
    /// Another process responds there.
    OtherProcess,
    /// No process has responded there in time.
    NoResponse,
}

/// A process whose connection was rejected recently.
#[derive(Debug)]
struct RejectedProcess {
    rejected_at: Instant,
    report: Option<DuplicateProcess>,
}

/// The verified process of one peer, and the processes that were rejected.
#[derive(Debug, Default)]
pub(in crate::io) struct ProcessVerifier {
    verified: watch::Sender<Option<VerifiedProcess>>,
    /// Only the latest request is kept, because a connection attempt that starts after it decides the others too.
    latest_request: watch::Sender<Option<VerificationRequest>>,
    rejected_by_boot_id: RefCell<BTreeMap<u64, RejectedProcess>>,
}

impl ProcessVerifier {
    /// Returns whether this process counts as the peer.
    pub(in crate::io) fn is_verified(&self, boot_id: u64) -> bool {
        self.verified.borrow().as_ref().is_some_and(|process| process.boot_id == boot_id)
    }

    /// Records the process that has responded at the registered address. The previous one no longer counts.
    pub(in crate::io) fn record_response(&self, process: &VerifiedProcess) {
        self.rejected_by_boot_id.borrow_mut().remove(&process.boot_id);
        self.verified.send_replace(Some(process.clone()));
    }

    /// Revokes the verification.
    pub(super) fn revoke(&self) {
        self.verified.send_replace(None);
    }

    /// Revokes a verification that took place at another address than this one.
    pub(super) fn revoke_unless_at(&self, address: &str) {
        self.verified
            .send_if_modified(|verified| verified.take_if(|process| process.address != address).is_some());
    }

    /// Waits until this process no longer counts as the peer.
    pub(in crate::io) async fn wait_until_revoked(&self, boot_id: u64) {
        let mut changes = self.verified.subscribe();
        while self.is_verified(boot_id) {
            changes.changed().await.expect("the verifier owns the sender");
        }
    }

    /// Waits for the verification of a process that has just connected, for at most `limit`.
    pub(super) async fn verify(&self, boot_id: u64, limit: Duration) -> Verification {
        if self.is_verified(boot_id) {
            return Verification::Verified;
        }

        let arrived_at = Instant::now();
        let request = VerificationRequest { boot_id, arrived_at, deadline: arrived_at + limit };
        self.latest_request.send_replace(Some(request));
        let mut changes = self.verified.subscribe();
        if timeout(limit, changes.wait_for(|verified| request.is_decided_by(verified.as_ref())))
            .await
            .is_err()
        {
            Verification::NoResponse
        } else if self.is_verified(boot_id) {
            Verification::Verified
        } else {
            Verification::OtherProcess
        }
    }

    /// Returns whether an incoming connection waits for a new outgoing one.
    pub(super) fn has_request(&self) -> bool {
        self.latest_request.borrow().is_some_and(|request| {
            Instant::now() < request.deadline && !request.is_decided_by(self.verified.borrow().as_ref())
        })
    }

    /// Waits until an incoming connection needs a new outgoing one.
    pub(super) async fn wait_for_request(&self) {
        let mut changes = self.latest_request.subscribe();
        while !self.has_request() {
            changes.changed().await.expect("the verifier owns the sender");
        }
    }

    /// Returns whether a connection of this process was rejected recently.
    pub(super) fn was_rejected(&self, boot_id: u64) -> bool {
        self.expire_rejections();
        self.rejected_by_boot_id.borrow().contains_key(&boot_id)
    }

    /// Records a rejection, with its report if the process may be a duplicate. Returns whether the reporting starts.
    pub(super) fn record_rejection(&self, boot_id: u64, report: Option<DuplicateProcess>) -> bool {
        let report = report.filter(|_| self.was_rejected(boot_id));
        let is_reported = report.is_some();
        let mut rejected = self.rejected_by_boot_id.borrow_mut();
        let previous = rejected.insert(boot_id, RejectedProcess { rejected_at: Instant::now(), report });
        if rejected.len() > REJECTED_PROCESSES_MAX {
            let oldest = rejected.values().map(|process| process.rejected_at).min();
            rejected.retain(|_, process| Some(process.rejected_at) != oldest);
        }
        is_reported && previous.is_some_and(|previous| previous.report.is_none())
    }

    /// Returns the processes that keep connecting with the peer's identity.
    pub(super) fn duplicates(&self) -> Vec<DuplicateProcess> {
        let rejected = self.rejected_by_boot_id.borrow();
        let recent =
            rejected.values().filter(|process| process.rejected_at.elapsed() < DUPLICATE_REPORT_WINDOW);
        recent.filter_map(|process| process.report.clone()).collect()
    }

    fn expire_rejections(&self) {
        self.rejected_by_boot_id
            .borrow_mut()
            .retain(|_, process| process.rejected_at.elapsed() < REJECTED_PROCESS_RETENTION);
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::BrokerId;
    use tokio::time::sleep;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(3);

    fn response(boot_id: u64) -> VerifiedProcess {
        VerifiedProcess { boot_id, address: "db2:7400".into(), dialed_at: Instant::now() }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_later_response_decides_against_a_new_process() {
        for (responder, expected) in [
            (Some(2), Verification::Verified),
            (Some(1), Verification::OtherProcess),
            (None, Verification::NoResponse),
        ] {
            let verifier = ProcessVerifier::default();
            verifier.record_response(&response(1));
            let dial = async {
                verifier.wait_for_request().await;
                sleep(LIMIT / 2).await;
                if let Some(boot_id) = responder {
                    verifier.record_response(&response(boot_id));
                }
            };

            assert_eq!(tokio::join!(verifier.verify(2, LIMIT), dial).0, expected);
            assert_eq!(verifier.is_verified(1), expected != Verification::Verified);
            assert!(!verifier.has_request());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn process_is_reported_from_its_second_rejection_until_it_stops_connecting() {
        let verifier = ProcessVerifier::default();
        let report = DuplicateProcess {
            peer: BrokerId(2),
            source_address: "10.0.0.9:7400".into(),
            registered_address: "db2:7400".into(),
            is_member_responding: true,
        };
        for expected in [(false, 0), (true, 1), (false, 1)] {
            assert_eq!(
                (verifier.record_rejection(7, Some(report.clone())), verifier.duplicates().len()),
                expected
            );
        }

        sleep(DUPLICATE_REPORT_WINDOW).await;
        assert_eq!(verifier.duplicates(), []);
    }
}
