//! Validates what a transaction stores for locks, consumer groups and id sequences.
//!
//! This is policy, so it runs only at admission. It examines the writes that the transaction has resulted in, so an add
//! op counts as a put of its sum, and a put that keeps its lease has that lease.
//!
//! An administrator may store a newer format version, a lock entry without a lease, and any reservation. Operators and
//! the authors of client libraries can thus test how programs handle them.

use std::ops::RangeInclusive;

use sequor_protocol::{
    KeyRange, KeyValue, Rejection,
    stored::{
        ConsumerGroupState, Counter, DecodeErrorKind, StoredReservation, StoredValue as _, VALIDATED_TYPES,
        kinds, parse_decimal_suffix,
    },
};

use super::{evaluated_txn::Commit, kv::KeyWrite};
use crate::{
    append::consumer_group_lag::is_within_limits,
    cluster::authorization::Principal,
    ops::{EntryEffect, LoggedOp},
    state_machine::StateMachine,
};

/// The format versions that a later release may use. Text starts with a higher byte.
const NEWER_FORMATS: RangeInclusive<u8> = 2..=31;

/// A rule that a write breaks.
#[derive(Debug)]
enum Violation {
    Undecodable(DecodeErrorKind),
    UnavailableIds,
}

impl Violation {
    const MALFORMED: Self = Self::Undecodable(DecodeErrorKind::Malformed);

    fn is_allowed_for_administrator(&self) -> bool {
        match self {
            Self::Undecodable(DecodeErrorKind::UnknownFormat(format)) => NEWER_FORMATS.contains(format),
            Self::Undecodable(DecodeErrorKind::MissingLease) | Self::UnavailableIds => true,
            Self::Undecodable(_) => false,
        }
    }

    fn reason(&self) -> String {
        match self {
            Self::Undecodable(DecodeErrorKind::UnknownFormat(format)) => {
                format!("its value starts with the byte {format}, which is no format version of this cluster")
            }
            Self::Undecodable(DecodeErrorKind::MissingLease) => "it must be attached to a lease".into(),
            Self::Undecodable(_) => "its suffix, its lease or its value does not fit its kind".into(),
            Self::UnavailableIds => {
                "its ids must be part of a reservation, or be allocated by the same transaction".into()
            }
        }
    }
}

impl StateMachine {
    /// Checks the values that these effects store for locks, consumer groups and id sequences.
    ///
    /// # Errors
    /// Returns [`Rejection::InvalidStoredValue`] for the first key that breaks a rule of `docs/stored-values.md`.
    pub fn check_stored_values(
        &self,
        principal: &Principal,
        effects: &[EntryEffect],
    ) -> Result<(), Rejection> {
        for effect in effects {
            let EntryEffect::Commit(LoggedOp { op: commit, .. }) = effect else { continue };
            for item in reserved_puts(commit) {
                if let Err(violation) = self.check_stored_value(&item, commit)
                    && !(violation.is_allowed_for_administrator()
                        && self.kv.acl().is_administrator(&principal.name))
                {
                    return Err(Rejection::InvalidStoredValue { key: item.key, reason: violation.reason() });
                }
            }
        }
        Ok(())
    }

    fn check_stored_value(&self, item: &KeyValue, commit: &Commit) -> Result<(), Violation> {
        let key = &item.key;
        if kinds::GROUP_OFFSET.contains(key) {
            let group =
                ConsumerGroupState::decode(item).map_err(|error| Violation::Undecodable(error.kind))?;
            let value_bytes = item.value.as_deref().map_or(0, <[u8]>::len);
            return if is_within_limits(&group, value_bytes) { Ok(()) } else { Err(Violation::MALFORMED) };
        }

        let Some(stored_type) = VALIDATED_TYPES.iter().find(|it| it.kind.contains(key)) else {
            return check_marker(item);
        };
        stored_type.check_decodable(item).map_err(|error| Violation::Undecodable(error.kind))?;
        if kinds::ID_RESERVATION.contains(key) {
            self.check_reservation(item, commit)?;
        }
        Ok(())
    }

    /// Checks that a reservation has only ids that no client has used: either those of an existing reservation, or
    /// those by which the same transaction advances the counter.
    fn check_reservation(&self, item: &KeyValue, commit: &Commit) -> Result<(), Violation> {
        let (name, suffix) = kinds::ID_RESERVATION.parse(&item.key).ok_or(Violation::MALFORMED)?;
        let first = parse_decimal_suffix(suffix).ok_or(Violation::MALFORMED)?;
        let end = StoredReservation::decode(item).map_err(|_| Violation::MALFORMED)?.end;
        if end <= first {
            return Err(Violation::MALFORMED);
        }

        let up_to_first = KeyRange::between(kinds::ID_RESERVATION.key(name), [&item.key[..], b"\0"].concat());
        let nearest = self.kv.scan_at_revision(&up_to_first, self.kv.revision(), true).next();
        let existing = nearest.and_then(|(key, _)| self.inline_value::<StoredReservation>(&key));
        if existing.is_some_and(|existing| end <= existing.end) {
            return Ok(());
        }

        let counter_key = kinds::ID_COUNTER.key(name);
        let Counter(before) = self.inline_value(&counter_key).unwrap_or(Counter(0));
        let written = reserved_puts(commit).find(|put| put.key == counter_key);
        let after = written.and_then(|put| Counter::decode(&put).ok());
        let is_new = before <= first && after.is_some_and(|Counter(after)| end <= after);
        if is_new { Ok(()) } else { Err(Violation::UnavailableIds) }
    }
}

/// Checks the markers whose suffix is a number. Accepts all other keys.
fn check_marker(item: &KeyValue) -> Result<(), Violation> {
    let kinds = [kinds::ID_RESERVATION_LEASE, kinds::DEAD_LETTER_RETRY];
    let Some(kind) = kinds.into_iter().find(|kind| kind.contains(&item.key)) else { return Ok(()) };
    kind.parse(&item.key).and_then(|(_, suffix)| parse_decimal_suffix(suffix)).ok_or(Violation::MALFORMED)?;
    if kind == kinds::ID_RESERVATION_LEASE && item.lease.is_none() {
        return Err(Violation::Undecodable(DecodeErrorKind::MissingLease));
    }
    Ok(())
}

/// Returns the reserved keys that a commit writes, with their new values.
fn reserved_puts(commit: &Commit) -> impl Iterator<Item = KeyValue> {
    let mut end = 0;
    commit.key_writes.iter().filter_map(move |write| {
        let KeyWrite::Put { key, bytes, created, version, lease } = write else { return None };
        let start = end;
        end += *bytes as usize;
        key.starts_with(b"\0").then(|| KeyValue {
            key: key.clone(),
            value: Some(commit.concatenated_values.slice(start..end)),
            created: *created,
            modified: commit.base_revision.plus(1),
            version: *version,
            lease: lease.map(Into::into),
        })
    })
}
