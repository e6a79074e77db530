//! Property tests that compare the state machine with simple reference models.

use sequor_state::ops::ExtendSessions;

use super::*;

/// An action in a random run. Names, instances, epochs and sequence numbers come from small ranges, so that they
/// collide.
#[derive(Clone, Debug)]
enum Action {
    Open { name: u8, instance: u8, expected: u64 },
    Append { name: u8, epoch: u64, first: u64, contents: Vec<u8> },
    Abort { name: u8, epoch: u64, through: u64 },
    Retire { name: u8, epoch: u64 },
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let opens = (0..3u8, 0..3u8, 0..5u64).prop_map(|(name, instance, expected)| Action::Open {
        name,
        instance,
        expected,
    });
    let appends = (0..3u8, 0..5u64, 0..12u64, prop::collection::vec(0..2u8, 1..4))
        .prop_map(|(name, epoch, first, contents)| Action::Append { name, epoch, first, contents });
    let aborts =
        (0..3u8, 0..5u64, 0..14u64).prop_map(|(name, epoch, through)| Action::Abort { name, epoch, through });
    let retirements = (0..3u8, 0..5u64).prop_map(|(name, epoch)| Action::Retire { name, epoch });
    prop::collection::vec(prop_oneof![20 => opens, 80 => appends, 20 => aborts, 1 => retirements], 1..120)
}

/// A reference model of the producer rules. It is as simple as possible, and evicts nothing.
#[derive(Default)]
struct Model {
    producers: Vec<ModelProducer>,
    log: Vec<(u8, u64, u8)>,
}

struct ModelProducer {
    name: u8,
    epoch: u64,
    instance: u8,
    /// The first sequence number and the content of every batch.
    batches: Vec<(u64, Vec<u8>)>,
    /// For each sequence number, the offset at which it is written, or `None` if it was aborted.
    offset_by_sequence: Vec<Option<u64>>,
    /// For each sequence number, the epoch that wrote or aborted it.
    writer_epochs: Vec<u64>,
    is_retired: bool,
}

/// The result that the model expects for an action.
#[derive(Debug, PartialEq)]
enum Expected {
    Write,
    /// A duplicate of the batch at this offset.
    Duplicate(u64),
    /// The records are already written, with other batch boundaries.
    Rebatched,
    /// The sequence number is already written at this offset, or aborted (`None`).
    Resolved(Option<u64>),
    Reject,
}

impl Model {
    fn find_producer(&mut self, name: u8) -> Option<&mut ModelProducer> {
        self.producers.iter_mut().find(|producer| producer.name == name)
    }

    fn producer_id(&self, name: u8) -> u64 {
        self.producers.iter().position(|producer| producer.name == name).map_or(99, |at| at as u64 + 1)
    }

    fn open_producer(&mut self, name: u8, instance: u8, expected: u64) -> bool {
        let Some(producer) = self.find_producer(name) else {
            if expected == 0 {
                let new = ModelProducer {
                    name,
                    epoch: 1,
                    instance,
                    batches: Vec::new(),
                    offset_by_sequence: Vec::new(),
                    writer_epochs: Vec::new(),
                    is_retired: false,
                };
                self.producers.push(new);
            }
            return expected == 0;
        };

        let granted = !producer.is_retired && producer.instance != instance && producer.epoch == expected;
        if granted {
            producer.epoch += 1;
            producer.instance = instance;
        }
        granted
    }

