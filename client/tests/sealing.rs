//! How a producer gives numbers up, step by step: a session whose broker is the test itself.

use std::time::Duration;

use sequor_client::core::{
    AppendRefused, Config, Event, Failure, Fate, Numbers, ProducerKey, ProducerOptions, Session, Time,
    Transmit, WRITES_IN_FLIGHT_MAX,
};
use sequor_client::protocol::{
    Appended, BrokerId, Epoch, Feature, Member, Offset, Producer, ProducerId, Producers, Refusal, Request,
    RequestId, Resolve, Resolved, Response, Sequence, Span, Token,
    batch::{Batch, BatchBuilder},
};

use crate::greeting::{CLUSTER, hello};

const BROKER: BrokerId = BrokerId(1);
const PRODUCER: ProducerId = ProducerId(9);

/// The only broker, played by hand.
struct Played {
    session: Session,
    now: Time,
    key: ProducerKey,
}

impl Played {
    /// A producer that is open, whose next number is 10.
    fn open(numbers: Numbers, from: Option<Sequence>) -> Self {
        let member = Member { id: BROKER, address: "broker:7400".into() };
        let mut session = Session::new(Config::new(CLUSTER, vec![member]), 1, Time(0));
        let key = session.open_producer(
            Time(0),
            "name",
            ProducerOptions { from, numbers, ..ProducerOptions::default() },
            Time(30_000_000),
        );
        let mut played = Self { session, now: Time(1), key };
        played.connect();
        let (id, request) = played.request();
        assert!(matches!(request, Request::ListProducers(_)));
        played.answer(id, Response::Producers(Producers { producers: vec![state([0; 16])], next: None }));
        let (id, Request::Open(open)) = played.request() else { panic!("it opens what it has looked up") };
        played.answer(id, Response::Opened(state(open.instance.0)));
        while played.event().is_some_and(|event| !matches!(event, Event::Opened { .. })) {}
        played
    }

    fn connect(&mut self) {
        while !matches!(self.session.poll_transmit(), Some(Transmit::Connect { .. })) {
            self.pass(Duration::from_millis(5));
        }
        self.session.handle_connected(self.now, BROKER, &hello(BROKER, Some(BROKER), Vec::new()));
    }

    fn pass(&mut self, time: Duration) {
        self.now = self.now.after(time);
        self.session.handle_timeout(self.now);
    }

    fn append(&mut self, values: &[&str], patience: Duration) -> Result<Sequence, AppendRefused> {
        let mut batch = BatchBuilder::new();
        values.iter().for_each(|value| batch.push_value(None, value.as_bytes(), 5).unwrap());
        self.session.append(self.now, self.key, batch, self.now.after(patience))
    }

    /// The next request, within a second.
    fn request(&mut self) -> (RequestId, Request) {
        for _ in 0..200 {
            match self.session.poll_transmit() {
                Some(Transmit::Request { id, request, .. }) => return (id, request),
                Some(other) => panic!("not a request: {other:?}"),
                None => self.pass(Duration::from_millis(5)),
            }
        }
        panic!("no request within a second");
    }

    fn batch(&mut self) -> (RequestId, Batch) {
        let (id, request) = self.request();
        let Request::Append(append) = request else { panic!("not an append: {request:?}") };
        (id, Batch::parse(append.batch).unwrap())
    }

    fn seal(&mut self) -> (RequestId, Sequence) {
        let (id, request) = self.request();
        let Request::Resolve(Resolve { producer: PRODUCER, epoch: Epoch(4), sequence, seal: true }) = request
        else {
            panic!("not a seal: {request:?}");
        };
        (id, sequence)
    }

    fn answer(&mut self, id: RequestId, response: Response) {
        self.session.handle_response(self.now, BROKER, id, response);
    }

    fn refuse(&mut self, id: RequestId, refusal: Refusal) {
        self.answer(id, Response::Refused(refusal));
    }

    fn event(&mut self) -> Option<Event> {
        self.session.poll_event()
    }

    /// Takes the next event, which tells the outcome of a batch: its first number, how many numbers it has, and its
    /// fate.
    fn fate(&mut self) -> Option<(u64, u32, Fate)> {
        match self.event()? {
            Event::Concluded { first, count, fate, .. } => Some((first.0, count, fate)),
            other => panic!("not the end of a batch: {other:?}"),
        }
    }
}

