//! The workload that all micro-benchmarks share: batches of one producer, and a state machine in which that producer is
//! open.

use bytes::Bytes;
use sequor_client::protocol::{
    BrokerId, Epoch, Instance, OpenProducerRequest, ProducerId, Response, Sequence,
    batch::{Batch, BatchBuilder},
};
use sequor_state::{
    cluster::initial_state::{ClusterWideSettings, InitialClusterConfig, Member},
    entry_effects::{AppendOp, EntryEffect},
    state_machine::{EvaluationResult, Operation, StateMachine},
};

/// Size of a record's value in bytes.
pub(crate) const VALUE_BYTES: usize = 128;

/// Returns a state machine with one open producer, and that producer's ID.
pub(crate) fn state_with_producer() -> (StateMachine, ProducerId) {
    let member =
        Member { id: BrokerId(1), address: "localhost:7400".into(), certificate_fingerprint: [1; 32] };
    let initial_config = InitialClusterConfig::new(vec![member], ClusterWideSettings::default())
        .expect("one member is a cluster");
    let mut machine = StateMachine::new(&initial_config);
    let open =
        OpenProducerRequest { name: "bench".into(), instance: Instance([1; 16]), expected_epoch: Epoch(0) };
    let open = Operation::OpenProducer(open);
    let EvaluationResult::Write(effect) = machine.evaluate(&open) else { panic!("the name is free") };
    let Response::OpenProducer(producer) = machine.apply_unchecked(&effect) else { panic!("it was opened") };
    (machine, producer.id)
}

/// Returns an encoded batch of `records` records whose sequence numbers start at `first`.
pub(crate) fn encoded_batch(producer: ProducerId, first: u64, records: usize) -> Bytes {
    let mut builder = BatchBuilder::new();
    for _ in 0..records {
        builder.push_value(None, &[0x5a; VALUE_BYTES], 1).expect("the batch has capacity");
    }
    builder.seal(producer, Epoch(1), Sequence(first))
}

/// Returns an append operation as the broker receives it.
pub(crate) fn append_operation(
    producer: ProducerId,
    first: u64,
    records: usize,
    in_flight: u64,
) -> Operation {
    let batch = Batch::parse(encoded_batch(producer, first, records)).expect("the batch was just built");
    let first_unacked = Sequence(first.saturating_sub(in_flight * records as u64));
    Operation::Append(AppendOp::new(batch, first_unacked))
}

/// Evaluates and applies `requests` appends, and returns their effects.
pub(crate) fn apply_appends(
    machine: &mut StateMachine,
    producer: ProducerId,
    first: u64,
    requests: u64,
    records: usize,
) -> Vec<EntryEffect> {
    let write = |number: u64| {
        let append = append_operation(producer, first + number * records as u64, records, requests);
        let EvaluationResult::Write(effect) = machine.evaluate(&append) else {
            panic!("the append has the next sequence number")
        };
        machine.apply_unchecked(&effect);
        effect
    };
    (0..requests).map(write).collect()
}
