//! Fuzzes the decoding of entry data, and the application of its effects to the state machine.

use bytes::Bytes;
use sequor_state::{
    entry_effects::{EntryDataHeader, EntryDecodeError, EntryEffect, EntryEffectIter, encode_entry_data},
    state_machine::StateMachine,
};

use super::core::initial_config;

/// About 9,000 years. The log time is the running time of a cluster, so the state machine adds to it without a check.
const LOG_TIME_MAX_MS: u64 = 1 << 48;

/// Decodes the input as a sequence of entries, each with a length prefix (u16, little endian), and applies them to one
/// state machine.
pub fn effects(data: &[u8]) {
    let mut machine = StateMachine::new(&initial_config());
    let mut rest = data;
    let mut placed_transactions = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk::<2>() {
        let entry;
        (entry, rest) = after.split_at(usize::from(u16::from_le_bytes(*length)).min(after.len()));
        match decode_entry(&Bytes::copy_from_slice(entry)) {
            Ok((header, effects)) => {
                check_round_trip(header, &effects);
                apply_entry(&mut machine, header, &effects);

                // Unlike a leader, the input can place the runs of a transaction without ending it.
                placed_transactions.extend(effects.iter().filter_map(|effect| match effect {
                    EntryEffect::Placement(placed) => Some(placed.op.run_id().transaction),
                    _ => None,
                }));
                if placed_transactions.iter().all(|id| machine.staging().get(*id).is_none()) {
                    machine.check_invariants();
                }
            }
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
}

fn decode_entry(data: &Bytes) -> Result<(EntryDataHeader, Vec<EntryEffect>), EntryDecodeError> {
    let effects = EntryEffectIter::from_entry_data(data.clone())?;
    Ok((effects.header, effects.collect::<Result<_, _>>()?))
}

/// Checks that the encoding is stable. The input can differ from it: postcard accepts overlong integers, and the
/// decoder relies on the checksum of the entry instead of those inside it.
fn check_round_trip(header: EntryDataHeader, effects: &[EntryEffect]) {
    let encoded = encode_entry_data(header, effects);
    let (header, effects) = decode_entry(&encoded).expect("an encoded entry can be decoded");
    assert_eq!(encode_entry_data(header, &effects), encoded);
}

fn apply_entry(machine: &mut StateMachine, header: EntryDataHeader, effects: &[EntryEffect]) {
    let before = machine.log_time_ms();
    let log_time_ms = header.log_time_ms.min(LOG_TIME_MAX_MS);
    assert_eq!(machine.begin_entry(1, log_time_ms, header.wall_ms), log_time_ms >= before);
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
