//! One example of every message, with every field set to something that can be told apart.

use std::num::NonZeroU32;

use bytes::Bytes;
use sequor_client::core::Transaction;
use sequor_client::protocol::{
    Acks, Activity, Alive, Annotate, Append, Appended, Branch, BrokerHealth, BrokerId, Callers, Certificate,
    Certified, ChangeMember, Changed, Changes, ClientHello, ClientsTurnedAway, Clock, ClusterId, Codec,
    Compare, Context, CopyPiece, Counters, Delivery, End, Epoch, Feature, Field, Filter, Genesis, GetEnd,
    GetStatus, Group, Groups, Guard, Guards, IdempotencyKey, Incarnation, Instance, KeepAlive, KeyValue,
    Keys, Lag, LeaderChanged, Lease, Leases, Limited, Lineage, ListGroups, ListGuards, ListLeases,
    ListMembers, ListProducers, LogKeeper, LogPiece, Member, MemberChange, Members, Moment, Objection,
    Obstacle, Offset, Open, OpenSession, OperationPanics, Partition, Passed, PeerTurnedAway, Piece, Placed,
    Producer, ProducerId, Producers, Purpose, Query, Range, Ranged, Readiness, Reads, Refusal, Relation,
    Remembered, Report, Request, Resolve, Resolved, Resource, Response, Retain, Retained, Retire, Retired,
    Revision, Revoke, Role, Room, Scope, Seat, Seated, SeenUpTo, Selection, Sequence, ServerHello, Span,
    StateHash, StatePiece, Status, Step, StepResult, Subscribe, Timed, Token, Transact, Transacted, Trim,
    Trimmed, Unmet, Usage, Watch, Watching,
    batch::{BatchBuilder, Record},
};

/// Three records: all parts present, a tombstone, an empty value; two timestamps.
pub(crate) fn batch() -> Bytes {
    let mut builder = BatchBuilder::new();
    let full =
        Record::new("value").with_key("key").with_header("name", "content").with_timestamp(1_700_000_000_000);
    builder.push(&full).expect("a few small records fit");
    builder
        .push(&Record::tombstone("gone").with_timestamp(1_700_000_000_000))
        .expect("a few small records fit");
    builder.push(&Record::new("").with_timestamp(1_700_000_000_250)).expect("a few small records fit");
    builder.seal(ProducerId(0x0102), Epoch(3), Sequence(0x0405))
}

/// One record, no key, no timestamp column: the smallest usual batch.
pub(crate) fn small_batch() -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.push(&Record::new("x")).expect("a few small records fit");
    builder.seal(ProducerId(1), Epoch(1), Sequence(0))
}

/// Records that LZ4 makes smaller.
pub(crate) fn packed_batch() -> Bytes {
    let mut builder = BatchBuilder::new().packed(Codec::Lz4);
    for _ in 0..4 {
        builder.push(&Record::new("the same value again and again")).expect("a few small records fit");
    }
    builder.seal(ProducerId(1), Epoch(1), Sequence(0))
}

pub(crate) fn client_hello() -> ClientHello {
    ClientHello {
        version_min: 1,
        version_max: 1,
        cluster: ClusterId([0xc1; 16]),
        lineage: Some(Lineage([0x11; 16])),
        software: "sequor-client 0.1.0".into(),
        impersonates: Some("shop".into()),
    }
}

pub(crate) fn server_hello() -> ServerHello {
    ServerHello {
        version: 1,
        cluster: ClusterId([0xc1; 16]),
        lineage: Lineage([0x11; 16]),
        broker: BrokerId(2),
        incarnation: Incarnation([0x1c; 16]),
        level: 1,
        batch_bytes_max: 983_040,
        in_flight_batches_max: 4096,
        leader: Some(BrokerId(3)),
        log_time_ms: 60_000,
        members: vec![
            Member { id: BrokerId(2), address: "127.0.0.1:7401".into() },
            Member { id: BrokerId(3), address: "127.0.0.1:7402".into() },
        ],
    }
}