fn state(instance: [u8; 16]) -> Producer {
    Producer {
        name: "name".into(),
        id: PRODUCER,
        epoch: Epoch(4),
        instance: sequor_client::protocol::Instance(instance),
        next: Sequence(10),
        batches: Vec::new(),
        sealed: Vec::new(),
        given_up: 0,
        retired: false,
        note: String::new(),
    }
}

/// By the producer that is open here.
fn written(first: u64, count: u32, duplicate: bool) -> Response {
    written_by(Epoch(4), first, count, duplicate)
}

fn written_by(epoch: Epoch, first: u64, count: u32, duplicate: bool) -> Response {
    let (first, end, rest) = (Offset(first), Offset(first + u64::from(count)), Vec::new());
    Response::Appended(Appended { first, count, epoch, duplicate, end, rest })
}

fn for_good() -> Refusal {
    Refusal::Unsupported { what: Feature::Codec(7) }
}

const PATIENCE: Duration = Duration::from_secs(4);

#[test]
fn what_is_refused_for_good_is_sealed_before_it_is_said_and_the_next_number_follows() {
    let mut played = Played::open(Numbers::Own, None);
    assert_eq!(played.append(&["a", "b"], PATIENCE), Ok(Sequence(10)));
    assert_eq!(played.append(&["c"], PATIENCE), Ok(Sequence(12)));
    let (first, _) = played.batch();
    let (second, _) = played.batch();
    played.refuse(first, for_good());
    played.refuse(second, Refusal::SequenceGap { expected: Sequence(10), found: Sequence(12) });
    assert_eq!(played.event(), None, "a refusal speaks of one attempt");
    let (seal, through) = played.seal();
    assert_eq!(through, Sequence(11));
    played.answer(seal, Response::Resolved(Resolved::Sealed));
    let Some((10, 2, Fate::Failed(why))) = played.fate() else {
        panic!("sealed: it has failed for certain");
    };
    assert_eq!(why, Failure::Refused(for_good()));
    let (again, batch) = played.batch();
    assert_eq!(batch.first_sequence(), Sequence(12));
    played.answer(again, written(70, 1, false));
    assert!(matches!(played.fate(), Some((12, _, Fate::Written(_)))));
}

/// No broker answers twice, so the simulator cannot show this.
#[test]
fn answers_that_come_twice_or_out_of_order_give_each_batch_one_outcome() {
    let mut played = Played::open(Numbers::Own, None);
    for value in ["a", "b"] {
        played.append(&[value], PATIENCE).unwrap();
    }
    let (first, second) = (played.batch().0, played.batch().0);
    for (id, offset) in [(second, 71), (second, 71), (first, 70), (first, 70)] {
        played.answer(id, written(offset, 1, false));
    }
    let outcomes = std::iter::from_fn(|| played.fate()).map(|outcome| match outcome {
        (number, _, Fate::Written(place)) => (number, place.first.0),
        other => panic!("{other:?}"),
    });
    let mut outcomes: Vec<_> = outcomes.collect();
    outcomes.sort_unstable();
    assert_eq!(outcomes, [(10, 70), (11, 71)]);
}

#[test]
fn a_batch_is_sent_again_after_each_refusal_that_passes() {
    let mut played = Played::open(Numbers::Own, None);
    played.append(&["a"], PATIENCE).unwrap();
    let (busy, nobody) = (Refusal::Busy { limit_bytes: 1 }, Refusal::NotLeader { leader: None });
    for refusal in [Refusal::Unavailable, busy, Refusal::OutcomeUnknown, nobody] {
        let (id, _) = played.batch();
        (0..2).for_each(|_| played.refuse(id, refusal.clone()));
        assert_eq!(played.event(), None, "{refusal:?}");
        assert!(played.session.next_timeout() > played.now, "a session that is never content runs hot");
    }
    let (id, _) = played.batch();
    played.answer(id, written(70, 1, false));
    assert!(matches!(played.fate(), Some((10, 1, Fate::Written(_)))));
}

