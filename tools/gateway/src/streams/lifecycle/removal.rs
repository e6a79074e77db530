//! Deleting streams. The data of one that has forks stay until the last of them is deleted.

use sequor_client::{Compare, Keys, Relation, Step, Transaction, protocol::ProducerId};

use crate::{streams::{storage::{about::About, keys}, name::Name, Found, Streams}, server::refusal::Refusal};

impl Streams {
    /// Deletes a stream.
    ///
    /// # Errors
    /// 404, 410, or if the cluster does not answer.
    pub(crate) async fn delete(&self, name: &Name) -> Result<(), Refusal> {
        let found = self.find_living(name).await?;
        self.remove(&found).await?;
        if let Some(expiry) = &found.about.expiry {
            // It would end by itself.
            let _later = self.shared.client.revoke(ProducerId(expiry.lease)).await;
        }
        Ok(())
    }

    /// Deletes this stream, if it is still there, and those that were deleted before and were kept for it alone.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn remove(&self, found: &Found) -> Result<(), Refusal> {
        if self.remove_one(found, false).await?
            && let Err(refusal) = self.keeper().remove_sources(&found.about).await
        {
            tracing::warn!("what {} was a fork of is deleted, and stays: {refusal:?}", found.place.name);
        }
        Ok(())
    }

    async fn remove_sources(&self, about: &About) -> Result<(), Refusal> {
        for inherited in about.inherited.iter().rev() {
            let place = inherited.place()?;
            let source = self.look(&place.name).await?;
            if let Some(source) = source.filter(|one| one.place == place && one.about.deleted) {
                self.remove_one(&source, true).await?;
            }
        }
        Ok(())
    }

    /// Whether the stream is gone with its data. It is not if forks need them.
    async fn remove_one(&self, found: &Found, is_deleted: bool) -> Result<bool, Refusal> {
        let Found { place, about, modified } = found;
        let key = keys::about(&place.name);
        let is_same = || Compare::Modified(Keys::One(key.clone()), Relation::Equal, *modified);
        let mut all = Transaction::new()
            .when(is_same())
            .when(Compare::Version(place.forks(), Relation::Equal, 0))
            .then(Step::delete(Keys::One(key.clone())))
            .then(Step::delete(Keys::One(place.ends())))
            .then(Step::delete(place.data()))
            .then(Step::delete(place.parts()))
            .then(Step::delete(place.producers()))
            .then(Step::delete(place.all_numbers()));
        for inherited in &about.inherited {
            all = all.then(Step::delete(Keys::One(inherited.place()?.fork(place))));
        }
        let done = self.transact(all).await?;
        match done.unmet {
            None => return Ok(true),
            // Somebody else was faster.
            Some(unmet) if unmet.compare == 0 => return Ok(false),
            Some(_) if is_deleted => return Ok(false),
            Some(_) => {}
        }
        let deleted = About { deleted: true, expiry: None, ..(**about).clone() };
        let value = serde_json::to_vec(&deleted).expect("it has string keys");
        let hidden = Transaction::new()
            .when(is_same())
            .then(Step::put(key.clone(), value))
            .then(Step::delete(Keys::One(place.ends())))
            .then(Step::delete(Keys::One(place.alive())))
            .then(Step::delete(place.producers()))
            .then(Step::delete(place.all_numbers()));
        let done = self.transact(hidden).await?;
        if done.unmet.is_none() {
            // The last fork may have gone meanwhile, and did not know that nobody needs the data.
            if let Some(found) = self.look(&place.name).await?.filter(|found| found.place == *place) {
                return Box::pin(self.remove_one(&found, true)).await;
            }
        }
        Ok(false)
    }
}