pub(crate) fn requests() -> Vec<(&'static str, Context, Request)> {
    let plain = Context { deadline_ms: 5_000, ..Context::default() };
    let full = Context {
        deadline_ms: 30_000,
        tokens: vec![Token(300), Token(301)],
        seen: Some(SeenUpTo { lineage: Lineage([0x11; 16]), end: Offset(1_000), revision: Revision(9) }),
        reads: Reads::Stale,
    };
    let open =
        Open { name: "migrations/db7".into(), instance: Instance([0x15; 16]), expected_epoch: Epoch(2) };
    let append = Append { acks: Acks::Quorum, settled: Sequence(512), batch: batch() };
    let resolve =
        Resolve { producer: ProducerId(0x0102), epoch: Epoch(3), sequence: Sequence(513), seal: true };
    let open_session = OpenSession {
        instance: Instance([0x15; 16]),
        ttl_ms: 10_000,
        purpose: Purpose::Writer,
        chosen: None,
    };
    let retire = Retire { producer: ProducerId(0x0102), epoch: Epoch(3), forget: false };
    let annotate = Annotate { producer: ProducerId(0x0102), note: "ask somebody".into() };
    let producer = Some("migrations/db7".into());
    let partition = Some(Partition { number: 3, of: NonZeroU32::new(8).unwrap() });
    let filter = Filter { producer, keys: Some("orders/".into()), partition };
    let subscribe = Subscribe { from: Offset(70_000), filter };
    let list_producers = ListProducers { from: "migrations/db6".into(), limit: 100 };
    let history = Query::new(Keys::one("config/mode")).at(Revision(8)).limit(10);
    let end_at = |at| Request::GetEnd(GetEnd { at });
    let watch = Watch {
        keys: Keys::prefix("config/"),
        from: Some(Revision(8)),
        snapshot: false,
        previous: true,
        replays: false,
    };
    vec![
        ("open", plain.clone(), Request::Open(open)),
        ("append", full.clone(), Request::Append(append)),
        ("resolve", plain.clone(), Request::Resolve(resolve)),
        ("retire", plain.clone(), Request::Retire(retire)),
        ("list-producers", plain.clone(), Request::ListProducers(list_producers)),
        ("end", full, Request::GetEnd(GetEnd::now())),
        ("status", plain.clone(), Request::GetStatus(GetStatus)),
        ("subscribe", plain.clone(), Request::Subscribe(subscribe)),
        ("open-session", plain.clone(), Request::OpenSession(open_session)),
        ("annotate", plain.clone(), Request::Annotate(annotate)),
        ("transact", plain.clone(), Request::Transact(transact())),
        ("transact-once", plain.clone(), Request::Transact(transact_once())),
        ("range", plain.clone(), Request::Range(Range { query: query(), history: false })),
        ("history", plain.clone(), Request::Range(Range { query: history, history: true })),
        ("trim", plain.clone(), Request::Trim(Trim { before: Offset(70_000), at_once: true })),
        (
            "retain",
            plain.clone(),
            Request::Retain(Retain { oldest: Some(Revision(7)), history_ms: Some(86_400_000) }),
        ),
        ("revoke", plain.clone(), Request::Revoke(Revoke { session: ProducerId(300) })),
        ("list-members", plain.clone(), Request::ListMembers(ListMembers)),
        ("add-member", plain.clone(), Request::ChangeMember(change_member())),
        (
            "copy-state",
            plain.clone(),
            Request::CopyPiece(CopyPiece::State { index: Some(1_000), at: 1 << 20 }),
        ),
        ("copy-log", plain.clone(), Request::CopyPiece(CopyPiece::Log { from: 901, until: 1_100 })),
        (
            "list-leases",
            plain.clone(),
            Request::ListLeases(ListLeases {
                from: ProducerId(300),
                limit: 100,
                keys_from: "b".into(),
                keys: 10,
            }),
        ),
        (
            "list-guards",
            plain.clone(),
            Request::ListGuards(ListGuards { from: Some(Scope::Log), limit: 100 }),
        ),
        (
            "list-groups",
            plain.clone(),
            Request::ListGroups(ListGroups { keys: Keys::prefix("\0position\0") }),
        ),
        ("end-at-offset", plain.clone(), end_at(Moment::Offset(Offset(1_000)))),
        ("end-at-time", plain.clone(), end_at(Moment::Time(1_700_000_000_000))),
        ("watch", plain.clone(), Request::Watch(watch)),
        (
            "keep-alive",
            plain,
            Request::KeepAlive(KeepAlive { sessions: vec![ProducerId(300), ProducerId(301)] }),
        ),
    ]
}