#[test]
fn a_refusal_waits_for_the_batches_before_it() {
    let mut played = Played::open(Numbers::Own, None);
    played.append(&["a"], PATIENCE).unwrap();
    played.append(&["b"], PATIENCE).unwrap();
    let (first, _) = played.batch();
    let (second, _) = played.batch();
    played.refuse(second, for_good());
    assert_eq!(played.session.poll_transmit(), None, "to seal the second now would kill the first");
    played.answer(first, written(70, 1, false));
    assert!(matches!(played.fate(), Some((10, _, Fate::Written(_)))));
    assert_eq!(played.seal().1, Sequence(11));
}

#[test]
fn what_was_written_after_all_is_sent_once_more_and_recognised() {
    let mut played = Played::open(Numbers::Own, None);
    played.append(&["a", "b"], PATIENCE).unwrap();
    let _lost = played.batch();
    played.session.handle_disconnected(played.now, BROKER);
    played.connect();
    let (id, _) = played.batch();
    played.refuse(id, for_good());
    let (seal, _) = played.seal();
    played.answer(seal, Response::Resolved(Resolved::Committed { offset: Some(Offset(51)), epoch: None }));
    assert_eq!(played.event(), Some(Event::Connected { broker: BROKER }));
    assert_eq!(played.event(), None, "somebody else may have written these numbers");
    let (id, batch) = played.batch();
    assert_eq!((batch.first_sequence(), batch.count()), (Sequence(10), 2));
    played.answer(id, written(50, 2, true));
    assert!(matches!(
        played.fate(),
        Some((_, _, Fate::Written(Appended { first: Offset(50), duplicate: true, .. })))
    ));
}

#[test]
fn a_batch_is_given_up_so_early_that_there_is_time_to_seal_it() {
    let mut played = Played::open(Numbers::Own, None);
    let begun = played.now;
    played.append(&["a"], PATIENCE).unwrap();
    while played.now < begun.after(PATIENCE.mul_f32(0.74)) {
        played.pass(Duration::from_millis(5));
        while let Some(transmit) = played.session.poll_transmit() {
            assert!(
                !matches!(transmit, Transmit::Request { request: Request::Resolve(_), .. }),
                "{transmit:?}"
            );
        }
    }
    let (seal, through) = played.seal();
    assert!(played.now < begun.after(PATIENCE));
    assert_eq!(through, Sequence(10));
    played.answer(seal, Response::Resolved(Resolved::Sealed));
    let failed = played.fate();
    assert!(matches!(failed, Some((_, _, Fate::Failed(Failure::DeadlinePassed { .. })))), "{failed:?}");
    assert_eq!(played.append(&["b"], PATIENCE), Ok(Sequence(11)), "the producer goes on behind it");
}

#[test]
fn a_seal_without_an_answer_leaves_it_unknown() {
    let mut played = Played::open(Numbers::Own, None);
    let begun = played.now;
    played.append(&["a"], PATIENCE).unwrap();
    while played.now < begun.after(PATIENCE) {
        assert_eq!(played.event(), None);
        played.pass(Duration::from_millis(5));
        while played.session.poll_transmit().is_some() {}
    }
    assert!(matches!(played.fate(), Some((_, _, Fate::Unknown { .. }))));
    assert_eq!(played.append(&["b"], PATIENCE), Err(AppendRefused::Broken));
}

#[test]
fn numbers_that_mean_something_are_never_given_up() {
    let mut played = Played::open(Numbers::Kept, None);
    let begun = played.now;
    played.append(&["a"], PATIENCE).unwrap();
    while played.now < begun.after(PATIENCE) {
        played.pass(Duration::from_millis(5));
        while let Some(transmit) = played.session.poll_transmit() {
            assert!(
                !matches!(transmit, Transmit::Request { request: Request::Resolve(_), .. }),
                "{transmit:?}"
            );
        }
    }
    assert!(matches!(played.fate(), Some((_, _, Fate::Unknown { .. }))));
}

