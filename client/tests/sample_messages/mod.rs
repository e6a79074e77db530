//! One example of every message, with a distinguishable value in every field.

mod rejections;

use std::num::NonZeroU32;

use bytes::Bytes;
use sequor_client::{
    core::Transaction,
    protocol::{
        AnnotateRequest, AppendRequest, AppendResponse, BackupChunkRequest, BackupChunkResponse,
        BatchLocation, BatchMetadata, BatchPosition, BrokerActivityStats, BrokerCounters, BrokerHealth,
        BrokerId, BrokerReadiness, BrokerStatus, CertificateExpiry, CertificateKind, ChangeMemberRequest,
        ChangeTopicRequest, CheckpointChunk, ClientHello, ClockStatus, ClusterId, Compare, CompareOp,
        CompressionCodec, ConnectionRejectReason, ConnectionStats, ConsumerGroupState, DeletionEstimate,
        DiskSpace, DivergedFollower, DuplicateProcess, EncodedInitialConfig, Epoch, FailedCompare,
        FeatureLevels, FenceScope, FenceStatus, GetEndRequest, GetStatusRequest, GetStatusResponse, GroupLag,
        HashPartition, IdempotencyKey, Incarnation, Instance, KeepAliveRequest, KeepAliveResponse, KeyChange,
        KeyPage, KeyRange, KeyValue, LastSeenLogPosition, LatencySummary, LeaderChanged, LeaseId, LeaseInfo,
        LimitedResourceKind, ListFencesRequest, ListFencesResponse, ListGroupsRequest, ListGroupsResponse,
        ListLeasesRequest, ListLeasesResponse, ListMembersRequest, ListMembersResponse, ListProducersRequest,
        ListRetentionRulesRequest, ListTopicsRequest, ListTopicsResponse, ListTransactionsRequest,
        ListTransactionsResponse, LogBounds, LogChunk, LogPin, LogPinHolder, Member, MemberChange,
        MemberInfo, MemberRole, Offset, OffsetSpan, OffsetSpec, Op, OpResult, OpenProducerRequest,
        OpenSessionRequest, OperationPanicCount, PreviewCursor, PreviewRetentionRequest,
        PreviewRetentionResponse, ProcessedRecordCounts, ProducerId, ProducerInfo, ProducerPage, RaftRole,
        RaiseFeatureLevelRequest, RangeQuery, RangeRequest, RangeResult, ReadConsistency, RecordFilter,
        RejectedClientStats, RejectedPeer, ReleaseCursor, ReleaseRequest, ReleaseResponse, RemovalId,
        Request, RequestMetadata, ResolveRequest, ResourceUsage, Response, RetainRequest, RetainResponse,
        RetentionPreview, RetentionRule, RetentionScope, RetentionStatus, RetireRequest, RetireResponse,
        Revision, RevokeRequest, SegmentResourceKind, Sequence, SequenceOutcome, ServerHello, SessionPurpose,
        SetRetentionRuleRequest, StageRequest, StageTarget, StagedAction, StateHash, StoredBatch,
        SubscribeRequest, SubscriptionBatches, Timeline, Token, TopicChange, TopicErasure, TopicId,
        TopicInfo, TopicPosition, TopicRecordCounts, TopicRetention, TransactionError, TransactionId,
        TransactionInfo, TransactionOwner, TransactionResult, TrimRequest, TrimResponse, TxnBranch,
        TxnRequest, WatchBatch, WatchQuery, WatchResponse,
        batch::{BatchBuilder, Record},
    },
};

use self::rejections::rejections;

/// Returns a batch with two timestamps and three records: one with all fields, a tombstone and an empty value.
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

/// Returns a minimal batch: one record, no key and no timestamp column.
pub(crate) fn small_batch() -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.push(&Record::new("x")).expect("a few small records fit");
    builder.seal(ProducerId(1), Epoch(1), Sequence(0))
}

/// Returns a batch that LZ4 compresses.
pub(crate) fn compressed_batch() -> Bytes {
    let mut builder = BatchBuilder::new().with_codec(CompressionCodec::Lz4);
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
        timeline: Some(Timeline([0x11; 16])),
        software: "sequor-client 0.1.0".into(),
        impersonates: Some("shop".into()),
    }
}

