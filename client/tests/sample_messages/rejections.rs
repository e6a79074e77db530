//! The examples of rejections.

use sequor_client::protocol::{
    BrokerId, Epoch, FeatureLevelError, FenceScope, InvalidRequestPart, LeaseId, LimitedResourceKind,
    MembershipError, Offset, OpenSessionRequest, ProtocolFeature, Rejection, Revision, SegmentResourceKind,
    Sequence, Timeline, Token, TopicError, TransactionError,
};

/// Returns one example of every rejection.
pub(super) fn rejections() -> Vec<(&'static str, Rejection)> {
    let expected = Timeline([0x11; 16]);
    let found = Timeline([0x22; 16]);
    vec![
        ("not-leader", Rejection::NotLeader { leader: Some(BrokerId(3)) }),
        ("unavailable", Rejection::Unavailable),
        ("busy", Rejection::Busy { limit_bytes: 1 << 20 }),
        ("outcome-unknown", Rejection::OutcomeUnknown),
        ("deadline-passed", Rejection::DeadlinePassed { log_time_ms: 1_700_000_000_000 }),
        ("fenced", Rejection::Fenced { by: Epoch(4), at: Offset(900), next: Sequence(520) }),
        ("sequence-gap", Rejection::SequenceGap { expected: Sequence(520), found: Sequence(528) }),
        ("sequence-reused", Rejection::SequenceReused { first: Sequence(512), offset: Offset(900) }),
        ("already-committed", Rejection::AlreadyCommitted { next: Sequence(520) }),
        ("partly-committed", Rejection::PartlyCommitted { up_to: Sequence(515) }),
        ("aborted", Rejection::Aborted { first: Sequence(100), end: Sequence(110) }),
        ("retired", Rejection::Retired),
        ("session-expired", Rejection::SessionExpired),
        ("unknown-producer", Rejection::UnknownProducer),
        ("too-many", Rejection::TooMany { of: LimitedResourceKind::Names, limit: 1_000_000 }),
        (
            "offset-out-of-range",
            Rejection::OffsetOutOfRange {
                requested: Offset(5),
                first: Offset(10),
                end: Offset(908),
                topic: None,
            },
        ),
        ("too-large", Rejection::TooLarge { what: InvalidRequestPart::Key, found: 70_000, limit: 65_536 }),
        ("bad-checksum", Rejection::BadChecksum { what: InvalidRequestPart::Batch, expected: 1, found: 2 }),
        ("malformed", Rejection::Malformed { what: InvalidRequestPart::Digest }),
        ("unsupported", Rejection::Unsupported { what: ProtocolFeature::Codec(1) }),
        ("timeline-mismatch", Rejection::TimelineMismatch { expected, found }),
        ("replica-behind", Rejection::ReplicaBehind),
        ("response-too-large", Rejection::ResponseTooLarge { found: 100_000, limit: 98_304 }),
        (
            "resource-exhausted",
            Rejection::ResourceExhausted { resource: SegmentResourceKind::Disk, segment_bytes: 64 << 20 },
        ),
        ("ttl-out-of-range", Rejection::TtlOutOfRange { found: 1, min: 500, max: 3_600_000 }),
        ("too-many-aborts", Rejection::TooManyAborts { limit: 65_536 }),
        ("log-unreadable", Rejection::LogUnreadable { at: Offset(900) }),
        ("duplicate-key", Rejection::DuplicateKey { key: "config/mode".into() }),
        ("no-such-lease", Rejection::NoSuchLease { lease: LeaseId(300) }),
        (
            "fencing-token-required",
            Rejection::FencingTokenRequired {
                scope: FenceScope::Prefix("config/".into()),
                token: Token(7),
                is_held: true,
            },
        ),
        (
            "fence-overlaps",
            Rejection::FenceOverlaps {
                scope: FenceScope::Log,
                by: FenceScope::Producer("migrations/db7".into()),
            },
        ),
        ("revision-compacted", Rejection::Compacted { requested: Revision(3), oldest: Revision(7) }),
        (
            "member",
            Rejection::MembershipChange {
                member: BrokerId(4),
                reason: MembershipError::NoQuorum { reachable: 1, voters: 3 },
            },
        ),
        ("future-revision", Rejection::FutureRevision { requested: Revision(10), newest: Revision(9) }),
        (
            "permission-denied",
            Rejection::PermissionDenied {
                client: "billing".into(),
                missing_rule: "write keys:invoices/7".into(),
            },
        ),
        ("cannot-impersonate-admin", Rejection::CannotImpersonateAdmin { client: "ops".into() }),
        (
            "quota-exceeded",
            Rejection::QuotaExceeded {
                client: "billing".into(),
                limit: "limit requests:1000/s".into(),
                retry_after_ms: 300,
            },
        ),
        (
            "storage-quota-exceeded",
            Rejection::StorageQuotaExceeded {
                client: "billing".into(),
                limit: "limit keys:100MB".into(),
                bytes: 100_000_007,
            },
        ),
        ("invalid-counter", Rejection::InvalidCounter { key: "visits".into(), found: Some(1) }),
        (
            "producer-in-use",
            Rejection::ProducerInUse {
                group: "billing".into(),
                producer: "orders".into(),
                offset: Offset(7),
            },
        ),
        (
            "lease-exists",
            Rejection::LeaseExists { lease: OpenSessionRequest::CLIENT_CHOSEN_IDS.start.into() },
        ),
        ("internal", Rejection::Internal { operation: "Transact".into() }),
        ("topic", TopicError::Deleted.into_rejection("orders")),
        ("topic-in-use", Rejection::TopicInUse { group: "billing".into(), topic: "orders".into() }),
        (
            "feature-level-blocked",
            Rejection::FeatureLevelBlocked { member: BrokerId(3), reason: FeatureLevelError::Outdated(1) },
        ),
        ("transaction", TransactionError::Expired { timeout_ms: 60_000 }.into()),
        ("transaction-timeout", Rejection::TransactionTimeoutOutOfRange { found: 0, max: 7_200_000 }),
        ("sequence-in-doubt", Rejection::SequenceInDoubt { first: Sequence(512) }),
        ("disk-full", Rejection::DiskFull { is_temporary: true }),
        ("before-window", Rejection::BeforeWindow { requested: Offset(3), first: Offset(70_000) }),
        ("invalid-stored-value", Rejection::InvalidStoredValue { key: "\0k".into(), reason: "why".into() }),
        (
            "share-exceeded",
            Rejection::ShareExceeded {
                client: "shop".into(),
                of: LimitedResourceKind::Fences,
                count: 3584,
                limit: 3584,
            },
        ),
        ("principal-has-rules", Rejection::PrincipalHasRules { client: "shop".into() }),
    ]
}