#[test]
fn a_seal_that_finds_the_name_taken_fails_what_is_not_written() {
    let mut played = Played::open(Numbers::Own, None);
    played.append(&["a"], PATIENCE).unwrap();
    let (id, _) = played.batch();
    played.refuse(id, for_good());
    let (seal, _) = played.seal();
    let fenced = Refusal::Fenced { by: Epoch(5), at: Offset(60), next: Sequence(10) };
    played.refuse(seal, fenced.clone());
    let Some((_, _, Fate::Failed(Failure::Refused(why)))) = played.fate() else { panic!("it has failed") };
    assert_eq!(why, fenced);
    assert_eq!(played.append(&["b"], PATIENCE), Err(AppendRefused::Fenced { by: Epoch(5) }));
}

#[test]
fn a_batch_that_is_partly_written_is_cut_there() {
    let mut played = Played::open(Numbers::Kept, Some(Sequence(7)));
    assert_eq!(played.append(&["h", "i", "j", "k", "l"], PATIENCE), Ok(Sequence(7)));
    let (id, _) = played.batch();
    played.refuse(id, Refusal::PartlyCommitted { up_to: Sequence(10) });
    let (lower, batch) = played.batch();
    assert_eq!((batch.first_sequence(), batch.count()), (Sequence(7), 3));
    let places = vec![Span { offset: Offset(44), count: 1, epoch: Epoch(2) }];
    let (first, end) = (Offset(40), Offset(50));
    let appended = Appended { first, count: 3, epoch: Epoch(3), duplicate: true, end, rest: places.clone() };
    played.answer(lower, Response::Appended(appended));
    let (upper, batch) = played.batch();
    assert_eq!((batch.first_sequence(), batch.count()), (Sequence(10), 2));
    let values: Vec<_> = batch.records().map(|record| record.unwrap()).collect();
    assert_eq!(values[0].value.as_deref(), Some(&b"k"[..]));
    assert_eq!(values[0].timestamp, 5, "a record keeps its time");
    played.answer(upper, written(60, 2, false));
    let Some((7, 3, Fate::Written(Appended { first: Offset(40), rest, .. }))) = played.fate() else {
        panic!("the lower part is acknowledged");
    };
    assert_eq!(rest, places);
    let upper = played.fate();
    assert!(matches!(upper, Some((10, 2, Fate::Written(_)))), "{upper:?}");
}

#[test]
fn what_another_epoch_wrote_is_not_called_ours_however_equal_it_is() {
    let mut played = Played::open(Numbers::Own, None);
    played.append(&["tick"], PATIENCE).unwrap();
    let (id, _) = played.batch();
    played.answer(id, written_by(Epoch(5), 50, 1, true));
    assert_eq!(played.event(), None);
    // Numbers from before it was opened mean something outside: there the epoch is told, and equal content counts.
    let mut played = Played::open(Numbers::Kept, Some(Sequence(9)));
    played.append(&["line 9"], PATIENCE).unwrap();
    let (id, _) = played.batch();
    played.answer(id, written_by(Epoch(3), 50, 1, true));
    assert!(matches!(
        played.fate(),
        Some((_, _, Fate::Written(Appended { epoch: Epoch(3), duplicate: true, .. })))
    ));
}

#[test]
fn numbers_from_before_are_known_without_their_content_and_later_ones_are_not() {
    let mut played = Played::open(Numbers::Kept, Some(Sequence(7)));
    played.append(&["h"], PATIENCE).unwrap();
    let (id, _) = played.batch();
    played.refuse(id, Refusal::AlreadyCommitted { next: Sequence(10) });
    assert!(matches!(played.fate(), Some((7, 1, Fate::Known))));

    // Of a batch with both, each part is judged by itself.
    let mut played = Played::open(Numbers::Kept, Some(Sequence(8)));
    played.append(&["i", "j", "k"], PATIENCE).unwrap();
    for count in [3, 2, 1] {
        let (id, batch) = played.batch();
        assert_eq!(batch.count(), count);
        played.refuse(id, Refusal::AlreadyCommitted { next: Sequence(30) });
    }
    assert!(matches!(played.fate(), Some((8, 2, Fate::Known))));
    assert!(matches!(played.fate(), Some((10, 1, Fate::Unknown { .. }))));

    let mut played = Played::open(Numbers::Own, None);
    played.append(&["k"], PATIENCE).unwrap();
    let (id, _) = played.batch();
    played.refuse(id, Refusal::AlreadyCommitted { next: Sequence(30) });
    let event = played.fate();
    assert!(
        matches!(event, Some((_, _, Fate::Unknown { .. }))),
        "somebody else wrote it, or we did: {event:?}"
    );
}