pub(crate) fn server_hello() -> ServerHello {
    ServerHello {
        version: 1,
        cluster: ClusterId([0xc1; 16]),
        timeline: Timeline([0x11; 16]),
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

pub(crate) fn requests() -> Vec<(&'static str, RequestMetadata, Request)> {
    let plain = RequestMetadata { timeout_ms: 5_000, ..RequestMetadata::default() };
    let full = RequestMetadata {
        timeout_ms: 30_000,
        tokens: vec![Token(300), Token(301)],
        seen: Some(LastSeenLogPosition {
            timeline: Timeline([0x11; 16]),
            end: Offset(1_000),
            revision: Revision(9),
        }),
        reads: ReadConsistency::Stale,
    };

    let open = OpenProducerRequest {
        name: "migrations/db7".into(),
        instance: Instance([0x15; 16]),
        expected_epoch: Epoch(2),
    };
    let append = AppendRequest::new(batch(), Sequence(512));
    let resolve = ResolveRequest {
        producer: ProducerId(0x0102),
        epoch: Epoch(3),
        sequence: Sequence(513),
        abort: true,
    };

    let open_session = OpenSessionRequest {
        instance: Instance([0x15; 16]),
        ttl_ms: 10_000,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    };

    let retire =
        RetireRequest { producer: ProducerId(0x0102), epoch: Epoch(3), delete: false, if_next: None };
    let annotate = AnnotateRequest { producer: ProducerId(0x0102), note: "ask somebody".into() };
    let producer = Some("migrations/db7".into());
    let partition = Some(HashPartition { number: 3, of: NonZeroU32::new(8).unwrap() });
    let filter =
        RecordFilter { producer, keys: Some("orders/".into()), partition, ..RecordFilter::default() };
    let subscribe =
        SubscribeRequest { from: Offset(70_000), filter, progress_at: Some(Offset(80_000)), topic_id: None };
    let list_producers = ListProducersRequest { from: "migrations/db6".into(), limit: 100 };
    let history = RangeQuery::new(KeyRange::one("config/mode")).at(Revision(8)).limit(10);
    let end_at = |at| Request::GetEnd(GetEndRequest { at, topic: None });
    let watch = WatchQuery {
        keys: KeyRange::prefix("config/"),
        from: Some(Revision(8)),
        snapshot: false,
        previous: true,
        replay_from_log: false,
    };

    vec![
        ("open", plain.clone(), Request::OpenProducer(open)),
        ("append", full.clone(), Request::Append(append)),
        ("resolve", plain.clone(), Request::Resolve(resolve)),
        ("retire", plain.clone(), Request::Retire(retire)),
        ("list-producers", plain.clone(), Request::ListProducers(list_producers)),
        ("end", full, Request::GetEnd(GetEndRequest::current())),
        ("status", plain.clone(), Request::GetStatus(GetStatusRequest)),
        ("subscribe", plain.clone(), Request::Subscribe(subscribe)),
        ("open-session", plain.clone(), Request::OpenSession(open_session)),
        ("annotate", plain.clone(), Request::Annotate(annotate)),
        ("txn", plain.clone(), Request::Txn(txn_request())),
        ("txn-idempotent", plain.clone(), Request::Txn(idempotent_txn_request())),
        ("range", plain.clone(), Request::Range(RangeRequest { query: query(), history: false })),
        ("history", plain.clone(), Request::Range(RangeRequest { query: history, history: true })),
        ("trim", plain.clone(), Request::Trim(TrimRequest { before: Offset(70_000), reclaim_now: true })),
        (
            "retain",
            plain.clone(),
            Request::Retain(RetainRequest {
                oldest: Some(Revision(7)),
                history_ms: Some(86_400_000),
                history_bytes: Some(1 << 20),
            }),
        ),
        (
            "change-topic",
            plain.clone(),
            Request::ChangeTopic(ChangeTopicRequest {
                name: "orders".into(),
                change: TopicChange::SetRetention(TopicId(4), topic().retention),
            }),
        ),
        (
            "list-topics",
            plain.clone(),
            Request::ListTopics(ListTopicsRequest { from: "ord".into(), limit: 20 }),
        ),
        ("revoke", plain.clone(), Request::Revoke(RevokeRequest { session: ProducerId(300) })),
        (
            "raise-feature-level",
            plain.clone(),
            Request::RaiseFeatureLevel(RaiseFeatureLevelRequest { level: 2 }),
        ),
        ("list-members", plain.clone(), Request::ListMembers(ListMembersRequest)),
        ("add-member", plain.clone(), Request::ChangeMember(change_member_request())),
        (
            "backup-state",
            plain.clone(),
            Request::BackupChunk(BackupChunkRequest::Checkpoint { id: Some(1_000), at: 1 << 20 }),
        ),
        (
            "backup-log",
            plain.clone(),
            Request::BackupChunk(BackupChunkRequest::Log { from: 901, until: 1_100 }),
        ),
        (
            "backup-hold",
            plain.clone(),
            Request::BackupChunk(BackupChunkRequest::Hold { backup: 7, from: 901 }),
        ),
        ("backup-release", plain.clone(), Request::BackupChunk(BackupChunkRequest::Release { backup: 7 })),
        (
            "list-leases",
            plain.clone(),
            Request::ListLeases(ListLeasesRequest {
                from: ProducerId(300),
                limit: 100,
                keys_from: "b".into(),
                keys: 10,
            }),
        ),
        (
            "list-fences",
            plain.clone(),
            Request::ListFences(ListFencesRequest { from: Some(FenceScope::Log), limit: 100 }),
        ),
        (
            "list-groups",
            plain.clone(),
            Request::ListGroups(ListGroupsRequest { keys: KeyRange::prefix("\0position\0") }),
        ),
        ("end-at-offset", plain.clone(), end_at(OffsetSpec::Offset(Offset(1_000)))),
        ("end-at-time", plain.clone(), end_at(OffsetSpec::Time(1_700_000_000_000))),
        ("watch", plain.clone(), Request::Watch(watch)),
        ("stage", plain.clone(), Request::Stage(stage_request())),
        ("txn-staged", plain.clone(), Request::Txn(staged_commit_request())),
        (
            "set-retention-rule",
            plain.clone(),
            SetRetentionRuleRequest {
                prefix: "account/".into(),
                retention: topic().retention,
                may_shorten: true,
            }
            .into(),
        ),
        ("list-retention-rules", plain.clone(), ListRetentionRulesRequest.into()),
        ("preview-retention", plain.clone(), preview_request().into()),
        (
            "release",
            plain.clone(),
            ReleaseRequest {
                principal: "shop".into(),
                deletes_producers: true,
                from: Some(ReleaseCursor::FIRST),
            }
            .into(),
        ),
        (
            "list-transactions",
            plain.clone(),
            Request::ListTransactions(ListTransactionsRequest {
                from: TransactionOwner::Key("import".into()),
                limit: 20,
            }),
        ),
        (
            "keep-alive",
            plain,
            Request::KeepAlive(KeepAliveRequest { sessions: vec![ProducerId(300), ProducerId(301)] }),
        ),
    ]
}

fn change_member_request() -> ChangeMemberRequest {
    let address = "127.0.0.1:7403".into();
    let certificate = [0xce; 32];
    let change = MemberChange::Add { address, certificate, replaces: Some(BrokerId(3)) };
    ChangeMemberRequest { member: BrokerId(4), change }
}

fn members() -> ListMembersResponse {
    let learner = MemberInfo {
        id: BrokerId(4),
        address: "127.0.0.1:7403".into(),
        role: MemberRole::Learner,
        replaces: Some(BrokerId(3)),
        lag: Some(17),
        snapshot: Some(sequor_client::protocol::SnapshotProgress {
            received_bytes: 3 << 20,
            percent: 40,
            is_disk_full: false,
        }),
    };

    let genesis = EncodedInitialConfig {
        timeline: Timeline([0x11; 16]),
        sections: vec![(1, "members".into()), (2, "settings".into())],
    };
    ListMembersResponse { members: vec![learner], newest: BrokerId(4), leader: Some(BrokerId(2)), genesis }
}

fn query() -> RangeQuery {
    RangeQuery::new(KeyRange::between("a", "c"))
        .at(Revision(7))
        .limit(10)
        .descending()
        .keys_only()
        .with_count()
}

/// Returns a transaction with every kind of compare and op.
fn txn_request() -> TxnRequest {
    let key = || KeyRange::one("config/mode");
    let when = vec![
        Compare::Value(key(), CompareOp::Equal, "fast".into()),
        Compare::Version(KeyRange::all(), CompareOp::NotEqual, 0),
        Compare::Created(key(), CompareOp::Less, Revision(7)),
        Compare::Modified(key(), CompareOp::Greater, Revision(6)),
        Compare::Lease(key(), CompareOp::Equal, LeaseId(300)),
        Compare::End(CompareOp::Equal, Offset(908)),
        Compare::TopicUnchanged { topic: "account/42".into(), id: Some(TopicId(3)), end: Offset(17) },
    ];

    let steps = vec![
        Op::put("config/mode", "safe").with_previous().with_lease(LeaseId(300)),
        Op::delete(KeyRange::prefix("jobs/")),
        Op::get(RangeQuery::new(key())),
        Op::Fence { scope: FenceScope::Prefix("jobs/".into()), lease: LeaseId(300) },
        Op::Unfence(FenceScope::Log),
        Op::add("visits", -2),
    ];

    TxnRequest {
        producer: ProducerId(0x0102),
        epoch: Epoch(3),
        first: Sequence(0x0404),
        count: 4,
        first_unacked: Sequence(512),
        idempotency_key: None,
        when,
        then: TxnBranch { ops: steps, batches: vec![batch()] },
        otherwise: TxnBranch::default(),
    }
}

fn idempotent_txn_request() -> TxnRequest {
    let once = IdempotencyKey { id: [0x0c; 16], until_ms: 61_000 };
    Transaction::new().then(Op::put("config/mode", "safe")).into_idempotent_request(once)
}

fn stage_request() -> StageRequest {
    let target = StageTarget::Key { key: "import".into(), modified: Revision(7), timeout_ms: 60_000 };
    StageRequest { target, append: AppendRequest::new(small_batch(), Sequence(0)) }
}

fn staged_commit_request() -> TxnRequest {
    let owner = || TransactionOwner::Producer(ProducerId(0x0102));
    Transaction::new()
        .when(Compare::Staged(owner(), CompareOp::Equal, TransactionId(5)))
        .then(Op::Staged(owner(), StagedAction::Commit))
        .otherwise(Op::Staged(owner(), StagedAction::Open { timeout_ms: 60_000 }))
        .into_request(ProducerId(0x0102), Epoch(3), Sequence(0x0404))
}

fn transactions() -> ListTransactionsResponse {
    let transaction = TransactionInfo {
        id: TransactionId(5),
        owner: TransactionOwner::Producer(ProducerId(0x0102)),
        producer_name: Some("migrations/db7".into()),
        failure: Some(TransactionError::AbortedByOperator),
        age_ms: 1500,
        timeout_ms: 60_000,
        records: 8,
        bytes: 5000,
        topics: vec!["orders".into()],
    };
    ListTransactionsResponse {
        transactions: vec![transaction],
        next: Some(TransactionOwner::Key("import".into())),
    }
}

fn key_value() -> KeyValue {
    let created = Revision(5);
    let modified = Revision(7);
    let lease = Some(LeaseId(300));
    KeyValue { key: "config/mode".into(), value: Some("fast".into()), created, modified, version: 2, lease }
}

fn range_response() -> RangeResult {
    let selection = KeyPage { items: vec![key_value()], rest: Some(KeyRange::prefix("l")), count: Some(3) };
    RangeResult { page: selection, revision: Revision(9), end: Offset(908) }
}

fn producer() -> ProducerInfo {
    let mut record_counts = TopicRecordCounts::default();
    record_counts.add("orders", 500);
    ProducerInfo {
        name: "migrations/db7".into(),
        id: ProducerId(0x0102),
        epoch: Epoch(3),
        instance: Instance([0x15; 16]),
        next: Sequence(520),
        batches: vec![BatchMetadata {
            first: Sequence(512),
            count: 8,
            offset: Offset(900),
            epoch: Epoch(2),
            digest: [0xd1; 16],
            outcome: SequenceOutcome::Staged { transaction: TransactionId(17) },
        }],
        aborted: vec![(Sequence(100), Sequence(110))],
        aborted_count: 10,
        in_doubt: Some((Sequence(512), Sequence(520))),
        record_counts,
        retired: false,
        note: "ask somebody".into(),
    }
}

pub(crate) fn responses() -> Vec<(&'static str, Response)> {
    let appended = AppendResponse {
        first: Offset(900),
        count: 8,
        epoch: Epoch(3),
        duplicate: true,
        end: Offset(908),
        rest: vec![OffsetSpan { offset: Offset(905), count: 3, epoch: Epoch(2), topic_offset: None }],
        topic_offset: None,
    };

    let lease = LeaseInfo {
        session: ProducerId(300),
        ttl_ms: 10_000,
        remaining_ms: 7_000,
        purpose: SessionPurpose::Lock,
        keys: vec!["alive/a".into(), "alive/b".into()],
        next: Some("alive/c".into()),
    };

    let scope = FenceScope::Producer("migrations/db7".into());
    let guard = FenceStatus { scope, token: Token(7), lease: LeaseId(300), is_held: true };
    let end = LogBounds {
        first: Offset(10),
        end: Offset(908),
        revision: Revision(9),
        timeline: Timeline([0x11; 16]),
        topic_id: None,
        last_removal: RemovalId(6),
    };

    let log_piece = LogChunk {
        wall_ms: 1_800_000_000_000,
        log_time_ms: 60_000,
        log_bytes: 1 << 26,
        first: 900,
        last: 1_100,
        log_end: end,
        next: 903,
        term: 3,
        chain: 0x1234_5678,
        entries: "entries".into(),
    };

    let health = BrokerHealth {
        panics: vec![OperationPanicCount { operation: "Transact".into(), count: 2 }],
        checkpoint_error: Some("no space left".into()),
        starvation_delay_ms: Some(120),
        readiness: BrokerReadiness::Full(SegmentResourceKind::Disk),
        disk_space: Some(DiskSpace { free: 1 << 20, size: 1 << 40 }),
        certificates: vec![CertificateExpiry { kind: CertificateKind::ClientCa, expires: 1_800_000_000 }],
        usage: vec![ResourceUsage {
            of: LimitedResourceKind::Leases,
            client: Some("billing".into()),
            count: 7,
            limit: 200_000,
        }],
        retention: RetentionStatus {
            pins: vec![LogPin { holder: LogPinHolder::Snapshot(BrokerId(3)), bytes: 1 << 26 }],
            is_reclaiming: false,
            has_usable_checkpoint: true,
            space: None,
            relocated_bytes: 0,
        },
        clock: ClockStatus { now_ms: 1_800_000_000_000, ahead_ms: -7 },
        connections: ConnectionStats {
            clients: 5,
            clients_max: 4,
            clients_rejected: vec![RejectedClientStats {
                reason: ConnectionRejectReason::QuotaExceeded,
                count: 3,
                last: "shop".into(),
            }],
            peers_rejected: vec![RejectedPeer { peer: BrokerId(1), reason: "why".into() }],
            duplicate_processes: vec![DuplicateProcess {
                peer: BrokerId(2),
                source_address: "10.0.0.9:7400".into(),
                registered_address: "db2:7400".into(),
                is_member_responding: true,
            }],
        },
    };

    let activity = BrokerActivityStats {
        version: "0.1.0".into(),
        uptime_ms: 61_000,
        memory: Some(1 << 24),
        writes: 17,
        reads: 18,
        fenced: 19,
        syncs: LatencySummary { count: 20, sum_us: 2_100 },
        commits: LatencySummary { count: 22, sum_us: 23_000 },
    };

    let hashes = vec![StateHash { index: 1000, hash: 0x0123 }];
    let status = BrokerStatus {
        id: BrokerId(2),
        role: RaftRole::Leader,
        term: 4,
        leader: Some(BrokerId(2)),
        last_index: 33,
        commit: 32,
        applied: 31,
        end: Offset(908),
        exhausted: None,
        counters: BrokerCounters {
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
        OpResult::Put { previous: Some(key_value()) },
        OpResult::Deleted { count: 1, previous: vec![key_value()] },
        OpResult::Get(range_response().page),
        OpResult::Added { sum: 40 },
        OpResult::Unavailable,
    ];

    let transacted = TransactionResult {
        failed_compare: Some(FailedCompare { compare: 1, found: Some(key_value()) }),
        results,
        revision: Revision(9),
        offset: Some(Offset(905)),
        end: Offset(908),
        duplicate: true,
        topic_offsets: Vec::new(),
    };

    let changed = KeyChange { current: key_value(), previous: Some(key_value()) };
    let changes = WatchBatch { starts_snapshot: true, items: vec![changed], until: Some(Revision(9)) };
    let delivery = SubscriptionBatches {
        next: Offset(904),
        end: Offset(908),
        names: vec![(ProducerId(0x0102), "migrations/db7".into())],
        chunks: vec![
            [
                StoredBatch { position: Offset(900).into(), first_unacked: Sequence(520), batch: batch() }
                    .to_bytes(),
                StoredBatch {
                    position: Offset(903).into(),
                    first_unacked: Sequence(523),
                    batch: small_batch(),
                }
                .to_bytes(),
            ]
            .concat()
            .into(),
        ],
    };

    vec![
        ("opened", Response::OpenProducer(producer())),
        ("staged", Response::Stage(appended.clone())),
        ("transactions", Response::ListTransactions(transactions())),
        ("retention-rule-set", Response::SetRetentionRule(())),
        ("retention-rules", Response::ListRetentionRules(vec![topic().retention_rule])),
        ("retention-preview", Response::PreviewRetention(preview_response())),
        (
            "released",
            Response::Release(ReleaseResponse {
                held: vec![(LimitedResourceKind::Leases, 300)],
                next: Some(ReleaseCursor::Producers("shop/7".into())),
            }),
        ),
        ("accepted", Response::Accepted(appended.clone())),
        ("appended", Response::Append(appended)),
        (
            "resolved-committed",
            Response::Resolve(SequenceOutcome::Committed {
                offset: Some(Offset(901)),
                epoch: Some(Epoch(3)),
            }),
        ),
        ("resolved-aborted", Response::Resolve(SequenceOutcome::Aborted)),
        ("resolved-staged", Response::Resolve(SequenceOutcome::Staged { transaction: TransactionId(17) })),
        ("resolved-unknown", Response::Resolve(SequenceOutcome::Unknown)),
        ("resolved-unwritten", Response::Resolve(SequenceOutcome::Unwritten)),
        ("keep-alive", Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![10_000, 0] })),
        ("retirement", Response::Retire(RetireResponse { next: Sequence(520) })),
        (
            "producers",
            Response::ListProducers(ProducerPage {
                producers: vec![producer()],
                next: Some("migrations/db8".into()),
            }),
        ),
        ("annotated", Response::Annotate(())),
        ("txn", Response::Txn(transacted)),
        ("range", Response::Range(range_response())),
        ("trimmed", Response::Trim(TrimResponse { first: Offset(70_000) })),
        (
            "retained",
            Response::Retain(RetainResponse {
                oldest: Revision(7),
                history_ms: 86_400_000,
                history_bytes: 1 << 20,
            }),
        ),
        ("feature-level-raised", Response::RaiseFeatureLevel(2)),
        ("topic-changed", Response::ChangeTopic(Some(topic()))),
        (
            "topics",
            Response::ListTopics(ListTopicsResponse {
                topics: vec![topic()],
                next: Some("refunds".into()),
                erasure: Some(TopicErasure::Within(3_600_000)),
            }),
        ),
        ("topic-delivery", Response::Delivery(topic_delivery())),
        ("revoked", Response::Revoke(())),
        ("members", Response::ListMembers(members())),
        ("member-changed", Response::ChangeMember(())),
        (
            "state-chunk",
            Response::BackupChunk(BackupChunkResponse::Checkpoint(CheckpointChunk {
                id: 1_000,
                first_needed_index: 901,
                total: 5,
                bytes: "state".into(),
            })),
        ),
        ("log-chunk", Response::BackupChunk(BackupChunkResponse::Log(log_piece))),
        ("backup-held", Response::BackupChunk(BackupChunkResponse::Held { first: 801 })),
        ("backup-released", Response::BackupChunk(BackupChunkResponse::Released)),
        (
            "leases",
            Response::ListLeases(ListLeasesResponse { leases: vec![lease], next: Some(ProducerId(302)) }),
        ),
        (
            "fences",
            Response::ListFences(ListFencesResponse { fences: vec![guard], next: Some(FenceScope::Log) }),
        ),
        (
            "groups",
            Response::ListGroups(ListGroupsResponse {
                lags: vec![lag()],
                next: Some("\0position\0mails\0".into()),
            }),
        ),
        ("watch", Response::Watch(WatchResponse { revision: Revision(9), oldest: Revision(7) })),
        ("changes", Response::Changes(changes)),
        ("session-opened", Response::OpenSession(producer())),
        ("end", Response::GetEnd(end)),
        ("subscribed", Response::Subscribe(end)),
        (
            "status",
            Response::GetStatus(Box::new(GetStatusResponse {
                feature_levels: FeatureLevels { active: 1, supported: 2 },
                diverged_followers: vec![DivergedFollower { id: BrokerId(3), index: 1000 }],
                status,
                hashes,
                health,
                activity,
            })),
        ),
        ("delivery", Response::Delivery(delivery)),
        (
            "members-changed",
            Response::MembersChanged(vec![Member { id: BrokerId(4), address: "127.0.0.1:7403".into() }]),
        ),
        ("follower-unreachable", Response::FollowerUnreachable(BrokerId(2))),
        ("leader-changed", Response::LeaderChanged(LeaderChanged { term: 7, leader: BrokerId(3) })),
    ]
    .into_iter()
    .chain(rejections().into_iter().map(|(name, rejection)| (name, Response::Rejected(rejection))))
    .collect()
}

fn lag() -> GroupLag {
    let group = ConsumerGroupState {
        name: "billing".into(),
        position: Offset(7),
        filter: RecordFilter { producer: Some("orders".into()), ..RecordFilter::default() },
        processed: ProcessedRecordCounts { earlier: 2, later: 3 },
        failures: 1,
        last_error: Some("exit code 1".into()),
        updated_ms: 1_700_000_000_000,
        ..ConsumerGroupState::default()
    };
    GroupLag {
        group,
        records: 10,
        is_exact: true,
        first_unprocessed: Offset(9),
        until: Offset(900),
        first: Offset(5),
        removed_end: Offset(8),
        last_removal: RemovalId(6),
        waiting_ms: 1500,
        members: 2,
        dead_letters: 1,
        reset_revision: Revision(4),
        since: Offset(3),
    }
}

fn topic() -> TopicInfo {
    TopicInfo {
        subtopic_count: 2,
        name: "orders".into(),
        id: TopicId(4),
        first: Offset(17),
        end: Offset(41),
        retention_rule: RetentionRule { prefix: "ord".into(), retention: TopicRetention::FOREVER },
        effective_retention: TopicRetention::Own { age_ms: Some(86_400_000), bytes: Some(1 << 30) },
        retention: TopicRetention::Own { age_ms: Some(86_400_000), bytes: Some(1 << 30) },
        bytes: 5000,
        last_write_ms: Some(1_700_000_000_000),
    }
}

fn preview_request() -> PreviewRetentionRequest {
    let scope = RetentionScope::Prefix("ord".into());
    PreviewRetentionRequest { scope, retention: topic().retention, from: preview_response().next }
}

fn preview_response() -> PreviewRetentionResponse {
    let deletions = vec![DeletionEstimate { topic: "orders".into(), records: 3, bytes: 600 }];
    PreviewRetentionResponse {
        preview: RetentionPreview { old: TopicRetention::FOREVER, new: topic().retention, deletions },
        next: Some(PreviewCursor { topic: "orders".into(), offset: Offset(20), remaining_bytes: 4400 }),
    }
}

fn topic_delivery() -> SubscriptionBatches {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("x").with_topic("orders")).unwrap();
    let previous = |index| Some(BatchLocation { index, at: 24, bytes: 200 });
    let topic = TopicPosition {
        id: TopicId(4),
        offset: Offset(40),
        previous: previous(7),
        written_ms: 1_700_000_000_000,
    };

    let stored = StoredBatch {
        position: BatchPosition { offset: Offset(900), previous: previous(9), topic },
        first_unacked: Sequence(520),
        batch: batch.seal(ProducerId(0x0102), Epoch(3), Sequence(521)),
    };
    SubscriptionBatches {
        next: Offset(41),
        end: Offset(41),
        names: Vec::new(),
        chunks: vec![stored.to_bytes()],
    }
}
