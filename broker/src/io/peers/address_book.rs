//! The addresses at which this broker dials its peers. Each one was chosen by an operator: the source address of a
//! connection is never dialed.
//!
//! | source | applies |
//! |---|---|
//! | *pending*: `sequor member readdress` has written it | until a leader has had the time to register it |
//! | *announced*: the peer's hello has the address that its log registers | if its index exceeds that of the next row |
//! | *registered*: the membership in this broker's log | otherwise |
//!
//! Announcements let a broker find the members that were added or moved while it was down. They do not help a copy of a
//! broker, because its log registers the address of the original.
//!
//! After a move, the file `addresses` keeps the registered addresses. A restart from an older checkpoint therefore does
//! not return to the old address, where the old machine may still respond. It is a sections file with one section,
//! which has a [`StoredAddresses`] in postcard encoding.

use std::{collections::BTreeMap, time::Instant};

use sequor_protocol::BrokerId;
use sequor_state::cluster::members::ClusterMembership;
use sequor_wal::{
    CorruptionDetails, Disk, Index, IoPriority,
    sections_file::{FileSection, MultiSectionFile, MultiSectionFileError},
};
use serde::{Deserialize, Serialize};

use crate::{
    core::RegisteredAddress,
    io::{error_chain::format_error_chain, limits::ADDRESS_REGISTRATION_TIMEOUT},
};

const ADDRESSES_FILE: &str = "addresses";

/// The content of the file `addresses`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredAddresses {
    registered: BTreeMap<BrokerId, RegisteredAddress>,
    pending: BTreeMap<BrokerId, String>,
}

/// The address of each member, as far as this broker knows it.
#[derive(Debug, Default)]
pub(in crate::io) struct AddressBook {
    stored: StoredAddresses,
    announced: BTreeMap<BrokerId, RegisteredAddress>,
    /// Since when this broker has been ready while addresses are pending.
    ready_since: Option<Instant>,
}

impl AddressBook {
    /// Loads the stored addresses. An unreadable file is logged and skipped, because the log has the addresses too.
    pub(in crate::io) fn load(disk: &dyn Disk) -> Self {
        let stored = read_file(disk).unwrap_or_else(|error| {
            tracing::warn!(
                error = format_error_chain(&error.into_corruption(ADDRESSES_FILE)),
                "this broker uses the addresses in its log; if you have just run `sequor member readdress`, repeat it"
            );
            StoredAddresses::default()
        });
        Self { stored, ..Self::default() }
    }

    /// Replaces the file, which blocks for a few milliseconds.
    pub(super) fn save(&self, disk: &dyn Disk) -> Result<(), MultiSectionFileError> {
        let content = postcard::to_stdvec(&self.stored).expect("writing to memory cannot fail");
        let file = MultiSectionFile { sections: vec![FileSection::new(1, content)] };
        file.save(disk, ADDRESSES_FILE, &IoPriority::high())
    }

    /// Returns the address at which a member is dialed.
    pub(in crate::io) fn address_of(&self, member: BrokerId) -> Option<String> {
        self.stored.pending.get(&member).or_else(|| Some(&self.newest(member)?.address)).cloned()
    }

    /// Returns a member's address according to this broker's log.
    pub(in crate::io) fn registered(&self, member: BrokerId) -> Option<&RegisteredAddress> {
        self.stored.registered.get(&member)
    }

    fn newest(&self, member: BrokerId) -> Option<&RegisteredAddress> {
        self.announced.get(&member).into_iter().chain(self.registered(member)).max_by_key(|known| known.index)
    }

    /// Records the membership as of the entry `index`. Returns whether a member has moved.
    pub(in crate::io) fn record_members(&mut self, members: &ClusterMembership, index: Index) -> bool {
        let mut has_moved = false;
        for member in members.iter().map(|entry| &entry.member) {
            if self.registered(member.id).is_none_or(|known| known.index <= index) {
                let current = RegisteredAddress { address: member.address.clone(), index };
                let previous = self.stored.registered.insert(member.id, current);
                has_moved |= previous.is_some_and(|previous| previous.address != member.address);
            }
        }

        self.stored.registered.retain(|id, _| !members.has_left(*id));
        self.announced.retain(|id, _| !members.has_left(*id));
        has_moved
    }

    /// Records the address in a peer's hello, if it shows a change that this broker has not applied yet.
    pub(in crate::io) fn record_announcement(&mut self, peer: BrokerId, announced: &RegisteredAddress) {
        let is_outdated =
            |known: &RegisteredAddress| known.index < announced.index && known.address != announced.address;
        if self.newest(peer).is_none_or(is_outdated) {
            self.announced.insert(peer, announced.clone());
        }
    }