fn change_member() -> ChangeMember {
    let (address, certificate) = ("127.0.0.1:7403".into(), [0xce; 32]);
    let change = MemberChange::Add { address, certificate, replaces: Some(BrokerId(3)) };
    ChangeMember { member: BrokerId(4), change }
}

fn members() -> Members {
    let learner = Seated {
        id: BrokerId(4),
        address: "127.0.0.1:7403".into(),
        seat: Seat::Learner,
        replaces: Some(BrokerId(3)),
        lacks: Some(17),
    };
    let genesis = Genesis {
        lineage: Lineage([0x11; 16]),
        sections: vec![(1, "members".into()), (2, "settings".into())],
    };
    Members { members: vec![learner], newest: BrokerId(4), leader: Some(BrokerId(2)), genesis }
}

fn query() -> Query {
    Query::new(Keys::between("a", "c")).at(Revision(7)).limit(10).descending().keys_only().counted()
}

/// Every condition and every step.
fn transact() -> Transact {
    let key = || Keys::one("config/mode");
    let when = vec![
        Compare::Value(key(), Relation::Equal, "fast".into()),
        Compare::Version(Keys::all(), Relation::NotEqual, 0),
        Compare::Created(key(), Relation::Less, Revision(7)),
        Compare::Modified(key(), Relation::Greater, Revision(6)),
        Compare::Lease(key(), Relation::Equal, ProducerId(300)),
        Compare::End(Relation::Equal, Offset(908)),
    ];
    let steps = vec![
        Step::put("config/mode", "safe").with_previous().with_lease(ProducerId(300)),
        Step::delete(Keys::prefix("jobs/")),
        Step::get(Query::new(key())),
        Step::Guard { scope: Scope::Prefix("jobs/".into()), lease: ProducerId(300) },
        Step::Unguard(Scope::Log),
        Step::add("visits", -2),
    ];
    Transact {
        producer: ProducerId(0x0102),
        epoch: Epoch(3),
        first: Sequence(0x0404),
        count: 4,
        settled: Sequence(512),
        once: None,
        when,
        then: Branch { steps, batch: Some(batch()) },
        otherwise: Branch::default(),
    }
}

fn transact_once() -> Transact {
    let once = IdempotencyKey { id: [0x0c; 16], until_ms: 61_000 };
    Transaction::new().then(Step::put("config/mode", "safe")).once(once)
}

fn key_value() -> KeyValue {
    let (created, modified) = (Revision(5), Revision(7));
    let lease = Some(ProducerId(300));
    KeyValue { key: "config/mode".into(), value: Some("fast".into()), created, modified, version: 2, lease }
}

fn ranged() -> Ranged {
    let selection = Selection { items: vec![key_value()], rest: Some(Keys::prefix("l")), count: Some(3) };
    Ranged { selection, revision: Revision(9), end: Offset(908) }
}

fn producer() -> Producer {
    Producer {
        name: "migrations/db7".into(),
        id: ProducerId(0x0102),
        epoch: Epoch(3),
        instance: Instance([0x15; 16]),
        next: Sequence(520),
        batches: vec![Remembered {
            first: Sequence(512),
            count: 8,
            offset: Offset(900),
            epoch: Epoch(2),
            digest: [0xd1; 16],
        }],
        sealed: vec![(Sequence(100), Sequence(110))],
        given_up: 10,
        retired: false,
        note: "ask somebody".into(),
    }
}

