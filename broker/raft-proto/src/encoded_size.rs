//! Computes the protobuf-encoded size of messages. Raft uses it to limit message sizes and uncommitted data.

use protobuf::Message;

use crate::eraftpb::{ConfChange, ConfChangeSingle, ConfChangeV2, Entry};

impl Message for Entry {
    fn compute_size(&self) -> u32 {
        let Self { entry_type, term, index, data, context } = self;
        integer_field_size(*entry_type as u64)
            + integer_field_size(*term)
            + integer_field_size(*index)
            + bytes_field_size(data)
            + bytes_field_size(context)
    }
}

impl Message for ConfChange {
    fn compute_size(&self) -> u32 {
        let Self { change_type, node_id, context, id } = self;
        integer_field_size(*change_type as u64)
            + integer_field_size(*node_id)
            + bytes_field_size(context)
            + integer_field_size(*id)
    }
}

impl Message for ConfChangeV2 {
    fn compute_size(&self) -> u32 {
        let Self { transition, changes, context } = self;
        let change_size = |change: &ConfChangeSingle| {
            integer_field_size(change.change_type as u64) + integer_field_size(change.node_id)
        };
        let changes_size: u32 = changes.iter().map(|one| length_delimited_size(change_size(one))).sum();
        integer_field_size(*transition as u64) + changes_size + bytes_field_size(context)
    }
}

/// Returns the encoded size of an integer field. Protobuf omits fields that are 0.
fn integer_field_size(value: u64) -> u32 {
    if value == 0 { 0 } else { 1 + varint_size(value) }
}

/// Returns the encoded size of a bytes field. Protobuf omits empty fields.
fn bytes_field_size(value: &[u8]) -> u32 {
    let length = u32::try_from(value.len()).expect("an entry is smaller than 4 GiB");
    if length == 0 { 0 } else { length_delimited_size(length) }
}

/// Returns the size of a length-delimited field: a tag, the length, and `length` bytes.
fn length_delimited_size(length: u32) -> u32 {
    1 + varint_size(length.into()) + length
}

/// Returns the size of `value` as a varint, which has seven bits per byte.
fn varint_size(value: u64) -> u32 {
    (u64::BITS - (value | 1).leading_zeros()).div_ceil(7)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use protobuf::Message as _;

    use crate::{
        eraftpb::{ConfChange, ConfChangeType, ConfChangeV2, Entry, EntryType},
        new_conf_change_single,
    };

    #[test]
    fn default_messages_have_size_zero() {
        assert_eq!(Entry::default().compute_size(), 0);
        assert_eq!(ConfChange::default().compute_size(), 0);
        assert_eq!(ConfChangeV2::default().compute_size(), 0);
    }

    #[test]
    fn integer_field_size_is_tag_plus_varint() {
        for (index, bytes) in [(1, 2), (127, 2), (128, 3), (16_383, 3), (16_384, 4), (u64::MAX, 11)] {
            assert_eq!(Entry { index, ..Entry::default() }.compute_size(), bytes, "{index}");
        }
    }

    #[test]
    fn bytes_field_size_is_tag_plus_length_plus_data() {
        for (length, bytes) in [(1, 3), (127, 129), (128, 131), (20_000, 20_004)] {
            let data = Bytes::from(vec![7; length]);
            assert_eq!(Entry { data: data.clone(), ..Entry::default() }.compute_size(), bytes, "{length}");
            assert_eq!(Entry { context: data, ..Entry::default() }.compute_size(), bytes, "{length}");
        }
    }

    /// The protobuf encoding of this entry is `08 02 10 05 18 ac 02 22 03 61 62 63`.
    #[test]
    fn entry_size_is_the_sum_of_its_fields() {
        let entry = Entry {
            entry_type: EntryType::EntryConfChangeV2,
            term: 5,
            index: 300,
            data: Bytes::from_static(b"abc"),
            ..Entry::default()
        };
        assert_eq!(entry.compute_size(), 12);
    }

    /// The protobuf encoding of this change is `12 02 10 01 12 04 08 01 10 02`. Default values are omitted, but an
    /// empty nested message still has a tag and a length.
    #[test]
    fn each_nested_change_is_length_delimited() {
        let changes = vec![
            new_conf_change_single(1, ConfChangeType::AddNode),
            new_conf_change_single(2, ConfChangeType::RemoveNode),
        ];
        assert_eq!(ConfChangeV2 { changes, ..ConfChangeV2::default() }.compute_size(), 10);
        let changes = vec![new_conf_change_single(0, ConfChangeType::AddNode)];
        assert_eq!(ConfChangeV2 { changes, ..ConfChangeV2::default() }.compute_size(), 2);
    }
}
