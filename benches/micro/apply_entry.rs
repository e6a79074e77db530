//! Benchmarks applying an entry: it is decoded, and each effect is evaluated again, compared with its recorded result,
//! and applied.

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput};
use sequor_state::{
    entry_effects::{EntryDataHeader, EntryEffectIter, FEATURE_LEVEL, encode_entry_data},
    state_machine::StateMachine,
};

use crate::shared_workload::{apply_appends, state_with_producer};

const HEADER: EntryDataHeader = EntryDataHeader { feature_level: FEATURE_LEVEL, log_time_ms: 1, wall_ms: 1 };

pub(crate) fn bench(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("apply");
    for (requests, records) in [(1, 1), (256, 1), (16, 100), (7, 1000)] {
        let (mut state, producer) = state_with_producer();
        apply_appends(&mut state, producer, 0, requests, records);
        let applied = state.clone();
        let next = apply_appends(&mut state, producer, requests * records as u64, requests, records);
        group.throughput(Throughput::Elements(requests));
        group.bench_function(format!("encode/{requests} x {records}"), |bencher| {
            bencher.iter(|| encode_entry_data(HEADER, &next));
        });

        let entry = encode_entry_data(HEADER, &next);
        group.bench_function(format!("apply/{requests} x {records}"), |bencher| {
            bencher.iter_batched(
                || applied.clone(),
                |state| apply_entry(state, entry.clone()),
                BatchSize::SmallInput,
            );
        });
    }
    group.finish();
}

fn apply_entry(mut state: StateMachine, entry: Bytes) -> StateMachine {
    for effect in EntryEffectIter::from_entry_data(entry).expect("the entry was just encoded") {
        state
            .apply(&effect.expect("the entry was just encoded"))
            .expect("the effect was evaluated against this state");
    }
    state
}