pub(crate) fn responses() -> Vec<(&'static str, Response)> {
    let appended = Appended {
        first: Offset(900),
        count: 8,
        epoch: Epoch(3),
        duplicate: true,
        end: Offset(908),
        rest: vec![Span { offset: Offset(905), count: 3, epoch: Epoch(2) }],
    };
    let lease = Lease {
        session: ProducerId(300),
        ttl_ms: 10_000,
        left_ms: 7_000,
        purpose: Purpose::Lock,
        keys: vec!["alive/a".into(), "alive/b".into()],
        next: Some("alive/c".into()),
    };
    let scope = Scope::Producer("migrations/db7".into());
    let guard = Guard { scope, token: Token(7), lease: ProducerId(300), is_held: true };
    let end =
        End { first: Offset(10), end: Offset(908), revision: Revision(9), lineage: Lineage([0x11; 16]) };
    let log_piece = LogPiece {
        first: 900,
        last: 1_100,
        holds: end,
        next: 903,
        term: 3,
        chain: 0x1234_5678,
        entries: "entries".into(),
    };
    let health = BrokerHealth {
        panics: vec![OperationPanics { operation: "Transact".into(), count: 2 }],
        checkpoint_error: Some("no space left".into()),
        readiness: Readiness::Full(Resource::Disk),
        room: Some(Room { free: 1 << 20, size: 1 << 40 }),
        certificates: vec![Certificate { of: Certified::ClientAuthority, expires: 1_800_000_000 }],
        usage: vec![Usage { of: Limited::Leases, client: Some("billing".into()), count: 7, limit: 200_000 }],
        log_kept_by: LogKeeper::Changes,
        clock: Clock { now_ms: 1_800_000_000_000, ahead_ms: -7 },
        callers: Callers {
            clients: 5,
            clients_max: 4,
            clients_turned_away: vec![ClientsTurnedAway {
                by: Obstacle::Limit,
                times: 3,
                last: "shop".into(),
            }],
            peers_turned_away: vec![PeerTurnedAway { peer: BrokerId(1), why: "why".into() }],
        },
    };
    let activity = Activity {
        version: "0.1.0".into(),
        uptime_ms: 61_000,
        memory: Some(1 << 24),
        writes: 17,
        reads: 18,
        fenced: 19,
        syncs: Timed { count: 20, sum_us: 2_100 },
        commits: Timed { count: 22, sum_us: 23_000 },
    };
    let hashes = vec![StateHash { index: 1000, hash: 0x0123 }];
    let status = Status {
        id: BrokerId(2),
        role: Role::Leader,
        term: 4,
        leader: Some(BrokerId(2)),
        last_index: 33,
        commit: 32,
        applied: 31,
        end: Offset(908),
        lacking: None,
        counters: Counters {
            log_syncs: 1,
            vote_syncs: 2,
            blocks: 3,
            block_bytes: 4,
            proposals: 5,
            batches: 6,
            records: 7,
            removed_bytes: 16,
            duplicates: 8,
            elections_won: 9,
            sends: 10,
            datagrams_sent: 11,
            bytes_sent: 12,
            receives: 13,
            datagrams_received: 14,
            bytes_received: 15,
        },
    };
    let results = vec![
        StepResult::Put { previous: Some(key_value()) },
        StepResult::Deleted { count: 1, previous: vec![key_value()] },
        StepResult::Got(ranged().selection),
        StepResult::Added { sum: 40 },
        StepResult::Forgotten,
    ];
    let transacted = Transacted {
        unmet: Some(Unmet { compare: 1, found: Some(key_value()) }),
        results,
        revision: Revision(9),
        offset: Some(Offset(905)),
        end: Offset(908),
        duplicate: true,
    };
    let changed = Changed { now: key_value(), previous: Some(key_value()) };
    let changes = Changes { begins: true, items: vec![changed], until: Some(Revision(9)) };
    let delivery = Delivery {
        next: Offset(904),
        end: Offset(908),
        names: vec![(ProducerId(0x0102), "migrations/db7".into())],
        chunks: vec![
            [
                Placed { offset: Offset(900), settled: Sequence(520), batch: batch() }.to_bytes(),
                Placed { offset: Offset(903), settled: Sequence(523), batch: small_batch() }.to_bytes(),
            ]
            .concat()
            .into(),
        ],
    };
    vec![
        ("opened", Response::Opened(producer())),
        ("accepted", Response::Accepted(appended.clone())),
        ("appended", Response::Appended(appended)),
        (
            "resolved-committed",
            Response::Resolved(Resolved::Committed { offset: Some(Offset(901)), epoch: Some(Epoch(3)) }),
        ),
        ("resolved-sealed", Response::Resolved(Resolved::Sealed)),
        ("resolved-open", Response::Resolved(Resolved::Open)),
        ("alive", Response::Alive(Alive { ttls_ms: vec![10_000, 0] })),
        ("retirement", Response::Retired(Retired { next: Sequence(520) })),
        (
            "producers",
            Response::Producers(Producers {
                producers: vec![producer()],
                next: Some("migrations/db8".into()),
            }),
        ),
        ("annotated", Response::Annotated(())),
        ("transacted", Response::Transacted(transacted)),
        ("ranged", Response::Ranged(ranged())),
        ("trimmed", Response::Trimmed(Trimmed { first: Offset(70_000) })),
        ("retained", Response::Retained(Retained { oldest: Revision(7), history_ms: 86_400_000 })),
        ("revoked", Response::Revoked(())),
        ("members", Response::Members(members())),
        ("member-changed", Response::MemberChanged(())),
        (
            "state-piece",
            Response::Piece(Piece::State(StatePiece {
                index: 1_000,
                needs: 901,
                total: 5,
                bytes: "state".into(),
            })),
        ),
        ("log-piece", Response::Piece(Piece::Log(log_piece))),
        ("leases", Response::Leases(Leases { leases: vec![lease], next: Some(ProducerId(302)) })),
        ("guards", Response::Guards(Guards { guards: vec![guard], next: Some(Scope::Log) })),
        ("groups", Response::Groups(Groups { lags: vec![lag()], next: Some("\0position\0mails\0".into()) })),
        ("watching", Response::Watching(Watching { revision: Revision(9), oldest: Revision(7) })),
        ("changes", Response::Changes(changes)),
        ("session-opened", Response::SessionOpened(producer())),
        ("end-is", Response::End(end)),
        ("subscribed", Response::Subscribed(end)),
        ("status-is", Response::Status(Box::new(Report { status, hashes, health, activity }))),
        ("delivery", Response::Delivery(delivery)),
        (
            "members-now",
            Response::MembersChanged(vec![Member { id: BrokerId(4), address: "127.0.0.1:7403".into() }]),
        ),
        ("leads", Response::LeaderChanged(LeaderChanged { term: 7, leader: BrokerId(3) })),
    ]
    .into_iter()
    .chain(refusals().into_iter().map(|(name, refusal)| (name, Response::Refused(refusal))))
    .collect()
}