#[test]
fn a_batch_that_is_sealed_in_the_middle_is_cut_around_it() {
    let mut played = Played::open(Numbers::Own, Some(Sequence(5)));
    played.append(&["f", "g", "h", "i", "j"], PATIENCE).unwrap();
    let (id, _) = played.batch();
    let sealed = Refusal::Sealed { first: Sequence(6), end: Sequence(8) };
    played.refuse(id, sealed.clone());
    let parts: Vec<_> = (0..3).map(|_| played.batch()).collect();
    let cuts: Vec<_> = parts.iter().map(|(_, batch)| (batch.first_sequence().0, batch.count())).collect();
    assert_eq!(cuts, [(5, 1), (6, 2), (8, 2)]);
    played.answer(parts[0].0, written(30, 1, true));
    played.refuse(parts[1].0, sealed);
    played.answer(parts[2].0, written(33, 2, true));
    assert!(matches!(played.fate(), Some((5, _, Fate::Written(_)))));
    assert!(matches!(played.fate(), Some((6, 2, Fate::Failed(_)))));
    assert!(matches!(played.fate(), Some((8, 2, Fate::Written(_)))));
}

#[test]
fn what_a_fenced_producer_repeated_is_still_found_where_it_lies() {
    let mut played = Played::open(Numbers::Kept, Some(Sequence(8)));
    played.append(&["i", "j", "k"], PATIENCE).unwrap();
    let (id, _) = played.batch();
    let fenced = Refusal::Fenced { by: Epoch(5), at: Offset(60), next: Sequence(10) };
    played.refuse(id, fenced);
    assert!(matches!(played.fate(), Some((10, 1, Fate::Failed(_)))));
    assert_eq!(played.event(), None, "what it repeats may be written");
    let (id, repeated) = played.batch();
    assert_eq!((repeated.first_sequence(), repeated.count()), (Sequence(8), 2));
    played.answer(id, written(40, 2, true));
    assert!(matches!(played.fate(), Some((8, 2, Fate::Written(_)))));
}

/// Somebody else may have had the lock in between.
#[test]
fn a_batch_that_waits_behind_others_is_not_sent_with_a_later_token() {
    let mut played = Played::open(Numbers::Own, None);
    let in_flight = ProducerOptions::default().in_flight_batches;
    (0..=in_flight).for_each(|_| _ = played.append(&["a"], PATIENCE).unwrap());
    let sent: Vec<_> = (0..in_flight).map(|_| played.batch().0).collect();
    assert_eq!(played.session.poll_transmit(), None, "as many are in flight as may be");
    played.session.carry(Token(5), Vec::new()).unwrap();
    played.answer(sent[0], written(10, 1, false));
    let Some(Transmit::Request { request: Request::Append(_), context, .. }) = played.session.poll_transmit()
    else {
        panic!("there is room for the last one");
    };
    assert_eq!(context.tokens, []);
}

#[test]
fn producers_share_the_limit_of_writes_in_flight_and_take_turns() {
    let mut played = Played::open(Numbers::Own, None);
    let window = WRITES_IN_FLIGHT_MAX / 2;
    let options = ProducerOptions { in_flight_batches: window, ..ProducerOptions::default() };
    let keys = [1, 2, 3].map(|producer| {
        let key = played.session.open_session(played.now, PATIENCE, options, Time::NEVER);
        let (id, _) = played.request();
        played.answer(id, Response::SessionOpened(Producer { id: ProducerId(producer), ..state([0; 16]) }));
        key
    });
    for key in keys {
        played.key = key;
        (0..=window).for_each(|_| _ = played.append(&["a"], PATIENCE).unwrap());
    }
    let sent: Vec<_> = (0..WRITES_IN_FLIGHT_MAX).map(|_| played.batch().0).collect();
    assert_eq!(played.session.poll_transmit(), None);
    played.answer(sent[0], written(10, 1, false));
    assert_eq!(played.batch().1.producer(), ProducerId(3), "it has not had a turn yet");
    assert_eq!(played.session.poll_transmit(), None);
}
