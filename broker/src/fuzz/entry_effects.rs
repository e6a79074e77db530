//! Fuzzes the decoding of entry data, and the application of its effects to the state machine.

use bytes::Bytes;
use sequor_state::{
    entry_effects::{self, EntryDecodeError, EntryEffect, EntryEffectIter},
    state_machine::StateMachine,
};

use super::core::initial_config;

/// Decodes the input as a sequence of entries, each with a length prefix (u16, little endian), and applies them to one
/// state machine. If an effect differs from what the state machine evaluates, the evaluated effect is applied instead.
pub fn effects(data: &[u8]) {
    let mut machine = StateMachine::new(&initial_config());
    let mut rest = data;
    while let Some((length, after)) = rest.split_first_chunk::<2>() {
        let entry;
        (entry, rest) = after.split_at(usize::from(u16::from_le_bytes(*length)).min(after.len()));
        match decode_entry(&Bytes::copy_from_slice(entry)) {
            Ok(effects) => apply_entry(&mut machine, &effects),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
}

fn decode_entry(
    data: &Bytes,
) -> Result<(entry_effects::EntryDataHeader, Vec<EntryEffect>), EntryDecodeError> {
    let effects = EntryEffectIter::from_entry_data(data.clone())?;
    let header = effects.header;
    let effects = effects.collect::<Result<Vec<_>, _>>()?;
    assert_eq!(
        &entry_effects::encode_entry_data(header, &effects),
        data,
        "an entry has exactly one encoding"
    );
    Ok((header, effects))
}

fn apply_entry(
    machine: &mut StateMachine,
    (header, effects): &(entry_effects::EntryDataHeader, Vec<EntryEffect>),
) {
    let before = machine.log_time_ms();
    assert_eq!(machine.begin_entry(1, header.log_time_ms, header.wall_ms), header.log_time_ms >= before);
    for effect in effects {
        let state = machine.hash();
        let end = machine.end_offset();
        let Err(mismatch) = machine.apply(effect) else { continue };
        assert_eq!((machine.hash(), machine.end_offset()), (state, end), "a rejected effect changes nothing");
        assert!(!mismatch.to_string().is_empty());
    }

    let again = machine.clone();
    assert_eq!(again.hash(), machine.hash());
}