/// Every refusal there is.
pub(crate) fn refusals() -> Vec<(&'static str, Refusal)> {
    let (expected, found) = (Lineage([0x11; 16]), Lineage([0x22; 16]));
    vec![
        ("not-leader", Refusal::NotLeader { leader: Some(BrokerId(3)) }),
        ("unavailable", Refusal::Unavailable),
        ("busy", Refusal::Busy { limit_bytes: 1 << 20 }),
        ("outcome-unknown", Refusal::OutcomeUnknown),
        ("deadline-passed", Refusal::DeadlinePassed { log_time_ms: 1_700_000_000_000 }),
        ("fenced", Refusal::Fenced { by: Epoch(4), at: Offset(900), next: Sequence(520) }),
        ("sequence-gap", Refusal::SequenceGap { expected: Sequence(520), found: Sequence(528) }),
        ("sequence-reused", Refusal::SequenceReused { first: Sequence(512), offset: Offset(900) }),
        ("already-committed", Refusal::AlreadyCommitted { next: Sequence(520) }),
        ("partly-committed", Refusal::PartlyCommitted { up_to: Sequence(515) }),
        ("sealed", Refusal::Sealed { first: Sequence(100), end: Sequence(110) }),
        ("retired", Refusal::Retired),
        ("session-expired", Refusal::SessionExpired),
        ("unknown-producer", Refusal::UnknownProducer),
        ("too-many", Refusal::TooMany { of: Limited::Names, limit: 1_000_000 }),
        (
            "offset-out-of-range",
            Refusal::OffsetOutOfRange { asked: Offset(5), first: Offset(10), end: Offset(908) },
        ),
        ("too-large", Refusal::TooLarge { what: Field::Key, found: 70_000, limit: 65_536 }),
        ("bad-checksum", Refusal::BadChecksum { what: Field::Batch, expected: 1, found: 2 }),
        ("malformed", Refusal::Malformed { what: Field::Digest }),
        ("unsupported", Refusal::Unsupported { what: Feature::Codec(1) }),
        ("other-lineage", Refusal::OtherLineage { expected, found }),
        ("behind", Refusal::Behind),
        ("answer-too-large", Refusal::AnswerTooLarge { found: 100_000, limit: 98_304 }),
        ("full", Refusal::Full { lacking: Resource::Disk, segment_bytes: 64 << 20 }),
        ("ttl-out-of-range", Refusal::TtlOutOfRange { found: 1, least: 500, most: 3_600_000 }),
        ("seals-full", Refusal::SealsFull { limit: 65_536 }),
        ("log-unreadable", Refusal::LogUnreadable { at: Offset(900) }),
        ("key-twice", Refusal::KeyTwice { key: "config/mode".into() }),
        ("no-such-lease", Refusal::NoSuchLease { lease: ProducerId(300) }),
        (
            "guarded",
            Refusal::Guarded { scope: Scope::Prefix("config/".into()), token: Token(7), is_held: true },
        ),
        (
            "guard-overlaps",
            Refusal::GuardOverlaps { scope: Scope::Log, by: Scope::Producer("migrations/db7".into()) },
        ),
        ("revision-compacted", Refusal::Compacted { asked: Revision(3), oldest: Revision(7) }),
        (
            "member",
            Refusal::Member { member: BrokerId(4), why: Objection::NoMajority { heard: 1, voters: 3 } },
        ),
        ("future-revision", Refusal::FutureRevision { asked: Revision(10), newest: Revision(9) }),
        (
            "not-allowed",
            Refusal::NotAllowed { client: "billing".into(), lacks: "write keys:invoices/7".into() },
        ),
        ("administrator", Refusal::Administrator { client: "ops".into() }),
        (
            "at-limit",
            Refusal::AtLimit {
                client: "billing".into(),
                limit: "limit requests:1000/s".into(),
                after_ms: 300,
            },
        ),
        (
            "no-room",
            Refusal::NoRoom {
                client: "billing".into(),
                limit: "limit keys:100MB".into(),
                bytes: 100_000_007,
            },
        ),
        ("no-counter", Refusal::NoCounter { key: "visits".into(), found: Some(1) }),
        (
            "unprocessed",
            Refusal::Unprocessed { group: "billing".into(), producer: "orders".into(), offset: Offset(7) },
        ),
        ("lease-exists", Refusal::LeaseExists { lease: OpenSession::CHOSEN.start }),
        ("internal", Refusal::Internal { operation: "Transact".into() }),
    ]
}

fn lag() -> Lag {
    let group = Group {
        name: "billing".into(),
        position: Offset(7),
        filter: Filter { producer: Some("orders".into()), ..Filter::default() },
        passed: Passed { earlier: 2, later: 3 },
        failures: 1,
        fault: Some("exit code 1".into()),
        moved_ms: 1_700_000_000_000,
        ..Group::default()
    };
    Lag {
        group,
        records: 10,
        is_counted: true,
        open: Offset(9),
        until: Offset(900),
        first: Offset(5),
        waiting_ms: 1500,
        members: 2,
        set_aside: 1,
        placed: Revision(4),
        since: Offset(3),
    }
}