    fn append(&mut self, name: u8, epoch: u64, first: u64, contents: &[u8]) -> Expected {
        let end = self.log.len() as u64;
        let Some(producer) = self.find_producer(name).filter(|producer| !producer.is_retired) else {
            return Expected::Reject;
        };

        let next = producer.offset_by_sequence.len() as u64;
        let sequences = first..first + contents.len() as u64;
        let outcomes: Vec<_> =
            sequences.clone().filter_map(|n| producer.offset_by_sequence.get(n as usize).copied()).collect();
        if outcomes.contains(&None) {
            return Expected::Reject;
        }

        if outcomes.len() == contents.len() {
            if sequences.clone().any(|number| producer.writer_epochs[number as usize] > epoch) {
                return Expected::Reject;
            }
            return match producer.batches.iter().find(|(f, c)| *f == first && c.len() == contents.len()) {
                Some((_, same)) if same == contents => {
                    Expected::Duplicate(outcomes[0].expect("no sequence number is aborted"))
                }
                Some(_) => Expected::Reject,
                None => Expected::Rebatched,
            };
        }

        if first != next || epoch != producer.epoch {
            return Expected::Reject;
        }

        producer.batches.push((first, contents.to_vec()));
        producer.offset_by_sequence.extend((end..).take(contents.len()).map(Some));
        producer.writer_epochs.resize(producer.offset_by_sequence.len(), epoch);
        self.log.extend(contents.iter().zip(first..).map(|(content, sequence)| (name, sequence, *content)));
        Expected::Write
    }

    fn abort(&mut self, name: u8, epoch: u64, through: u64) -> Expected {
        let Some(producer) = self.find_producer(name).filter(|producer| !producer.is_retired) else {
            return Expected::Reject;
        };
        if let Some(outcome_of_sequence) = producer.offset_by_sequence.get(through as usize) {
            return Expected::Resolved(*outcome_of_sequence);
        }
        if epoch != producer.epoch {
            return Expected::Reject;
        }

        producer.offset_by_sequence.resize(through as usize + 1, None);
        producer.writer_epochs.resize(producer.offset_by_sequence.len(), epoch);
        Expected::Write
    }

    fn retire(&mut self, name: u8, epoch: u64) -> bool {
        let producer =
            self.find_producer(name).filter(|producer| producer.epoch == epoch && !producer.is_retired);
        producer.map(|producer| producer.is_retired = true).is_some()
    }
}

fn outcome(evaluation: &EvaluationResult) -> Expected {
    match evaluation {
        EvaluationResult::Write(_) => Expected::Write,
        EvaluationResult::AlreadyApplied(Response::Append(appended)) => Expected::Duplicate(appended.first.0),
        EvaluationResult::AlreadyApplied(Response::Resolve(SequenceOutcome::Aborted)) => {
            Expected::Resolved(None)
        }
        EvaluationResult::AlreadyApplied(Response::Resolve(SequenceOutcome::Committed {
            offset, ..
        })) => Expected::Resolved(Some(offset.expect("nothing is evicted here").0)),
        EvaluationResult::Rebatched(_) => Expected::Rebatched,
        EvaluationResult::Reject(_) => Expected::Reject,
        EvaluationResult::AlreadyApplied(other) | EvaluationResult::Commit(_, other) => {
            panic!("unexpected response: {other:?}")
        }
    }
}

