//! The form in which ACLs compare reserved keys.
//!
//! A rule covers an object's keys of all kinds, which are not adjacent and which the brokers do not know. With the kind
//! left empty, those keys form one range.
//!
//! ```text
//!   \0group\0offset\0billing\0         ──►  \0group\0\0billing\0
//!   \0group\0dead-letter\0billing\0…   ──►  \0group\0\0billing\0…
//! ```

use std::borrow::Cow;

use bytes::Bytes;

use crate::KeyRange;

/// Returns `\0NAMESPACE\0`, if the key starts with it.
#[must_use]
pub fn namespace_prefix(key: &[u8]) -> Option<&[u8]> {
    key.starts_with(b"\0").then(|| prefix_through_next_zero(key, 1))?
}

/// Returns `\0NAMESPACE\0KIND\0`, if the key starts with it.
#[must_use]
pub fn kind_prefix(key: &[u8]) -> Option<&[u8]> {
    prefix_through_next_zero(key, namespace_prefix(key)?.len())
}

fn prefix_through_next_zero(key: &[u8], start: usize) -> Option<&[u8]> {
    let length = key[start..].iter().position(|byte| *byte == 0)?;
    Some(&key[..=start + length])
}

/// Returns the first key after all keys with `prefix`, which must end with a zero byte.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    [&prefix[..prefix.len() - 1], b"\x01"].concat()
}

/// Returns a reserved key with an empty kind. Returns any other key unchanged.
fn key_without_kind(key: &[u8]) -> Cow<'_, [u8]> {
    match namespace_prefix(key).zip(kind_prefix(key)) {
        Some((namespace, kind)) => [namespace, b"\0", &key[kind.len()..]].concat().into(),
        None => key.into(),
    }
}

/// Returns a range that contains each of `keys` with an empty kind, or `None` unless all of them are in one
/// namespace.
#[must_use]
pub fn range_without_kind(keys: &KeyRange) -> Option<KeyRange> {
    let convert = |bound: &[u8]| Bytes::from(key_without_kind(bound).into_owned());
    let (from, until) = match keys {
        KeyRange::One(one) => return kind_prefix(one).map(|_| KeyRange::One(convert(one))),
        KeyRange::Between { from, until } => (from, until.as_ref()?),
    };

    let namespace = namespace_prefix(from).filter(|namespace| *until <= prefix_end(namespace))?;
    let all_names = [namespace, b"\0"].concat();
    Some(match kind_prefix(from) {
        Some(kind) if until.starts_with(kind) => KeyRange::between(convert(from), convert(until)),
        Some(kind) if *until == prefix_end(kind) => KeyRange::between(convert(from), prefix_end(&all_names)),
        _ => KeyRange::prefix(all_names),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn reserved_key() -> impl Strategy<Value = Vec<u8>> {
        let rest = prop::collection::vec(prop::sample::select(&b"\0\0\x01ab"[..]), 0..7);
        (prop::sample::select(&["\0", "\0a\0", "\0a\0b\0"][..]), rest)
            .prop_map(|(start, rest)| [start.as_bytes(), &rest].concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]

        /// Otherwise a range could reach keys that the principal may not access one by one.
        #[test]
        fn converted_range_contains_each_converted_key(mut keys in prop::array::uniform3(reserved_key())) {
            keys.sort();
            let [from, inner, until] = keys;
            let keys = KeyRange::between(from, until);
            let is_selected = keys.contains(&inner) && kind_prefix(&inner).is_some();
            if let Some(converted) = range_without_kind(&keys).filter(|_| is_selected) {
                prop_assert!(converted.contains(&key_without_kind(&inner)));
            }
        }
    }
}
