//! The group member on whose behalf a transactional producer works.

use sequor_client::{Kv, RangeQuery, Revision, stored::kinds};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{coordinator::StoredGroup, group::Group, group_id::GroupId};
use crate::kafka::error::Result;

/// A member of a group. A client can choose a long id, so only its hash is stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::kafka) struct LinkedMember {
    group: GroupId,
    id_hash: u64,
}

impl LinkedMember {
    pub(in crate::kafka) fn new(group: &GroupId, member_id: &str) -> Self {
        Self { group: group.clone(), id_hash: xxh3_64(member_id.as_bytes()) }
    }

    /// Returns whether the member waits for its assignment, and no partition of its group has had a new owner since
    /// the revision `since`. No other member is then taking over from it.
    pub(in crate::kafka) async fn awaits_assignment(&self, kv: &Kv, since: Revision) -> Result<bool> {
        let Group::Classic(group) = StoredGroup::load(kv, &self.group).await?.group else { return Ok(false) };
        if !group.is_syncing() || !group.members().iter().any(|it| xxh3_64(it.id.as_bytes()) == self.id_hash)
        {
            return Ok(false);
        }
        let owner_keys = RangeQuery::new(self.group.keys_of_all_partitions(kinds::GROUP_MEMBER)).keys_only();
        Ok(kv.all(owner_keys).await?.page.items.iter().all(|owner| owner.modified < since))
    }
}
