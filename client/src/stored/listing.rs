//! The result of a read across objects, in which one undecodable value must not hide the other objects.

use std::collections::BTreeSet;

use super::DecodeError;
use crate::KvError;

/// The items that could be decoded, and an error for each key that could not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing<T> {
    /// The decoded items.
    pub items: Vec<T>,
    /// The keys whose items are missing or incomplete. The caller must report them.
    pub decode_errors: Vec<DecodeError>,
}

impl<T> Default for Listing<T> {
    fn default() -> Self {
        Self { items: Vec::new(), decode_errors: Vec::new() }
    }
}

impl<T> FromIterator<Result<T, DecodeError>> for Listing<T> {
    fn from_iter<I: IntoIterator<Item = Result<T, DecodeError>>>(results: I) -> Self {
        let mut listing = Self::default();
        for result in results {
            match result {
                Ok(item) => listing.items.push(item),
                Err(error) => listing.decode_errors.push(error),
            }
        }
        listing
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

    /// Returns the names of the objects that have an undecodable key.
    #[must_use]
    pub fn undecodable_names(&self) -> BTreeSet<String> {
        self.decode_errors.iter().filter_map(|error| Some(error.object_name()?.to_owned())).collect()
    }

    /// Adds an item, if any, or the error of its key.
    ///
    /// # Errors
    ///
    /// Returns the error of `read`, unless it is [`KvError::Decode`].
    pub fn push(&mut self, read: Result<Option<T>, KvError>) -> Result<(), KvError> {
        match read {
            Ok(item) => self.items.extend(item),
            Err(KvError::Decode(error)) => self.decode_errors.push(error),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