proptest! {
    #[test]
    fn state_machine_matches_the_producer_model(steps in actions()) {
        let mut machine = machine();
        let mut model = Model::default();
        for action in steps {
            match action {
                Action::Open { name, instance, expected } => {
                    let evaluation = run_operation(&mut machine, &open_op(&format!("p{name}"), instance + 1, expected));
                    let wrote = matches!(evaluation, EvaluationResult::Write(_));
                    prop_assert_eq!(wrote, model.open_producer(name, instance, expected), "{:?}", evaluation);
                }
                Action::Append { name, epoch, first, contents } => {
                    let values: Vec<String> = contents.iter().map(u8::to_string).collect();
                    let values: Vec<&str> = values.iter().map(String::as_str).collect();
                    let end = model.log.len() as u64;
                    let evaluation =
                        run_operation(&mut machine, &append_op(model.producer_id(name), epoch, first, &values));
                    prop_assert_eq!(outcome(&evaluation), model.append(name, epoch, first, &contents), "{:?}", evaluation);
                    if let EvaluationResult::Write(_) = evaluation {
                        prop_assert_eq!(written_offset(&evaluation), Offset(end));
                    }
                }
                Action::Abort { name, epoch, through } => {
                    let evaluation = run_operation(&mut machine, &abort_op(model.producer_id(name), epoch, through));
                    prop_assert_eq!(outcome(&evaluation), model.abort(name, epoch, through), "{:?}", evaluation);
                }
                Action::Retire { name, epoch } => {
                    let evaluation = run_operation(&mut machine, &retire_op(model.producer_id(name), epoch));
                    let wrote = matches!(evaluation, EvaluationResult::Write(_));
                    prop_assert_eq!(wrote, model.retire(name, epoch), "{:?}", evaluation);
                }
            }
            prop_assert_eq!(machine.end_offset(), Offset(model.log.len() as u64));
            machine = checkpoint_round_trip(&machine);
        }
        for producer in &model.producers {
            let info = machine.producers().describe(&format!("p{}", producer.name)).unwrap();
            prop_assert_eq!((info.next, info.retired),
                (Sequence(producer.offset_by_sequence.len() as u64), producer.is_retired));
            let in_intervals = |at: u64| info.aborted.iter().any(|(first, end)| (first.0..end.0).contains(&at));
            for (at, outcome_of_sequence) in (0..).zip(&producer.offset_by_sequence).filter(|_| !producer.is_retired) {
                prop_assert_eq!(in_intervals(at), outcome_of_sequence.is_none(), "number {} of {:?}", at, info.aborted);
            }
        }
    }

    /// The session model: a session lives until it is expired, which is allowed once its TTL has passed without a
    /// logged keep-alive or an extension. Only the first keep-alive after the grant or an extension is logged.
    #[test]
    fn state_machine_matches_the_session_model(
        actions in prop::collection::vec((0..300u64, 0..5u8, 0..4u8, 500..900u64), 1..100),
    ) {
        struct ModelSession { id: u64, instance: u8, ttl_ms: u64, until_ms: u64, next: u64, is_tracked: bool }
        let mut machine = machine();
        let mut model = Vec::<ModelSession>::new();
        let mut now_ms = 0;
        let mut last_id = 0;
        for (pause_ms, kind, which, ttl_ms) in actions {
            now_ms += pause_ms;
            let at = model.iter().position(|session_model| session_model.instance == which);
            let id = at.map_or(last_id + 9, |at| model[at].id);
            let (operation, expected) = match kind {
                0 => (open_session_op(which, ttl_ms), at.is_none()),
                1 => (keep_alive_op(id), at.is_some_and(|at| !model[at].is_tracked)),
                2 => (append_op(id, 1, at.map_or(0, |at| model[at].next), &["x"]), at.is_some()),
                4 => (Operation::ExtendSessions(ExtendSessions { sessions: vec![ProducerId(id)] }), at.is_some()),
                _ => {
                    let is_due = at.is_some_and(|at| model[at].until_ms <= now_ms);
                    (Operation::EndSession(EndSession::for_expiry(ProducerId(id))), is_due)
                }
            };
            let evaluation = run_operation_at(&mut machine, now_ms, &operation);
            prop_assert_eq!(matches!(evaluation, EvaluationResult::Write(_)), expected, "{:?} at {} ms", evaluation, now_ms);
            match (kind, at) {
                (0, None) => {
                    last_id += 1;
                    let id = last_id;
                    let until_ms = now_ms + ttl_ms;
                    model.push(ModelSession { id, instance: which, ttl_ms, until_ms, next: 0, is_tracked: false });
                }
                (1 | 4, Some(at)) if expected => {
                    model[at].until_ms = now_ms + model[at].ttl_ms;
                    model[at].is_tracked = kind == 1;
                }
                (2, Some(at)) => model[at].next += 1,
                (3, Some(at)) if expected => _ = model.remove(at),
                _ => {}
            }
            prop_assert_eq!(machine.sessions().len(), model.len());
            machine = checkpoint_round_trip(&machine);
        }
    }
}
