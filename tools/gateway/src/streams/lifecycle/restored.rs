//! Streams that have come with a backup. The old cluster may have gone on after it. So there can be readers whose
//! offsets stand for messages that are not here, and caches that have others than there are now.
//!
//! The first gateway that meets such a stream takes it over, in one transaction:
//!
//! | | |
//! |---|---|
//! | its offsets | have another line from now on. Those with the old one hold up to the end of the backup |
//! | a stream that expires | gets a new lease, because a restore ends all of them |
//!
//! Nobody writes to a stream before that. So it ends where the backup has ended.

use sequor_client::{Compare, Keys, Relation, Step, Transaction, protocol::ProducerId};

use crate::{streams::{storage::{about::{Expiry, ExpiryRule}, keys}, Found, Streams}, server::refusal::Refusal};

impl Streams {
    /// Takes over a stream of an older history. None if it was deleted meanwhile.
    ///
    /// # Errors
    /// If neither the gateway nor the caller may write it, or the cluster does not answer.
    pub(crate) async fn take_over(&self, found: &Found) -> Result<Option<Found>, Refusal> {
        // Who only reads it may not write it.
        match self.keeper().try_to_take_over(found).await {
            Err(refusal) if refusal.is_for_want_of_a_rule() && self.caller().is_some() => {
                self.try_to_take_over(found).await.map_err(|_| refusal)
            }
            taken => taken,
        }
    }

    async fn try_to_take_over(&self, found: &Found) -> Result<Option<Found>, Refusal> {
        let Found { place, about, modified } = found;
        let (end, _) = self.end(found).await?;
        let mut about = about.restored(self.shared.history, end);
        let key = keys::about(&place.name);
        let is_same = Compare::Modified(Keys::One(key.clone()), Relation::Equal, *modified);
        let mut transaction = Transaction::new().when(is_same);
        let mut granted = None;
        if let Some(Expiry { rule, .. }) = &about.expiry
            && !self.is_over(rule).await?
        {
            let expiry = self.begin_expiry(rule.clone()).await?;
            let lease = ProducerId(expiry.lease);
            for key in [place.alive(), place.ends()] {
                transaction = transaction.then(Step::put(key, "").with_lease(lease));
            }
            (about.expiry, granted) = (Some(expiry), Some(lease));
        }
        let value = serde_json::to_vec(&about).expect("it has string keys");
        let done = self.transact(transaction.then(Step::put(key, value))).await;
        let now = self.look_as_it_is(&place.name).await?;
        let expiry = now.as_ref().and_then(|now| now.about.expiry.as_ref());
        if let Some(lease) = granted.filter(|lease| expiry.is_none_or(|expiry| expiry.lease != lease.0)) {
            // Another gateway was faster. The lease ends by itself if this fails.
            let _ended = self.shared.client.revoke(lease).await;
        }
        done?;
        Ok(now)
    }

    /// Whether a stream with this rule has expired since the backup. How long one was idle before that is not known.
    async fn is_over(&self, rule: &ExpiryRule) -> Result<bool, Refusal> {
        match rule {
            ExpiryRule::At(moment) => Ok(self.until(*moment).await?.is_zero()),
            ExpiryRule::Idle(_) => Ok(false),
        }
    }
}
