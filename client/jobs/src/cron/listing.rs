//! The result of a read across schedules, in which one undecodable value must not hide the other schedules.

use std::collections::BTreeSet;

use sequor_client::{
    KvError,
    stored::{DecodeError, ReservedKey},
};

/// The items that could be decoded, and an error for each key that could not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing<T> {
    /// The decoded items.
    pub items: Vec<T>,
    /// The keys whose items are missing. The caller must report them.
    pub decode_errors: Vec<DecodeError>,
}

impl<T> Default for Listing<T> {
    fn default() -> Self {
        Self { items: Vec::new(), decode_errors: Vec::new() }
    }
}

impl<T> Listing<T> {
    /// Returns the items, provided that none is missing.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Decode`] for the first undecodable key.
    pub fn try_into_items(self) -> Result<Vec<T>, KvError> {
        self.decode_errors.into_iter().next().map_or(Ok(self.items), |error| Err(error.into()))
    }

    /// Returns the names of the schedules that have an undecodable key. Nothing may be decided about them.
    pub(super) fn undecodable_schedules(&self) -> BTreeSet<String> {
        self.decode_errors
            .iter()
            .filter_map(|error| Some(ReservedKey::parse(&error.key)?.name.to_owned()))
            .collect()
    }

    /// Adds an item, if any, or the error of its key. Returns all other errors.
    pub(super) fn push(&mut self, read: Result<Option<T>, KvError>) -> Result<(), KvError> {
        match read {
            Ok(item) => self.items.extend(item),
            Err(KvError::Decode(error)) => self.decode_errors.push(error),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
