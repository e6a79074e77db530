//! Benchmarks the leader's evaluation of appends: each is evaluated against the speculative state, then applied to it.

use criterion::{BatchSize, Criterion, Throughput};
use sequor_state::state_machine::{EvaluationResult, Operation, StateMachine};

use crate::shared_workload::{append_operation, apply_appends, state_with_producer};

/// Number of requests per measurement: as many as one event-loop iteration may handle.
const REQUESTS: u64 = 256;

pub(crate) fn bench(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("admission");
    for records in [1_usize, 100] {
        // Fill the producer's deduplication window first, as in steady state.
        let (mut state, producer) = state_with_producer();
        apply_appends(&mut state, producer, 0, REQUESTS, records);
        let first = REQUESTS * records as u64;
        let next = |number| append_operation(producer, first + number * records as u64, records, REQUESTS);
        let requests: Vec<Operation> = (0..REQUESTS).map(next).collect();
        group.throughput(Throughput::Elements(REQUESTS));
        group.bench_function(format!("{REQUESTS} requests of/{records}"), |bencher| {
            bencher.iter_batched(
                || state.clone(),
                |speculative_state| evaluate_and_apply(speculative_state, &requests),
                BatchSize::SmallInput,
            );
        });
    }
    group.finish();
}

fn evaluate_and_apply(mut speculative_state: StateMachine, requests: &[Operation]) -> StateMachine {
    for request in requests {
        let EvaluationResult::Write(effect) = speculative_state.evaluate(request) else {
            panic!("the append has the next sequence number")
        };
        speculative_state.apply_unchecked(&effect);
    }
    speculative_state
}
