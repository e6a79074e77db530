//! The health of a client's connection to its cluster, for programs that want to tell their users why they wait.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    network::trouble::{LinkError, Outlook},
    protocol::{BrokerId, Class, Member, Refusal, Response},
};

/// The connection to the cluster, as this client knows it. Watch it with [`Client::health`](crate::Client::health).
///
/// The library recovers by itself in every case. Use this only to tell people why they wait.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Health {
    /// The leader. None while the client knows no leader. Nothing is read or written then.
    pub leader: Option<BrokerId>,
    /// The reason if the leader temporarily refuses requests, for example because its disk is full. None as soon as the
    /// leader carries out a request again.
    pub refusal: Option<Refusal>,
    /// The last error of each broker without a connection.
    pub(crate) troubles: BTreeMap<BrokerId, Arc<LinkError>>,
    /// Whether any broker has ever answered.
    pub(crate) connected: bool,
    /// They change without news to those who watch.
    pub(crate) stats: crate::Stats,
}

impl Health {
    /// Whether there is a leader, and it carries out requests.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.leader.is_some() && self.refusal.is_none()
    }

    /// The most serious error of the brokers without a connection.
    #[must_use]
    pub fn trouble(&self) -> Option<Arc<LinkError>> {
        self.troubles.values().max_by_key(|trouble| trouble.outlook()).cloned()
    }

    /// The best that can be hoped of any of these brokers. Where one refuses for good, those that are silent are
    /// waited for no longer than those that are absent.
    pub(crate) fn outlook(&self, brokers: &[Member]) -> Outlook {
        let of = |broker: &Member| self.troubles.get(&broker.id).map_or(Outlook::Open, |why| why.outlook());
        let best = brokers.iter().map(of).min().unwrap_or(Outlook::Open);
        let is_refused = brokers.iter().any(|broker| of(broker) == Outlook::Hopeless);
        if best == Outlook::Silent && is_refused { Outlook::Absent } else { best }
    }

    /// Takes who leads now. Whether that is news.
    pub(crate) fn led_by(&mut self, leader: Option<BrokerId>) -> bool {
        let is_news = self.leader != leader;
        if is_news {
            (self.leader, self.refusal) = (leader, None);
        }
        is_news
    }

    /// Takes what a broker said. Whether that is news.
    pub(crate) fn heard(&mut self, response: &Response) -> bool {
        let refusal = match response {
            Response::Refused(refusal) if refusal.class() == Class::Later => Some(refusal),
            // A leader that can do nothing else still says these.
            Response::Refused(_)
            | Response::Alive(_)
            | Response::Status(_)
            | Response::LeaderChanged(_)
            | Response::MembersChanged(_) => return false,
            _ => None,
        };
        let is_news = self.refusal.as_ref() != refusal;
        if is_news {
            self.refusal = refusal.cloned();
        }
        is_news
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{Appended, Epoch, Offset, Resource};

    #[test]
    fn a_silent_broker_does_not_hide_for_long_that_another_one_refuses() {
        let address = || "db1:7400".to_owned();
        let silent = || LinkError::Silent { address: address() };
        let refused = || LinkError::Hello(Refusal::Unavailable);
        let absent = || LinkError::Socket(std::io::ErrorKind::Unsupported.into());
        for (troubles, outlook) in [
            (vec![], Outlook::Open),
            (vec![refused()], Outlook::Open),
            (vec![silent(), silent()], Outlook::Silent),
            (vec![silent(), absent()], Outlook::Silent),
            (vec![silent(), refused()], Outlook::Absent),
            (vec![absent(), refused()], Outlook::Absent),
            (vec![refused(), refused()], Outlook::Hopeless),
        ] {
            let brokers = [1, 2].map(|id| Member { id: BrokerId(id), address: address() });
            let troubles = (1..).map(BrokerId).zip(troubles.into_iter().map(Arc::new)).collect();
            let health = Health { troubles, ..Health::default() };
            assert_eq!(health.outlook(&brokers), outlook, "{health:?}");
        }
    }

    #[test]
    fn a_refusal_lasts_until_something_is_done_or_another_leads() {
        let full = Response::Refused(Refusal::Full { lacking: Resource::Disk, segment_bytes: 1 });
        let written = Appended {
            first: Offset(0),
            count: 1,
            epoch: Epoch(1),
            duplicate: false,
            end: Offset(1),
            rest: Vec::new(),
        };
        let taken = Response::Appended(written);
        let mut health = Health::default();
        assert!(health.led_by(Some(BrokerId(1))) && health.is_good());
        assert!(health.heard(&full) && !health.heard(&full) && !health.is_good());
        assert!(!health.heard(&Response::Refused(Refusal::Retired)) && !health.is_good());
        assert!(health.heard(&taken) && health.is_good());
        assert!(health.heard(&full) && health.led_by(Some(BrokerId(2))) && health.is_good());
        assert!(health.led_by(None) && !health.is_good());
    }
}