    /// Drops the address that a peer has announced, because nothing responds there.
    pub(in crate::io) fn forget_announcement(&mut self, peer: BrokerId) {
        self.announced.remove(&peer);
    }

    /// Returns the addresses that an operator has set offline, and that no leader has registered yet.
    pub(super) fn pending(&self) -> &BTreeMap<BrokerId, String> {
        &self.stored.pending
    }

    /// Replaces the pending addresses.
    pub(super) fn set_pending(&mut self, addresses: BTreeMap<BrokerId, String>) {
        self.stored.pending = addresses;
    }

    /// Drops the pending addresses once they are registered, or once the leader has evidently other ones. Otherwise
    /// they would undo a later `sequor member move`. Returns whether it dropped them.
    pub(super) fn finish_pending(&mut self, is_ready: bool, now: Instant) -> bool {
        if !is_ready || self.stored.pending.is_empty() {
            self.ready_since = None;
            return false;
        }

        let mut unregistered = self.stored.pending.clone();
        unregistered.retain(|id, address| self.registered(*id).is_none_or(|known| known.address != *address));
        let deadline = *self.ready_since.get_or_insert(now) + ADDRESS_REGISTRATION_TIMEOUT;
        if unregistered.is_empty() {
            tracing::info!("the cluster has registered the addresses of `sequor member readdress`");
        } else if now < deadline && unregistered.keys().any(|id| self.registered(*id).is_some()) {
            return false;
        } else {
            tracing::warn!(
                ?unregistered,
                "the cluster has not registered some addresses of `sequor member readdress`, so this broker uses \
                 those of `sequor member list`; change them with `sequor member move`"
            );
        }
        self.stored.pending.clear();
        true
    }
}

fn read_file(disk: &dyn Disk) -> Result<StoredAddresses, MultiSectionFileError> {
    let Some(file) = MultiSectionFile::load(disk, ADDRESSES_FILE)? else {
        return Ok(StoredAddresses::default());
    };
    let content = file.sections.first().map(FileSection::content).unwrap_or_default();
    postcard::from_bytes(&content).map_err(|error| {
        let expected = "the addresses of the members".into();
        CorruptionDetails { file: ADDRESSES_FILE.into(), offset: 0, expected, found: error.to_string() }
            .into()
    })
}

#[cfg(test)]
mod tests {
    use sequor_state::cluster::initial_state::{ClusterWideSettings, InitialClusterConfig, Member};
    use sequor_wal::disk::memory::MemoryDisk;

    use super::*;

    const PEER: BrokerId = BrokerId(1);

    fn member_at(address: &str) -> ClusterMembership {
        let member = Member { id: PEER, address: address.into(), certificate_fingerprint: [1; 32] };
        ClusterMembership::initial(
            &InitialClusterConfig::new(vec![member], ClusterWideSettings::default()).unwrap(),
        )
    }

    #[test]
    fn address_with_the_highest_index_applies() {
        let mut book = AddressBook::default();
        book.record_members(&member_at("b:1"), 10);
        for (address, index, expected) in [("a:1", 9, "b:1"), ("b:1", 99, "b:1"), ("c:1", 20, "c:1")] {
            book.record_announcement(PEER, &RegisteredAddress { address: address.into(), index });
            assert_eq!(book.address_of(PEER).unwrap(), expected);
        }

        book.record_members(&member_at("d:1"), 21);
        assert_eq!(book.address_of(PEER).unwrap(), "d:1");
    }

    #[test]
    fn restart_from_an_older_checkpoint_keeps_the_new_address() {
        let disk = MemoryDisk::new();
        let mut book = AddressBook::default();
        assert!(!book.record_members(&member_at("old:1"), 0));
        assert!(book.record_members(&member_at("new:1"), 10));
        book.save(&disk).unwrap();

        let mut book = AddressBook::load(&disk);
        assert!(!book.record_members(&member_at("old:1"), 0));
        assert_eq!(book.address_of(PEER).unwrap(), "new:1");
    }

    #[test]
    fn pending_address_expires_only_under_a_leader() {
        let mut book = AddressBook::default();
        book.record_members(&member_at("registered:1"), 10);
        book.set_pending([(PEER, "pending:1".to_owned())].into());

        let start = Instant::now();
        for (step, is_ready) in [(0, true), (1, false), (2, false), (3, true)] {
            assert!(!book.finish_pending(is_ready, start + ADDRESS_REGISTRATION_TIMEOUT * step));
            assert_eq!(book.address_of(PEER).unwrap(), "pending:1");
        }
        assert!(book.finish_pending(true, start + ADDRESS_REGISTRATION_TIMEOUT * 4));
        assert_eq!(book.address_of(PEER).unwrap(), "registered:1");
    }
}
